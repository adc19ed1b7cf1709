{{- /* Empty nodes cannot tell an installation from the loss of all volumes. They create an empty cluster only
while the name of this Service resolves, which it does while the Job runs. The Job ends as soon as a cluster
runs, and Kubernetes never repeats it. */ -}}
{{- $name := include "kvorum.name" . -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "kvorum.metadata" (list . "permit" "-permit") | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "kvorum.selector" (list . "permit") | nindent 4 }}
  # Nobody connects, but some DNS servers ignore a Service without ports.
  ports:
    - {name: unused, port: 7100, appProtocol: tcp}

{{- /* An upgrade can repair an installation that has failed before it created the nodes, or the cluster. */}}
{{- $isNew := not (lookup "v1" "ConfigMap" .Release.Namespace (print $name "-nodes")) }}
{{- range include "kvorum.existingJobs" (list . "permit") | fromJsonArray }}
{{- if not .status.succeeded }}{{ $isNew = true }}{{ end }}
{{- end }}
{{- $permits := ternary .Values.newCluster $isNew (kindIs "bool" .Values.newCluster) }}
{{- $runs := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "status" "readyReplicas" 0 }}
{{- if and $permits (not $runs) (not .Values.restore.file) }}
---
{{ include "kvorum.job" (list . "permit" "") }}
{{- else }}
{{- include "kvorum.finishedJob" (list . "permit") }}
{{- end }}

{{- define "kvorum.pod.permit" -}}
metadata:
  # Each permit needs a new Job. Without Helm, the revision is always 1.
  annotations: {kvorum/revision: {{ printf "%d-%v" .Release.Revision (.Values.newCluster | default "auto") | quote }}}
{{ include "kvorum.runOnce" . }}
  containers:
    - name: permit
      command: [python, -uc, {{ include "kvorum.literal" (.Files.Get "files/permit.py") }}]
      args: [{{ include "kvorum.name" . }}-ready.{{ .Release.Namespace }}.svc]
      volumeMounts: []
  volumes: []
{{- end }}
