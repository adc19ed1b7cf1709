# docs/operations/kubernetes.md explains how to use these values. The comment above a value is also
# its description in README.md.

# Replaces the name of the release in all names and labels. A second alias of this chart needs it.
# Another name means another, empty cluster.
fullnameOverride: ""

image:
  # The image that you have built, without its tag.
  repository: kvorum
  # Default: the version of the chart.
  tag: ""
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent
# For example [{name: registry}].
imagePullSecrets: []

# The number of nodes. Before you lower it, run deploy/kubernetes/scale-down.sh.
replicas: 3

# Two nodes on one machine fail together. With auto, the nodes spread evenly over all machines that
# they may use, so one machine is enough. With true, a pod without its own machine stays Pending.
# With false, or with auto and volumes that were created otherwise, pods only prefer to spread.
oneNodePerMachine: auto
# The nodes must spread evenly over at least this number of zones, or stay Pending. With 0, they only
# prefer different zones. Set it at the installation, because a volume stays in its zone.
requiredZones: 0
# Instead of requiredZones: your own rules for the nodes. The default labelSelector selects the nodes.
topologySpreadConstraints: []

# An update continues when the new pod has been ready for this time.
minReadySeconds: 10

storage:
  # The volume of each node. Kubernetes refuses changes of `storage` after the installation.
  size: 20Gi
  # Default: the default class. It needs the binding mode WaitForFirstConsumer, or all volumes can
  # end up in one zone.
  className: ""

resources:
  # The request of each node.
  cpu: 250m
  # The request and the limit of each node, which sizes its caches by the limit.
  memory: 1Gi
  # Requests as in Kubernetes. They have precedence over `cpu` and `memory`.
  requests: {}
  # Limits as in Kubernetes. Keep a CPU limit at 2 or more: a throttled leader seems to have failed.
  limits: {}
# `requests` and `limits` of all other containers. Default: they request 100m, and have 256Mi.
toolResources: {}

# The settings of docs/reference/settings.md. quota_bytes is 40 % of storage.size unless you set it,
# because a node keeps its old state while it receives a snapshot. For pods with only IPv6, set
# listen to "[::]:7100" and admin_listen to "[::]:7180".
settings:
  log_format: json

# The namespaces, as in docs/operations/apply.md. For example {shop: {quota: 2GiB}}. A namespace that
# you remove here is not deleted.
namespaces: {}
# For example {web: {namespaces: {shop: {write: [""]}}}}. A role that you remove here is deleted.
roles: {}
# For example {shop: {roles: [web], tokenSecrets: [{name: shop-token, key: token}]}}. The Secrets are in
# the Kubernetes namespace of the release. The default key is `token`. A user that you remove here is deleted.
users: {}

# Existing Kubernetes namespaces with applications. Each gets a ConfigMap with the certificate of the
# CA, and the network policy admits its pods that have the label kvorum-client: "true".
clientNamespaces: []

# The annotations of the Service for clients.
serviceAnnotations: {}
# The annotations of the headless Service of the nodes.
peerServiceAnnotations: {}

networkPolicy:
  # Admit only clients, the pods of this release and Prometheus to the nodes.
  enabled: true

tls:
  certManager:
    # Use cert-manager. By default, the chart creates a CA. `helm template` and Argo CD cannot find that
    # CA again, so they need certManager or existingSecret.
    enabled: false
    # For example {kind: Issuer, name: internal}. Default: a new CA for this release. Avoid a shared
    # ClusterIssuer: whoever can request a certificate from it can become an administrator.
    issuerRef: {}
  # A Secret with ca.crt, tls.crt and tls.key.
  existingSecret: ""
  # With certManager or existingSecret: the content of ca.crt, for the ConfigMaps of clientNamespaces.
  caCertificate: ""
  # The name of the ConfigMaps with the CA. Default: ca.NAME.NAMESPACE.
  caConfigMap: ""
# The DNS domain of Kubernetes, for the certificate of the nodes.
clusterDomain: cluster.local

backup:
  # Save backups with a CronJob.
  enabled: true
  # In the format of cron.
  schedule: 17 2 * * *
  # The time zone of the schedule.
  timeZone: Etc/UTC
  # The number of backups on the volume. `helm uninstall` keeps the volume. Backups of an earlier
  # cluster stay in addition, until you delete them.
  keep: 7
  # A backup fails after this time, which includes its verification and its copy to S3. Allow 120 s
  # for each GB of data on disks with 50 MB/s.
  activeDeadlineSeconds: 7200
  storage:
    # The volume for the backups.
    size: 100Gi
    # Default: the default class.
    className: ""
  # BUCKET/DIRECTORY that gets a copy of each backup. Nothing is deleted there.
  s3Path: ""

# Whether empty nodes may create an empty cluster. With auto, they may only at the installation, so
# they wait for a restore if all volumes are lost. With true, they also may at this upgrade. Argo CD
# and `helm template` cannot recognize an upgrade, so set false there when the cluster runs.
newCluster: auto

restore:
  # Create the cluster from this backup, for example kvorum-20260101T021700Z.snapshot. This never
  # changes a cluster that exists.
  file: ""
  # The volume claim that has the file.
  claim: ""
  # Instead of the claim: the BUCKET/DIRECTORY that has the file.
  s3Path: ""
  # Continue at this revision instead of the time in microseconds: see docs/etcd.md.
  firstRevision: 0
  # Move a wrong log time to the real time: see docs/operations/clocks.md.
  resetClock: false
  # After this time, Helm 4 and Argo CD report a restore as failed, although it continues. Allow
  # 240 s for each GB of data on disks with 50 MB/s.
  progressDeadlineSeconds: 7200

s3:
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and other secret variables of rclone.
  existingSecret: ""
  # Instead of the Secret: an existing service account that may use the bucket.
  serviceAccountName: ""
  # The URL of the server. Default: AWS.
  endpoint: ""
  # The region of the bucket.
  region: ""
  # Options of rclone for S3, such as {provider: GCS}. The default provider is AWS, or Other with an endpoint.
  options: {}
  # The image of rclone, which copies the backups.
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
# For all pods.
tolerations: []
# For all pods, but podAntiAffinity is only for the nodes, in addition to oneNodePerMachine.
affinity: {}
# For all pods.
priorityClassName: ""
# An existing service account for all pods. They do not use the API of Kubernetes.
serviceAccountName: ""
# For all pods.
podLabels: {}
# For all pods.
podAnnotations: {}

# Do not ask for the user and group 7100, because the platform assigns them, as OpenShift does.
platformAssignsUser: false
# Changes the security context of all pods. The default meets the Pod Security level `restricted`.
podSecurityContext: {}
# Changes the security context of all containers.
containerSecurityContext: {}

# Further variables for all containers, as in `env` of Kubernetes. To configure the nodes, use `settings`.
extraEnv: []
# Further volumes for all pods.
extraVolumes: []
# Further mounts for all containers.
extraVolumeMounts: []
