# Tells each node its zone on Kubernetes before 1.35, where a pod cannot read the labels of its
# machine without access to the API server. deploy/kubernetes/README.md explains how to create the
# ConfigMap kvorum-zones.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - path: statefulset.yaml
