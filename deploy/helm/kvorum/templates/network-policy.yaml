{{- if .Values.networkPolicy.enabled -}}
{{- $nodes := include "kvorum.selector" (list . "node") | fromYaml | toJson -}}
{{- $allPods := include "kvorum.selector" (list .) | fromYaml | toJson -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kvorum.metadata" (list . "node" "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ $nodes }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {kvorum-client: "true"}
        - podSelector:
            matchLabels: {{ $allPods }}
        {{- range .Values.clientNamespaces }}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}
          podSelector:
            matchLabels: {kvorum-client: "true"}
        {{- end }}
      ports:
        - {port: grpc, protocol: TCP}
    # The other pods identify themselves with a certificate, which only the peer port asks for.
    - from:
        - podSelector:
            matchLabels: {{ $allPods }}
      ports:
        - {port: peer, protocol: TCP}
        {{- if .Values.restore.file }}
        - {port: 7102, protocol: TCP}
        {{- end }}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.monitoring.namespace }}}
      ports:
        - {port: admin, protocol: TCP}
  egress:
    - to:
        - podSelector:
            matchLabels: {{ $nodes }}
      ports:
        - {port: grpc, protocol: TCP}
        - {port: peer, protocol: TCP}
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        # The DNS pods of OpenShift.
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
{{- end }}
