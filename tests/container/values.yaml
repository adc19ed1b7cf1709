# The values of the chart for test_chart.py.
image: {repository: localhost/kvorum}
resources: {cpu: 150m, memory: 512Mi}
minReadySeconds: 1
s3: {image: "localhost/rclone:test", endpoint: "http://198.51.100.1:9000", existingSecret: s3}
clientNamespaces: [shop]
namespaces:
  shop: {}
roles:
  web: {namespaces: {shop: {write: [""]}}}
users:
  shop: {roles: [web], tokenSecrets: [{name: shop-token}]}
backup: {s3Path: backups/nightly}
