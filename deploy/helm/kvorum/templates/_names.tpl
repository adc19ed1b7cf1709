{{/* The name of the StatefulSet, and the prefix of all other names. It must be valid for a Service,
and leave room for the suffixes of Jobs and pods. */}}
{{- define "kvorum.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-kvorum") (contains "kvorum" .Release.Name) -}}
{{- if regexMatch "^[a-z][a-z0-9-]{0,39}$" $name -}}
{{ $name }}
{{- else -}}
kvorum-{{ .Release.Name | replace "." "-" | trunc 24 }}-{{ sha256sum .Release.Name | trunc 8 }}
{{- end -}}
{{- end }}

{{- define "kvorum.peers" -}}
{{ include "kvorum.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "kvorum.service" -}}
{{ include "kvorum.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The ConfigMap with the CA. An application can use releases of several Kubernetes namespaces. */}}
{{- define "kvorum.caConfigMap" -}}
ca.{{ include "kvorum.name" . }}.{{ .Release.Namespace }}
{{- end }}

{{/* The Secret with the certificate of the nodes. Empty if the chart has its own CA. */}}
{{- define "kvorum.certificateSecret" -}}
{{ ternary (print (include "kvorum.name" .) "-certificates") .Values.tls.existingSecret .Values.tls.certManager.enabled }}
{{- end }}

{{/* The host names in the certificate of the nodes. */}}
{{- define "kvorum.hosts" -}}
- "*.{{ include "kvorum.peers" . }}"
- {{ include "kvorum.peers" . }}
- {{ include "kvorum.name" . }}
- {{ include "kvorum.name" . }}.{{ .Release.Namespace }}
- {{ include "kvorum.service" . }}
- {{ include "kvorum.service" . }}.{{ .Values.clusterDomain }}
{{- end }}

{{/* Arguments: the context and the component. Without a component, it selects the whole release. */}}
{{- define "kvorum.selector" -}}
app.kubernetes.io/name: kvorum
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- range rest . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* Arguments: the context, the component and the suffix of the name. It ends with the labels. */}}
{{- define "kvorum.metadata" -}}
name: {{ include "kvorum.name" (first .) }}{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "kvorum.selector" (initial .) | nindent 2 }}
  app.kubernetes.io/managed-by: Helm
{{- end }}
