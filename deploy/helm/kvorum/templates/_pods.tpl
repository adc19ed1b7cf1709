{{/* The beginning of each pod template, which ends inside `spec`. Arguments: the context and the component. */}}
{{- define "kvorum.pod" -}}
{{- $values := (first .).Values -}}
metadata:
  labels:
    {{- merge (include "kvorum.selector" . | fromYaml) (default dict $values.podLabels) | toYaml | nindent 4 }}
  {{- $default := ternary (dict "kubectl.kubernetes.io/default-container" "kvorum") dict (eq (last .) "node") }}
  {{- with merge $default (default dict $values.podAnnotations) }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
  {{- with get $values $field }}
  {{ $field }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 7100
    runAsGroup: 7100
    fsGroup: 7100
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  {{- if ne (last .) "node" }}
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  {{- end }}
{{- end }}

{{- define "kvorum.restricted" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "kvorum.container" -}}
image: {{ print .Values.image.repository ":" (include "kvorum.text" (.Values.image.tag | default .Chart.AppVersion)) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{ include "kvorum.restricted" . }}
{{- end }}

{{- define "kvorum.smallResources" -}}
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 256Mi}
{{- end }}

{{/* A container with the image of kvorum that runs no node. */}}
{{- define "kvorum.tool" -}}
{{ include "kvorum.container" . }}
{{ include "kvorum.smallResources" . }}
{{- end }}

{{/* A container in which rclone reaches the bucket as `:s3:BUCKET`. */}}
{{- define "kvorum.rclone" -}}
image: {{ quote .Values.s3.image }}
{{ include "kvorum.restricted" . }}
{{ include "kvorum.smallResources" . }}
env:
  - {name: RCLONE_CONFIG, value: /dev/null}
  - {name: RCLONE_S3_ENV_AUTH, value: "true"}
  - {name: RCLONE_S3_NO_CHECK_BUCKET, value: "true"}
  - {name: RCLONE_S3_PROVIDER, value: {{ empty .Values.s3.endpoint | ternary "AWS" "Other" }}}
  {{- range $option := list "endpoint" "region" }}
  {{- with get $.Values.s3 $option }}
  - {name: RCLONE_S3_{{ upper $option }}, value: {{ include "kvorum.literal" . }}}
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
  {{- include "kvorum.tool" . | nindent 2 }}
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

{{/* A Job whose spec is the template kvorum.job.COMPONENT. A Job cannot be changed, so its name has a
hash of the spec. Arguments: the context, the component and the hooks. */}}
{{- define "kvorum.job" -}}
{{- $component := index . 1 -}}
{{- $spec := include (print "kvorum.job." $component) (first .) -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kvorum.metadata" (list (first .) $component (printf "-%s-%.8s" $component (sha256sum $spec))) | nindent 2 }}
  {{- with last . }}
  annotations:
    helm.sh/hook: {{ . }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
  {{- end }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}
