# Needs space for KEEP snapshots. A snapshot has one copy of every namespace, without the logs. With
# more nodes than replicas, it can be larger than the volume of a node.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: kvorum-backups
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: backup
  # Argo CD and Flux leave the claim alone when it leaves the overlay, or the overlay is deleted.
  annotations:
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  # kubectl has no such annotation, so its deletions wait. deploy/kubernetes/README.md
  # shows how to use the volume again, and how to delete it.
  finalizers:
    - kvorum/keep-backups
spec:
  accessModes:
    - ReadWriteOnce
  resources:
    requests:
      storage: 100Gi
