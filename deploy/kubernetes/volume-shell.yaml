# A pod that only mounts a volume, for `kubectl exec` and `kubectl cp`: to copy a backup, or to recover a node that does not run.
# It belongs to no overlay. Set the claim and the image, apply it, and delete it after use.
apiVersion: v1
kind: Pod
metadata:
  name: kvorum-volume-shell
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: volume-shell
spec:
  restartPolicy: Never
  # The pod ends after a day, in case nobody deletes it.
  activeDeadlineSeconds: 86400
  # `sleep` is process 1 of its container, so it ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 7100
    runAsGroup: 7100
    fsGroup: 7100
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: shell
      image: kvorum:0.15.0
      imagePullPolicy: IfNotPresent
      command:
        - sleep
        - infinity
      resources:
        requests:
          cpu: 10m
          memory: 512Mi
        limits:
          memory: 512Mi
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop:
            - ALL
      volumeMounts:
        - name: data
          mountPath: /var/lib/kvorum
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: kvorum-backups
