{{/* A Job with the pod of a component. A Job cannot be changed, so its name has a hash of the pod.
Arguments: the context, the component and the hooks. It ends inside `spec`. */}}
{{- define "kvorum.job" -}}
{{- $component := index . 1 -}}
{{- $pod := include "kvorum.pod" (initial .) -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kvorum.metadata" (list (first .) $component (printf "-%s-%.8s" $component (sha256sum $pod))) | nindent 2 }}
  annotations:
    {{- with last . }}
    helm.sh/hook: {{ . }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    {{- else }}
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    {{- end }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}

{{/* The existing Jobs of a component, as a JSON list. Arguments: the context and the component. */}}
{{- define "kvorum.existingJobs" -}}
{{- $root := first . -}}
{{- $jobs := list -}}
{{- range (lookup "batch/v1" "Job" $root.Release.Namespace "").items -}}
{{- $isOurs := eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $root.Release.Name -}}
{{- if and $isOurs (regexMatch (printf "^%s-%s-[0-9a-f]{8}$" (include "kvorum.name" $root) (last $)) .metadata.name) -}}
{{- $jobs = append $jobs . -}}
{{- end -}}
{{- end -}}
{{ toJson $jobs }}
{{- end }}

{{/* The Job of a component as it exists, if it has succeeded. It stays in the release, because Helm 3
cannot roll back a refused upgrade that would have removed it. Arguments: the context and the component. */}}
{{- define "kvorum.finishedJob" -}}
{{- $root := first . -}}
{{- $name := include "kvorum.name" $root -}}
{{- range include "kvorum.existingJobs" . | fromJsonArray -}}
{{- if .status.succeeded }}
{{- $pod := .spec.template }}
{{- $labels := omit $pod.metadata.labels "controller-uid" "job-name" "batch.kubernetes.io/controller-uid" "batch.kubernetes.io/job-name" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kvorum.metadata" (append $ (trimPrefix $name .metadata.name)) | nindent 2 }}
spec:
  template:
    metadata: {{ set (pick $pod.metadata "annotations") "labels" $labels | toJson }}
    spec: {{ toJson $pod.spec }}
{{- end }}
{{- end }}
{{- end }}

{{/* The beginning of the pod of a Job, which ends inside `spec`. */}}
{{- define "kvorum.runOnce" -}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
{{- end }}
