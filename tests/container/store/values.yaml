kvorum:
  image: {repository: localhost/kvorum}
  replicas: 1
  minReadySeconds: 1
  resources: {cpu: 150m, limits: {cpu: 2, memory: 512Mi}}
  toolResources: {limits: {cpu: 2}}
  # As OpenShift would assign them.
  podSecurityContext: {runAsUser: 1000680000, runAsGroup: 0, fsGroup: 1000680000}
  roles:
    web: {namespaces: {default: {write: [""]}}}
  users:
    store: {roles: [web], tokenSecrets: [{name: store-token}]}
