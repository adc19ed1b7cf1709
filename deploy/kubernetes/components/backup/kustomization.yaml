# Saves and verifies a snapshot every night, on a separate volume. Its claim is not listed here, so
# that `kubectl delete --kustomize` keeps the backups. init.sh, restore.sh and update.sh create it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - cronjob.yaml

configMapGenerator:
  - name: kvorum-backup
    files:
      - backup.sh
