apiVersion: v1
kind: Service
metadata:
  {{- include "kvorum.metadata" (list . "peers" "-peers") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kvorum.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: grpc, port: 7100, targetPort: grpc}
    - {name: peer, port: 7101, targetPort: peer}
    - {name: admin, port: 7180, targetPort: admin, appProtocol: http}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "kvorum.metadata" (list . "clients" "") | nindent 2 }}
spec:
  selector:
    {{- include "kvorum.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: grpc, port: 7100, targetPort: grpc}
