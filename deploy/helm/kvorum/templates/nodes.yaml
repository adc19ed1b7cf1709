{{- /* deploy/kubernetes/base and overlays/prod give the reasons for the fields that they share with this file. */ -}}
{{- include "kvorum.reserveNames" . -}}
{{- $name := include "kvorum.name" . -}}
{{- $peers := include "kvorum.peers" . -}}
{{- $nodes := include "kvorum.selector" (list . "node") | fromYaml | toJson -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "kvorum.metadata" (list . "node" "") | nindent 2 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: {{ .Values.minReadySeconds }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {{ $nodes }}
  template:
    {{- include "kvorum.pod" (list . "node") | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "kvorum.claim" .Values.storage | nindent 8 }}
---
# The list is not in the pod template, so that another number of nodes restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvorum.metadata" (list . "node" "-nodes") | nindent 2 }}
data:
  addresses: {{ range until (int .Values.replicas) }}{{ if . }},{{ end }}{{ $name }}-{{ . }}.{{ $peers }}:7100{{ end }}
  # The check compares the next revision with these. Unlike `lookup`, this works in rollbacks and in Argo CD.
  checksum: {{ include "kvorum.nodeChecksum" . }}
  restore: {{ default "" .Values.restore.file | toJson }}
  spreads: {{ include "kvorum.spreads" . | quote }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvorum.metadata" (list . "node" "") | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {{ $nodes }}

{{- /* It changes if the nodes must restart. It includes the volumes, because Kubernetes refuses the whole
StatefulSet if they change, but accepts the ConfigMap. */}}
{{- define "kvorum.nodeChecksum" -}}
{{ print (include "kvorum.pod" (list . "node")) (toJson .Values.storage) | sha256sum | quote }}
{{- end }}

{{- /* "true" if the nodes must spread evenly over the machines. Volumes that were placed without this
rule may not satisfy it, and cannot move, so their pods would stay Pending. */}}
{{- define "kvorum.spreads" -}}
{{- if and (eq (toString .Values.oneNodePerMachine) "auto") (not .Values.topologySpreadConstraints) -}}
{{- $name := include "kvorum.name" . -}}
{{- $spread := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-nodes") | dig "data" "spreads" "" -}}
{{- if or $spread (not (include "kvorum.hasVolumes" .)) }}true{{ end -}}
{{- end -}}
{{- end }}

{{- define "kvorum.hasVolumes" -}}
{{- range until (int .Values.replicas) -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" (include "kvorum.name" $) .) -}}
{{- if and $claim (not $claim.metadata.deletionTimestamp) }}true{{ end -}}
{{- end -}}
{{- end }}

{{- define "kvorum.pod.node" -}}
{{- $name := include "kvorum.name" . -}}
{{- $peers := include "kvorum.peers" . -}}
{{- $nodes := include "kvorum.selector" (list . "node") | fromYaml | toJson -}}
metadata:
  annotations: {kubectl.kubernetes.io/default-container: kvorum}
spec:
  terminationGracePeriodSeconds: 60
  topologySpreadConstraints:
    {{- with .Values.topologySpreadConstraints }}
    {{- if $.Values.requiredZones }}{{ fail "set only one of requiredZones and topologySpreadConstraints" }}{{ end }}
    {{- range . }}
    - {{ set (deepCopy .) "labelSelector" (.labelSelector | default (dict "matchLabels" (fromJson $nodes))) | toJson }}
    {{- end }}
    {{- else }}
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      {{- with .Values.requiredZones }}
      whenUnsatisfiable: DoNotSchedule
      minDomains: {{ . }}
      {{- else }}
      whenUnsatisfiable: ScheduleAnyway
      {{- end }}
      labelSelector:
        matchLabels: {{ $nodes }}
    {{- end }}
    {{- if include "kvorum.spreads" . }}
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: DoNotSchedule
      # Machines of the control plane and drained machines do not count.
      nodeTaintsPolicy: Honor
      labelSelector:
        matchLabels: {{ $nodes }}
    {{- end }}
  {{- $kind := "requiredDuringSchedulingIgnoredDuringExecution" }}
  {{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromJson $nodes)) }}
  {{- if ne (toString .Values.oneNodePerMachine) "true" }}
  {{- $kind = "preferredDuringSchedulingIgnoredDuringExecution" }}
  {{- $rule = dict "weight" 100 "podAffinityTerm" $rule }}
  {{- end }}
  {{- $rules := (.Values.affinity).podAntiAffinity | default dict | deepCopy }}
  affinity:
    podAntiAffinity: {{ set $rules $kind (append (get $rules $kind | default list) $rule) | toJson }}
  initContainers:
    {{- include "kvorum.issueCertificate" . | nindent 4 }}
    {{- if .Values.restore.file }}
    - name: restore
      {{- include "kvorum.restoreStep" (list . "receive" "/restore/snapshot") | nindent 6 }}
        - {name: data, mountPath: /var/lib/kvorum}
    {{- end }}
  containers:
    - name: kvorum
      args: [node, "--join={{ $peers }}:7100"]
      env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: KVORUM_ADVERTISE
          value: $(POD_NAME).{{ $peers }}:7100
        - name: KUBERNETES_NODE_NAME
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        - name: KUBERNETES_ZONE
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        - name: KVORUM_MEMORY_BYTES
          valueFrom: {resourceFieldRef: {containerName: kvorum, resource: limits.memory}}
        - name: KVORUM_BOOTSTRAP_NODES
          valueFrom: {configMapKeyRef: {name: {{ $name }}-nodes, key: addresses}}
        - {name: KVORUM_BOOTSTRAP_ACCESS_CONTROL, value: "true"}
        - {name: KVORUM_CREATION_PERMIT, value: {{ $name }}-permit.{{ .Release.Namespace }}.svc}
        {{- if .Values.restore.file }}
        - {name: KVORUM_BOOTSTRAP_SNAPSHOT, value: /restore/snapshot}
        {{- with .Values.restore.firstRevision }}
        - {name: KVORUM_BOOTSTRAP_FIRST_REVISION, value: {{ int64 . | quote }}}
        {{- end }}
        {{- if .Values.restore.resetClock }}
        - {name: KVORUM_BOOTSTRAP_RESET_CLOCK, value: "true"}
        {{- end }}
        {{- end }}
        {{- include "kvorum.access" . | nindent 8 }}
        {{- include "kvorum.settings" . | nindent 8 }}
      ports:
        - {name: grpc, containerPort: 7100}
        - {name: peer, containerPort: 7101}
        - {name: admin, containerPort: 7180}
      startupProbe:
        httpGet: {path: /livez, port: admin}
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 120
      readinessProbe:
        httpGet: {path: /readyz, port: admin}
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 2
      livenessProbe:
        httpGet: {path: /livez, port: admin}
        periodSeconds: 15
        timeoutSeconds: 10
        failureThreshold: 4
      lifecycle:
        preStop: {sleep: {seconds: 5}}
      resources: {{ include "kvorum.resources" .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/kvorum}
        - {name: certificates, mountPath: /certs, readOnly: true}
        {{- if .Values.restore.file }}
        - {name: restore, mountPath: /restore, readOnly: true}
        {{- end }}
  volumes:
    {{- include "kvorum.certificateVolumes" (list . false) | nindent 4 }}
    {{- if .Values.restore.file }}
    - {name: restore, emptyDir: {}}
    {{- end }}
{{- end }}
