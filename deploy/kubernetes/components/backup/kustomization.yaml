# Saves and verifies a snapshot every night, on a separate volume.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - cronjob.yaml
  - claim.yaml

configMapGenerator:
  - name: kvorum-backup
    files:
      - backup.sh
