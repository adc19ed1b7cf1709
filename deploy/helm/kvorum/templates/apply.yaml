{{- /* Creates the namespaces, roles and users. It is a hook, because `helm --wait` waits for no other Job. */ -}}
{{ include "kvorum.job" (list . "apply" "post-install,post-upgrade,post-rollback") }}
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

{{- define "kvorum.job.apply" -}}
# Another declaration needs another Job: {{ include "kvorum.declaration" . | sha256sum }}
backoffLimit: 3
# Ends a Job whose pod cannot start, for example without its Secret.
activeDeadlineSeconds: 7200
# `kubectl apply` knows no hooks, and runs the same Job again only after this time.
ttlSecondsAfterFinished: 120
template:
  {{- include "kvorum.pod" (list . "apply") | nindent 2 }}
    initContainers:
      {{- include "kvorum.issueCertificate" . | nindent 6 }}
    containers:
      - name: apply
        {{- include "kvorum.tool" . | nindent 8 }}
        args: [apply, /apply/cluster.json, --wait=30m, --nodes={{ min .Values.replicas 3 }}]
        env:
          {{- include "kvorum.access" . | nindent 10 }}
        volumeMounts:
          - {name: apply, mountPath: /apply, readOnly: true}
          - {name: certificates, mountPath: /certs, readOnly: true}
    volumes:
      {{- include "kvorum.certificateVolumes" (list . false) | nindent 6 }}
      - name: apply
        projected:
          sources:
            - configMap: {name: {{ include "kvorum.name" . }}-apply}
            {{- range $name, $user := .Values.users }}
            {{- range $user.tokenSecrets }}
            {{- $key := .key | default "token" }}
            - secret:
                name: {{ quote .name }}
                items:
                  - {key: {{ quote $key }}, path: {{ printf "tokens/%s/%s/%s" $name .name $key | quote }}}
            {{- end }}
            {{- end }}
{{- end }}
