# The common parts of all clusters. An overlay sets the start of the cluster, the number of nodes
# and their placement, and either TLS or KVORUM_INSECURE=on.
#
# Requires Kubernetes 1.30 or newer, for the sleep action of preStop. A namespace can have one
# cluster.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - statefulset.yaml
  - services.yaml

# The generated name contains a hash of the settings. Therefore, a changed setting changes the pod
# template, and Kubernetes replaces the nodes one at a time.
configMapGenerator:
  - name: kvorum-settings
    envs:
      - settings.env
