# Gateways that serve etcd's API for the namespace `etcd` of a cluster with TLS.
# deploy/kubernetes/README.md explains how to create the namespace and the Secret kvorum-etcd.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - deployment.yaml
  - service.yaml
  - network-policy.yaml
  - pod-disruption-budget.yaml
