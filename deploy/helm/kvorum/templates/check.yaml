{{- /* Runs files/check.py. It needs no other object, because none exists before the installation. */ -}}
{{ include "kvorum.job" (list . "check" "pre-install,pre-upgrade,pre-rollback") }}

{{- define "kvorum.job.check" -}}
backoffLimit: 0
# Ends a Job whose image cannot be pulled, before the default timeout of Helm.
activeDeadlineSeconds: 280
ttlSecondsAfterFinished: 600
template:
  {{- include "kvorum.pod" (list . "check") | nindent 2 }}
    initContainers:
      {{- include "kvorum.issueCertificate" . | nindent 6 }}
    containers:
      - name: check
        {{- include "kvorum.tool" . | nindent 8 }}
        command: [python, -uc, {{ include "kvorum.literal" (.Files.Get "files/check.py") }}]
        args:
          - {{ include "kvorum.peers" . }}
          - {{ include "kvorum.name" . }}-ready.{{ .Release.Namespace }}.svc
          - {{ quote .Values.replicas }}
        env:
          {{- include "kvorum.access" . | nindent 10 }}
          {{- include "kvorum.settings" . | nindent 10 }}
          - {name: KVORUM_MEMORY_BYTES, value: {{ .Values.resources.memory }}B}
        volumeMounts:
          - {name: certificates, mountPath: /certs, readOnly: true}
    volumes:
      {{- include "kvorum.certificateVolumes" (list . true) | nindent 6 }}
{{- end }}
