# The nodes of the overlay prod create their cluster themselves, with access control, instead of
# init.sh. docs/reference/placement.md#automatic-joining explains when they do that.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - path: statefulset.yaml
    target:
      kind: StatefulSet
      name: kvorum
  - path: cronjob.yaml
  - path: network-policy.yaml
    target:
      kind: NetworkPolicy
      name: kvorum
