{{- if .Values.backup.enabled -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "kvorum.metadata" (list . "backup" "-backup") | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  timeZone: {{ quote .Values.backup.timeZone }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 3
  failedJobsHistoryLimit: 3
  jobTemplate:
    metadata:
      annotations:
        # Kubernetes deletes the pod and its log at the deadline, so only the Job can give advice.
        kvorum/if-deadline-exceeded: Raise activeDeadlineSeconds of the CronJob, or the value backup.activeDeadlineSeconds of the chart. Allow 120 s for each GB.
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: {{ .Values.backup.activeDeadlineSeconds | default 7200 | int64 }}
      {{- if .Values.backup.s3Path }}
      # Each retry would save another backup, and delete an older one. The next run copies what is missing.
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes: {containerName: upload, operator: NotIn, values: [0]}
      {{- end }}
      template:
        {{- include "kvorum.pod" (list . "backup") | nindent 8 }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "kvorum.metadata" (list . "backup" "-backups") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
spec:
  {{- include "kvorum.claim" .Values.backup.storage | nindent 2 }}
{{- /* With WaitForFirstConsumer, the claim would be Pending until the first backup, and Helm would wait for it. */}}
{{- with include "kvorum.finishedJob" (list . "bind") }}
{{- . }}
{{- else }}
---
{{ include "kvorum.job" (list . "bind" "") }}
{{- end }}
{{- end }}

{{- define "kvorum.pod.backup" -}}
{{ include "kvorum.runOnce" . }}
  {{- with .Values.s3.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  initContainers:
    {{- include "kvorum.issueCertificate" . | nindent 4 }}
  {{- if .Values.backup.s3Path }}
    {{- include "kvorum.saveBackup" . | nindent 4 }}
  containers:
    - name: upload
      {{- include "kvorum.rclone" . | nindent 6 }}
      command: [rclone, copy, --verbose, --transfers=1, "--include=/*.snapshot", --max-depth=1]
      args: [/backups, {{ include "kvorum.literal" (print ":s3:" .Values.backup.s3Path) }}]
      volumeMounts:
        - {name: backups, mountPath: /backups, readOnly: true}
  {{- else }}
  containers:
    {{- include "kvorum.saveBackup" . | nindent 4 }}
  {{- end }}
  volumes:
    {{- include "kvorum.certificateVolumes" (list . false) | nindent 4 }}
    - name: backups
      persistentVolumeClaim: {claimName: {{ include "kvorum.name" . }}-backups}
{{- end }}

{{- define "kvorum.saveBackup" -}}
- name: backup
  {{- /* An older checkout on Windows has line breaks that sh does not accept. */}}
  command: [sh, -c, {{ include "kvorum.literal" (.Files.Get "generated/backup.sh" | replace "\r" "") }}]
  env:
    {{- include "kvorum.access" . | nindent 4 }}
    - {name: DIRECTORY, value: /backups}
    - {name: KEEP, value: {{ include "kvorum.literal" .Values.backup.keep }}}
  volumeMounts:
    - {name: backups, mountPath: /backups}
    - {name: certificates, mountPath: /certs, readOnly: true}
{{- end }}

{{- define "kvorum.pod.bind" -}}
{{ include "kvorum.runOnce" . }}
  containers:
    - name: bind
      command: [ls, /backups]
      volumeMounts:
        - {name: backups, mountPath: /backups}
  volumes:
    - name: backups
      persistentVolumeClaim: {claimName: {{ include "kvorum.name" . }}-backups}
{{- end }}
