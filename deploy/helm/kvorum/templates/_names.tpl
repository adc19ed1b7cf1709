{{/* The name of the StatefulSet, and the prefix of all other names. It must be valid for a Service,
and leave room for the suffixes of Jobs and pods. */}}
{{- define "kvorum.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-kvorum") (contains "kvorum" .Release.Name) -}}
{{- if .Values.fullnameOverride -}}
{{ .Values.fullnameOverride }}
{{- else if regexMatch "^[a-z][a-z0-9-]{0,39}$" $name -}}
{{ $name }}
{{- else -}}
kvorum-{{ .Release.Name | replace "." "-" | trunc 24 }}-{{ sha256sum .Release.Name | trunc 8 }}
{{- end -}}
{{- end }}

{{/* The label that distinguishes the clusters of a Kubernetes namespace. */}}
{{- define "kvorum.instance" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* Fails if two aliases of this chart would share objects or pods. The alias is not part of the names,
because installed clusters must keep theirs. Subcharts share only .Release, so the names are noted there. */}}
{{- define "kvorum.reserveNames" -}}
{{- range $kind := list "kvorum.name" "kvorum.instance" }}
{{- $key := print $kind "=" (include $kind $) }}
{{- with get $.Release $key }}
{{- fail (printf "%s and %s would be one cluster: give the new one its own fullnameOverride" . $.Chart.Name) }}
{{- end }}
{{- $_ := set $.Release $key $.Chart.Name }}
{{- end }}
{{- end }}

{{- define "kvorum.peers" -}}
{{ include "kvorum.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "kvorum.service" -}}
{{ include "kvorum.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The ConfigMap with the CA. An application can use releases of several Kubernetes namespaces. */}}
{{- define "kvorum.caConfigMap" -}}
{{ .Values.tls.caConfigMap | default (printf "ca.%s.%s" (include "kvorum.name" .) .Release.Namespace) }}
{{- end }}

{{/* The Secret with the certificate of the nodes. Empty if the chart has its own CA. */}}
{{- define "kvorum.certificateSecret" -}}
{{ ternary (print (include "kvorum.name" .) "-certificates") .Values.tls.existingSecret .Values.tls.certManager.enabled }}
{{- end }}

{{/* The host names in the certificate of the nodes. */}}
{{- define "kvorum.hosts" -}}
- "*.{{ include "kvorum.peers" . }}"
- {{ include "kvorum.peers" . }}
- {{ include "kvorum.peers" . }}.{{ .Values.clusterDomain }}
- {{ include "kvorum.name" . }}
- {{ include "kvorum.name" . }}.{{ .Release.Namespace }}
- {{ include "kvorum.service" . }}
- {{ include "kvorum.service" . }}.{{ .Values.clusterDomain }}
{{- end }}

{{/* Arguments: the context and the component. Without a component, it selects the whole release. */}}
{{- define "kvorum.selector" -}}
app.kubernetes.io/name: kvorum
app.kubernetes.io/instance: {{ include "kvorum.instance" (first .) | quote }}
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
