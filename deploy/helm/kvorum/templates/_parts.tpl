{{/* A container in which rclone reaches the bucket as `:s3:BUCKET`. With KMS, an ETag is no MD5 sum, and
rclone would delete its copy as damaged. The server still checks an upload, and kvorum a download. */}}
{{- define "kvorum.rclone" -}}
{{- $options := dict "env_auth" true "no_check_bucket" true "use_multipart_etag" false -}}
{{- $_ := set $options "provider" (empty .Values.s3.endpoint | ternary "AWS" "Other") -}}
image: {{ quote .Values.s3.image }}
env:
  - {name: RCLONE_CONFIG, value: /dev/null}
  - {name: RCLONE_IGNORE_CHECKSUM, value: "true"}
  {{- range $name, $value := mergeOverwrite $options (pick .Values.s3 "endpoint" "region") (default dict .Values.s3.options) }}
  {{- if toString $value }}
  - {name: RCLONE_S3_{{ upper $name }}, value: {{ include "kvorum.literal" $value }}}
  {{- end }}
  {{- end }}
{{- with .Values.s3.existingSecret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
{{- end }}

{{/* Helm would print a large number as 1e+06. */}}
{{- define "kvorum.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{/* A quoted argument or variable, in which Kubernetes does not expand $(NAME). */}}
{{- define "kvorum.literal" -}}
{{ include "kvorum.text" . | replace "$" "$$" | toJson }}
{{- end }}

{{/* The variables with which commands act as an administrator. */}}
{{- define "kvorum.access" -}}
- {name: KVORUM_TARGET, value: "kvorum://{{ include "kvorum.peers" . }}:7100"}
- {name: KVORUM_PEER_PORT, value: "7101"}
- {name: KVORUM_TLS_CA, value: /certs/ca.crt}
- {name: KVORUM_TLS_CERT, value: /certs/tls.crt}
- {name: KVORUM_TLS_KEY, value: /certs/tls.key}
{{- end }}

{{/* The settings are part of the pod template, so a pod keeps them until an update replaces it. */}}
{{- define "kvorum.settings" -}}
{{- $size := .Values.storage.size -}}
{{- $unit := get (dict "G" 1e9 "T" 1e12 "Gi" 0x40000000 "Ti" 0x10000000000) (regexFind "[GT]i?" $size) -}}
{{- $quota := div (mul (regexFind "[0-9]+" $size) $unit 2) 5 | max 0x20000000 -}}
{{- $settings := dict "listen" "0.0.0.0:7100" "admin_listen" "0.0.0.0:7180" "quota_bytes" $quota -}}
{{- range $name, $value := .Values.settings }}{{ $_ := set $settings $name $value }}{{ end -}}
- {name: KVORUM_DATA_DIR, value: /var/lib/kvorum/node}
{{- range $name, $value := $settings }}
- {name: KVORUM_{{ upper $name }}, value: {{ include "kvorum.literal" $value }}}
{{- end }}
{{- end }}

{{/* Helm cannot write the URI urn:kvorum:node into a certificate. With the CA of the chart, each pod
therefore creates its own certificate in this init container. No other container sees the key of the CA. */}}
{{- define "kvorum.issueCertificate" -}}
{{- if not (include "kvorum.certificateSecret" .) -}}
- name: certificate
  command:
    - sh
    - -ec
    - |
      [ -e /ca/ca.key ] || exit 0 # The check runs before the installation.
      cp -f /ca/ca.crt /certs/
      ln -sf /ca/ca.key /certs/
      kvorum certs node tls --dir /certs --days 3650 "$@"
    - sh
    {{- include "kvorum.hosts" . | nindent 4 }}
  volumeMounts:
    - {name: ca, mountPath: /ca, readOnly: true}
    - {name: certificates, mountPath: /certs}
{{- end }}
{{- end }}

{{/* Arguments: the context, and whether the pod starts without the Secret. */}}
{{- define "kvorum.certificateVolumes" -}}
{{- with include "kvorum.certificateSecret" (first .) -}}
- name: certificates
  secret: {secretName: {{ quote . }}, optional: {{ last $ }}}
{{- else -}}
- name: certificates
  emptyDir: {medium: Memory}
- name: ca
  secret: {secretName: {{ include "kvorum.name" (first .) }}-chart-ca, optional: {{ last . }}}
{{- end }}
{{- end }}

{{/* The spec of a volume claim. Argument: the values `storage`. */}}
{{- define "kvorum.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ .size }}}
{{- end }}
