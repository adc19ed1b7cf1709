{{- /* Runs files/check.py. It needs no other object, because none exists before the installation. */ -}}
{{ include "kvorum.job" (list . "check" "pre-install,pre-upgrade,pre-rollback") }}
  backoffLimit: 0
  # Ends a Job whose image cannot be pulled, before the default timeout of Helm.
  activeDeadlineSeconds: 280
  ttlSecondsAfterFinished: 600

{{- define "kvorum.pod.check" -}}
{{- $current := print (include "kvorum.name" .) "-nodes" -}}
{{ include "kvorum.runOnce" . }}
  initContainers:
    {{- include "kvorum.issueCertificate" . | nindent 4 }}
  containers:
    - name: check
      command: [python, -uc, {{ include "kvorum.literal" (.Files.Get "files/check.py") }}]
      args:
        - {{ include "kvorum.peers" . }}
        - {{ include "kvorum.name" . }}-ready.{{ .Release.Namespace }}.svc
        - {{ quote .Values.replicas }}
      env:
        {{- include "kvorum.access" . | nindent 8 }}
        {{- include "kvorum.settings" . | nindent 8 }}
        - {name: KVORUM_MEMORY_BYTES, value: {{ (include "kvorum.resources" .Values.resources | fromJson).limits.memory }}B}
        - {name: NEW_CHECKSUM, value: {{ include "kvorum.nodeChecksum" . }}}
        - name: CURRENT_CHECKSUM
          valueFrom: {configMapKeyRef: {name: {{ $current }}, key: checksum, optional: true}}
        - {name: NEW_RESTORE, value: {{ include "kvorum.literal" (default "" .Values.restore.file) }}}
        - name: CURRENT_RESTORE
          valueFrom: {configMapKeyRef: {name: {{ $current }}, key: restore, optional: true}}
        - {name: RESTORE_HELP, value: {{ include "kvorum.restoreHelp" . | toJson }}}
      volumeMounts:
        - {name: certificates, mountPath: /certs, readOnly: true}
  volumes:
    {{- include "kvorum.certificateVolumes" (list . true) | nindent 4 }}
{{- end }}
