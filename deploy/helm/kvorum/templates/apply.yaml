{{- /* Runs files/reconcile.py. It is no hook, because a hook would wait until all pods of the release are
ready. Its pod is ready when the namespaces, roles and users exist, so `helm --wait` waits for them. */ -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kvorum.metadata" (list . "apply" "-apply") | nindent 2 }}
spec:
  replicas: 1
  # The pod with the old declaration must end first.
  strategy: {type: Recreate}
  revisionHistoryLimit: 0
  # The pod also waits for a restore.
  progressDeadlineSeconds: {{ .Values.restore.progressDeadlineSeconds | default 7200 | int64 }}
  selector:
    matchLabels:
      {{- include "kvorum.selector" (list . "apply") | nindent 6 }}
  template:
    {{- include "kvorum.pod" (list . "apply") | nindent 4 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvorum.metadata" (list . "apply" "-apply") | nindent 2 }}
data:
  cluster.json: {{ include "kvorum.declaration" . | toJson }}

{{- define "kvorum.declaration" -}}
{{- $users := dict -}}
{{- range $name, $user := .Values.users -}}
  {{- $declared := omit $user "tokenSecrets" -}}
  {{- if hasKey $user "tokenSecrets" -}}
    {{- $files := list -}}
    {{- range $user.tokenSecrets -}}
      {{- $files = append $files (printf "/apply/tokens/%s/%s/%s" $name .name (.key | default "token")) -}}
    {{- end -}}
    {{- $_ := set $declared "token_files" $files -}}
  {{- end -}}
  {{- $_ := set $users $name $declared -}}
{{- end -}}
{{ dict "owner" "helm" "namespaces" .Values.namespaces "roles" .Values.roles "users" $users | toJson }}
{{- end }}

{{- define "kvorum.pod.apply" -}}
metadata:
  annotations:
    kubectl.kubernetes.io/default-container: apply
spec:
  # With a grace period, a pod on a lost machine would stay, and prevent the start of the next one.
  terminationGracePeriodSeconds: 0
  initContainers:
    {{- include "kvorum.issueCertificate" . | nindent 4 }}
  containers:
    - name: apply
      command: [python, -uc, {{ include "kvorum.literal" (.Files.Get "files/reconcile.py") }}]
      args:
        - /apply/cluster.json
        - {{ include "kvorum.declaration" . | sha256sum | quote }}
        # Each upgrade applies all values again, in a new pod, which sees the current Secrets at once.
        - revision-{{ .Release.Revision }}
        # The first write to a new namespace must reach two disks, but one of three nodes may be down.
        - --nodes={{ min .Values.replicas 2 }}
      readinessProbe:
        exec: {command: [test, -e, /dev/shm/applied]}
        periodSeconds: 5
        timeoutSeconds: 5
      env:
        {{- include "kvorum.access" . | nindent 8 }}
      volumeMounts:
        - {name: apply, mountPath: /apply, readOnly: true}
        - {name: certificates, mountPath: /certs, readOnly: true}
  volumes:
    {{- include "kvorum.certificateVolumes" (list . false) | nindent 4 }}
    - name: apply
      projected:
        sources:
          - configMap: {name: {{ include "kvorum.name" . }}-apply}
          {{- range $name, $user := .Values.users }}
          {{- range $user.tokenSecrets }}
          {{- $key := .key | default "token" }}
          - secret:
              name: {{ quote .name }}
              # A missing Secret must not stop the pod or the updates of other files.
              optional: true
              items:
                - {key: {{ quote $key }}, path: {{ printf "tokens/%s/%s/%s" $name .name $key | quote }}}
          {{- end }}
          {{- end }}
{{- end }}
