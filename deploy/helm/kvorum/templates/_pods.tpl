{{/* A pod template: the template kvorum.pod.COMPONENT, and what all pods have in common.
Arguments: the context and the component.

The defaults are here and not in values.yaml, because `helm upgrade --reuse-values` ignores the
values.yaml of a newer chart. */}}
{{- define "kvorum.pod" -}}
{{- $root := first . -}}
{{- $values := $root.Values -}}
{{- $pod := include (print "kvorum.pod." (last .)) $root | fromYaml -}}
{{- with $pod.Error }}{{ fail . }}{{ end -}}

{{- $labels := merge (include "kvorum.selector" . | fromYaml) (default dict $values.podLabels) -}}
{{- $_ := merge $pod (dict "metadata" (dict "labels" $labels)) -}}
{{- with $values.podAnnotations }}{{ $_ := merge $pod.metadata (dict "annotations" .) }}{{ end -}}

{{- $spec := $pod.spec -}}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" -}}
  {{- with get $spec $field | default (get $values $field) }}{{ $_ := set $spec $field . }}{{ end -}}
{{- end -}}
{{- with omit (default dict $values.affinity) "podAntiAffinity" }}{{ $_ := merge $spec (dict "affinity" .) }}{{ end -}}
{{- $_ := set $spec "automountServiceAccountToken" false -}}
{{- $_ := set $spec "enableServiceLinks" false -}}
{{- $_ := set $spec "volumes" (concat $spec.volumes (default list $values.extraVolumes) | default list) -}}

{{- $security := fromYaml "{runAsNonRoot: true, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}" -}}
{{- if not $values.platformAssignsUser -}}
  {{- $_ := merge $security (dict "runAsUser" 7100 "runAsGroup" 7100 "fsGroup" 7100) -}}
{{- end -}}
{{- $_ := set $spec "securityContext" (mergeOverwrite $security (default dict $values.podSecurityContext)) -}}

{{- range concat (default list $spec.initContainers) $spec.containers -}}
  {{- include "kvorum.completeContainer" (list $root .) -}}
{{- end -}}
{{ toYaml $pod }}
{{- end }}

{{/* Adds what all containers have in common. Arguments: the context and the container. */}}
{{- define "kvorum.completeContainer" -}}
{{- $values := (first .).Values -}}
{{- $container := last . -}}
{{- if not $container.image -}}
  {{- $tag := include "kvorum.text" ($values.image.tag | default (first .).Chart.AppVersion) -}}
  {{- $_ := set $container "image" (print $values.image.repository ":" $tag) -}}
  {{- $_ := set $container "imagePullPolicy" $values.image.pullPolicy -}}
{{- end -}}
{{- if not $container.resources -}}
  {{- $resources := merge (dict "cpu" "100m" "memory" "256Mi") (default dict $values.toolResources) -}}
  {{- $_ := set $container "resources" (include "kvorum.resources" $resources | fromJson) -}}
{{- end -}}
{{- $security := fromYaml "{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}" -}}
{{- $_ := set $container "securityContext" (mergeOverwrite $security (default dict $values.containerSecurityContext)) -}}
{{- with $values.extraEnv }}{{ $_ := set $container "env" (concat (default list $container.env) .) }}{{ end -}}
{{- $_ := set $container "volumeMounts" (concat $container.volumeMounts (default list $values.extraVolumeMounts) | default list) -}}
{{- end }}

{{/* The requests and limits of a container. Argument: values like `resources`. */}}
{{- define "kvorum.resources" -}}
{{- $memory := coalesce (.limits).memory (.requests).memory .memory -}}
{{- $defaults := dict "requests" (dict "cpu" (toString .cpu) "memory" $memory) "limits" (dict "memory" $memory) -}}
{{ mergeOverwrite $defaults (dict "requests" (default dict .requests) "limits" (default dict .limits)) | toJson }}
{{- end }}
