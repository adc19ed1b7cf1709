# docs/operations/kubernetes.md explains how to use these values.

image:
  repository: kvorum
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
# For example [{name: registry}].
imagePullSecrets: []

# The number of nodes. Before you lower it, run deploy/kubernetes/scale-down.sh.
replicas: 3

# Set this in production: two nodes on one machine fail together. A pod without its own machine then
# stays Pending. With false, pods only prefer different machines, so that one machine is enough.
oneNodePerMachine: false

# An update continues when the new pod has been ready for this time.
minReadySeconds: 10

# The volume of each node. Kubernetes refuses changes after the installation.
storage:
  size: 20Gi
  # Default: the default class. It needs the binding mode WaitForFirstConsumer, or all volumes can
  # end up in one zone.
  className: ""

# For each node.
resources:
  # The request. There is no limit, because a throttled leader would seem to have failed.
  cpu: 250m
  # The request and the limit. A node sizes its caches by it.
  memory: 1Gi

# The settings of docs/reference/settings.md. quota_bytes is 40 % of storage.size unless you set it,
# because a node keeps its old state while it receives a snapshot. For pods with only IPv6, set
# listen to "[::]:7100" and admin_listen to "[::]:7180".
settings:
  log_format: json
  history_seconds: 3600

# `kvorum apply` creates or updates these after each installation, upgrade and rollback. Roles and users
# that you remove here are deleted, but namespaces are not (docs/operations/apply.md).
namespaces: {}
#  shop: {quota: 2GiB}
roles: {}
#  web:
#    namespaces:
#      shop: {write: [""]}
users: {}
#  shop:
#    roles: [web]
#    # Existing Secrets in the Kubernetes namespace of the release. The default key is `token`.
#    tokenSecrets: [{name: shop-token, key: token}]

# Existing Kubernetes namespaces with applications. Each gets a ConfigMap with the certificate of the
# CA, and the network policy admits its pods that have the label kvorum-client: "true".
clientNamespaces: []

networkPolicy:
  enabled: true

# By default, the chart creates a CA. `helm template` and Argo CD cannot find that CA again, so they
# need certManager or existingSecret.
tls:
  certManager:
    enabled: false
    # For example {kind: Issuer, name: internal}. Default: a new CA for this release. Avoid a shared
    # ClusterIssuer: whoever can request a certificate from it can become an administrator.
    issuerRef: {}
  # A Secret with ca.crt, tls.crt and tls.key.
  existingSecret: ""
  # With certManager or existingSecret: the content of ca.crt, for the ConfigMaps of clientNamespaces.
  caCertificate: ""
clusterDomain: cluster.local

backup:
  enabled: true
  schedule: 17 2 * * *
  timeZone: Etc/UTC
  # The number of backups on the volume. `helm uninstall` keeps the volume. Backups of an earlier
  # cluster stay in addition, until you delete them.
  keep: 7
  storage:
    size: 100Gi
    className: ""
  # BUCKET/DIRECTORY that gets a copy of each backup. Nothing is deleted there.
  s3Path: ""

# Create the cluster from a backup. This has no effect on a cluster that exists.
restore:
  # For example kvorum-20260101T021700Z.snapshot.
  file: ""
  # Where the file is: either a volume claim, or BUCKET/DIRECTORY.
  claim: ""
  s3Path: ""

# For backup.s3Path and restore.s3Path.
s3:
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and any variables of rclone.
  existingSecret: ""
  # Instead of the Secret: an existing service account that may use the bucket.
  serviceAccountName: ""
  # The URL of the server. Default: AWS.
  endpoint: ""
  region: ""
  image: docker.io/rclone/rclone:1.73.3

monitoring:
  # A ServiceMonitor and alerts for the Prometheus operator.
  enabled: false
  # The labels by which Prometheus selects them, for example {release: prometheus}.
  labels: {}
  # The network policy admits this Kubernetes namespace to the metrics.
  namespace: monitoring
  # A ConfigMap with the label grafana_dashboard, which the sidecar of Grafana loads.
  dashboard: false

# For all pods.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
