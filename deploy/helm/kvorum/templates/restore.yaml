{{- /* Sends a backup to the first node: see files/restore.py. */ -}}
{{- $restore := .Values.restore }}
{{- if or $restore.file $restore.claim $restore.s3Path }}
{{- if or (not $restore.file) (eq (empty $restore.claim) (empty $restore.s3Path)) }}
{{- fail "a restore needs restore.file, and either restore.claim or restore.s3Path" }}
{{- end }}
{{- /* A running cluster needs no Job, whose claim or Secret may be gone. Without `lookup`, the Job still needs them to start. */}}
{{- if not (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvorum.name" .) | dig "status" "readyReplicas" 0) }}
{{ include "kvorum.job" (list . "restore" "") }}
{{- end }}
{{- end }}

{{- /* A container, which ends inside `volumeMounts`. Arguments: the context, the step and its file. */}}
{{- define "kvorum.restoreStep" -}}
{{- $root := first . -}}
{{ include "kvorum.tool" $root }}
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

{{- define "kvorum.job.restore" -}}
{{- $restore := .Values.restore -}}
template:
  {{- include "kvorum.pod" (list . "restore") | nindent 2 }}
    {{- with .Values.s3.serviceAccountName }}
    serviceAccountName: {{ quote . }}
    {{- end }}
    initContainers:
      {{- include "kvorum.issueCertificate" . | nindent 6 }}
      {{- if $restore.s3Path }}
      - name: look
        {{- include "kvorum.restoreStep" (list . "look" "/restore/.cluster-runs") | nindent 8 }}
      - name: download
        {{- include "kvorum.rclone" . | nindent 8 }}
        command: [sh, -c, '[ -e /restore/.cluster-runs ] || rclone copyto --verbose "$@"', sh]
        args:
          - {{ include "kvorum.literal" (print ":s3:" (trimSuffix "/" $restore.s3Path) "/" $restore.file) }}
          - {{ include "kvorum.literal" (print "/restore/" $restore.file) }}
        volumeMounts:
          - {name: restore, mountPath: /restore}
      {{- end }}
    containers:
      - name: send
        {{- include "kvorum.restoreStep" (list . "send" (print "/restore/" $restore.file)) | nindent 8 }}
    volumes:
      {{- include "kvorum.certificateVolumes" (list . false) | nindent 6 }}
      - name: restore
        {{- with $restore.claim }}
        persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- else }}
        emptyDir: {}
        {{- end }}
{{- end }}
