# The overlay prod, with two gateways for etcd's API.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - ../prod

components:
  - ../../components/etcd

# The image of the gateways. That of the nodes is named in the overlay prod.
images:
  - name: kvorum
    newName: kvorum
    newTag: 0.15.0
