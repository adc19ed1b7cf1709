{{- /* deploy/kubernetes/base and overlays/prod give the reasons for the fields that they share with this file. */ -}}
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
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $nodes }}
      affinity:
        podAntiAffinity:
          {{- if .Values.oneNodePerMachine }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $nodes }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ $nodes }}
          {{- end }}
      initContainers:
        {{- include "kvorum.issueCertificate" . | nindent 8 }}
        {{- if .Values.restore.file }}
        - name: restore
          {{- include "kvorum.restoreStep" (list . "receive" "/restore/snapshot") | nindent 10 }}
            - {name: data, mountPath: /var/lib/kvorum}
        {{- end }}
      containers:
        - name: kvorum
          {{- include "kvorum.container" . | nindent 10 }}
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
            {{- if .Values.restore.file }}
            - {name: KVORUM_BOOTSTRAP_SNAPSHOT, value: /restore/snapshot}
            {{- end }}
            {{- include "kvorum.access" . | nindent 12 }}
            {{- include "kvorum.settings" . | nindent 12 }}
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
          resources:
            requests: {cpu: {{ quote .Values.resources.cpu }}, memory: {{ .Values.resources.memory }}}
            limits: {memory: {{ .Values.resources.memory }}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            - {name: certificates, mountPath: /certs, readOnly: true}
            {{- if .Values.restore.file }}
            - {name: restore, mountPath: /restore, readOnly: true}
            {{- end }}
      volumes:
        {{- include "kvorum.certificateVolumes" (list . false) | nindent 8 }}
        {{- if .Values.restore.file }}
        - {name: restore, emptyDir: {}}
        {{- end }}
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
