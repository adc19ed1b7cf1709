{{- /* Without appProtocol, Istio takes a port named grpc for HTTP/2 without TLS. */ -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "kvorum.metadata" (list . "peers" "-peers") | nindent 2 }}
  {{- with .Values.peerServiceAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kvorum.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: grpc, port: 7100, targetPort: grpc, appProtocol: tcp}
    - {name: peer, port: 7101, targetPort: peer, appProtocol: tcp}
    - {name: admin, port: 7180, targetPort: admin, appProtocol: http}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "kvorum.metadata" (list . "clients" "") | nindent 2 }}
  {{- with .Values.serviceAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  selector:
    {{- include "kvorum.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: grpc, port: 7100, targetPort: grpc, appProtocol: tcp}
---
# This name exists only while a node is ready. It tells files/check.py and the Job of permit.yaml that a
# cluster runs.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvorum.metadata" (list . "check" "-ready") | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "kvorum.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: grpc, port: 7100, targetPort: grpc, appProtocol: tcp}
