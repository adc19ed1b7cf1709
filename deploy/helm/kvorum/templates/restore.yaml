{{- /* Sends a backup to the first node: see files/restore.py. */ -}}
{{- $restore := .Values.restore }}
{{- if or $restore.file $restore.claim $restore.s3Path }}
{{- if or (not $restore.file) (eq (empty $restore.claim) (empty $restore.s3Path)) }}
{{- fail "a restore needs restore.file, and either restore.claim or restore.s3Path" }}
{{- end }}
{{- $name := include "kvorum.name" . }}
{{- $runs := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "status" "readyReplicas" 0 }}
{{- $before := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-nodes") | dig "data" "restore" "" }}
{{- /* The volumes of a restore that has not succeeded are empty, so its file can be corrected. */}}
{{- if and (ne $before $restore.file) (or $runs (not $before)) (include "kvorum.hasVolumes" .) }}
{{- fail (printf "%s cannot be restored, because the nodes already have volumes. To continue with their data, remove the value `restore`.\n%s" $restore.file (include "kvorum.restoreHelp" .)) }}
{{- end }}
{{- /* A running cluster needs no new Job, whose claim or Secret may be gone. Without `lookup`, the Job still needs them to start. */}}
{{- if not $runs }}
{{ include "kvorum.job" (list . "restore" "") }}
{{- else }}
{{- include "kvorum.finishedJob" (list . "restore") }}
{{- end }}
{{- end }}

{{- /* A container, which ends inside `volumeMounts`. Arguments: the context, the step and its file. */}}
{{- define "kvorum.restoreStep" -}}
{{- $root := first . -}}
command: [python, -uc, {{ include "kvorum.literal" ($root.Files.Get "files/restore.py") }}]
args:
  - {{ index . 1 }}
  - {{ include "kvorum.literal" (last .) }}
  - {{ include "kvorum.service" $root }}
  - {{ include "kvorum.name" $root }}-0.{{ include "kvorum.peers" $root }}
volumeMounts:
  - {name: certificates, mountPath: /certs, readOnly: true}
  - {name: restore, mountPath: /restore}
{{- end }}

{{- define "kvorum.pod.restore" -}}
{{- $restore := .Values.restore -}}
metadata:
  # An upgrade repeats the restore if no node is ready, even if an earlier Job has ended.
  annotations: {kvorum/revision: {{ quote .Release.Revision }}}
{{ include "kvorum.runOnce" . }}
  {{- with .Values.s3.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  initContainers:
    {{- include "kvorum.issueCertificate" . | nindent 4 }}
    {{- if $restore.s3Path }}
    - name: look
      {{- include "kvorum.restoreStep" (list . "look" "/restore/.cluster-runs") | nindent 6 }}
    - name: download
      {{- include "kvorum.rclone" . | nindent 6 }}
      command: [sh, -c, '[ -e /restore/.cluster-runs ] || rclone copyto --verbose "$@"', sh]
      args:
        - {{ include "kvorum.literal" (print ":s3:" (trimSuffix "/" $restore.s3Path) "/" $restore.file) }}
        - {{ include "kvorum.literal" (print "/restore/" $restore.file) }}
      volumeMounts:
        - {name: restore, mountPath: /restore}
    {{- end }}
  containers:
    - name: send
      {{- include "kvorum.restoreStep" (list . "send" (print "/restore/" $restore.file)) | nindent 6 }}
  volumes:
    {{- include "kvorum.certificateVolumes" (list . false) | nindent 4 }}
    - name: restore
      {{- with $restore.claim }}
      persistentVolumeClaim: {claimName: {{ quote . }}}
      {{- else }}
      emptyDir: {}
      {{- end }}
{{- end }}

{{- define "kvorum.restoreHelp" -}}
To replace the cluster with the backup, delete the nodes and ALL THEIR DATA, and upgrade with `restore`
again. These commands keep the claim with the backups:

    kubectl delete statefulset {{ include "kvorum.name" . }} --namespace {{ .Release.Namespace }} --cascade=foreground
    kubectl delete persistentvolumeclaims,jobs --namespace {{ .Release.Namespace }} --selector 'app.kubernetes.io/name=kvorum,app.kubernetes.io/instance={{ include "kvorum.instance" . }},app.kubernetes.io/component in (node, restore)'
{{ end }}
