{{- $own := not (include "kvorum.certificateSecret" .) }}
{{- $certificate := .Values.tls.caCertificate }}
{{- if $own }}
{{- if $certificate }}
{{- fail "tls.caCertificate needs tls.existingSecret or tls.certManager.enabled" }}
{{- end }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace (print (include "kvorum.name" .) "-chart-ca")).data }}
{{- if not $data }}
{{- $ca := genCAWithKey "kvorum CA" 36500 (genPrivateKey "ecdsa") }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
{{- end }}
{{- $certificate = get $data "ca.crt" | b64dec }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "kvorum.metadata" (list . "ca" "-chart-ca") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
# Each `helm template` creates another CA, which must not replace that of a running cluster.
immutable: true
data: {{ toJson $data }}
{{- end }}

{{- if $certificate }}
{{- range append (default list .Values.clientNamespaces) .Release.Namespace | uniq }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kvorum.caConfigMap" $ }}
  namespace: {{ quote . }}
  labels:
    {{- include "kvorum.selector" (list $ "ca") | nindent 4 }}
immutable: {{ $own }}
data:
  ca.crt: {{ toJson $certificate }}
{{- end }}
{{- end }}
