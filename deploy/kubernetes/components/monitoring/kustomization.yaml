# Metrics and alerts for the Prometheus operator, and a dashboard for Grafana.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - service-monitor.yaml
  - alerts.yaml

configMapGenerator:
  - name: kvorum-dashboard
    files:
      - kvorum.json=dashboard.json  # Grafana's sidecar puts all dashboards into one folder.
    options:
      disableNameSuffixHash: true
      labels:
        app.kubernetes.io/name: kvorum
        app.kubernetes.io/component: node
        grafana_dashboard: "1"
