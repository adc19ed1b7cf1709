# A single node for development. It creates its cluster by itself.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - ../../base

images:
  - name: kvorum
    newName: kvorum
    newTag: 0.15.0

configMapGenerator:
  - name: kvorum-settings
    behavior: merge
    literals:
      - KVORUM_LOG_FORMAT=text
      # Every pod may read and change all data.
      - KVORUM_INSECURE=on

patches:
  - path: statefulset.yaml
