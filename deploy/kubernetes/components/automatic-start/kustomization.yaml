# The nodes of the overlay prod create their cluster themselves, with access control, instead of
# init.sh. docs/reference/placement.md#automatic-joining explains when they do that.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - permit.yaml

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

replacements:
  - source:
      kind: StatefulSet
      name: kvorum
      fieldPath: spec.template.spec.containers.0.image
    targets:
      - select:
          kind: Pod
          name: kvorum-permit
        fieldPaths:
          - spec.containers.0.image
