{{- $name := include "kvorum.name" . }}
{{- if .Values.monitoring.enabled }}
{{- $metadata := include "kvorum.metadata" (list . "node" "") | fromYaml }}
{{- $_ := mergeOverwrite $metadata (pick .Values.monitoring "labels") }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{ toJson $metadata }}
spec:
  selector:
    matchLabels:
      {{- include "kvorum.selector" (list . "peers") | nindent 6 }}
  endpoints:
    - {port: admin, path: /metrics, interval: 15s, scrapeTimeout: 10s}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{ toJson $metadata }}
{{ .Files.Get "generated/alerts.yaml" | replace "<name>" $name | replace "<namespace>" .Release.Namespace }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvorum.metadata" (list . "dashboard" "-dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  kvorum.json: {{ .Files.Get "generated/dashboard.json" | toJson }}
{{- end }}
