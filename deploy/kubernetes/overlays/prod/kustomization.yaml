# Three nodes on different machines, in different zones if possible. After the first start, run
# init.sh to create the cluster.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - ../../base
  - pod-disruption-budget.yaml

components:
  - ../../components/network-policy
  - ../../components/backup

images:
  - name: kvorum
    newName: kvorum
    newTag: 0.15.0

configMapGenerator:
  - name: kvorum-settings
    behavior: merge
    envs:
      - settings.env

patches:
  - path: statefulset.yaml
