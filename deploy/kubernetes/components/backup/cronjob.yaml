apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvorum-backup
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: backup
spec:
  schedule: 17 2 * * *
  timeZone: Etc/UTC
  # Two backups at the same time would be useless, and would share a volume.
  concurrencyPolicy: Forbid
  # If a backup cannot start within an hour, it is skipped until the next night.
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 3
  failedJobsHistoryLimit: 3
  jobTemplate:
    metadata:
      annotations:
        # Kubernetes deletes the pod and its log at the deadline, so only the Job can give advice.
        kvorum/if-deadline-exceeded: Raise activeDeadlineSeconds of the CronJob, or the value backup.activeDeadlineSeconds of the chart. Allow 120 s for each GB.
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 7200
      template:
        metadata:
          labels:
            app.kubernetes.io/name: kvorum
            app.kubernetes.io/component: backup
            kvorum-client: "true"
        spec:
          restartPolicy: Never
          # The shell is process 1 of its container, so it ignores SIGTERM. The next run deletes unfinished files.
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
            - name: backup
              image: kvorum
              imagePullPolicy: IfNotPresent
              command:
                - /bin/sh
                - /scripts/backup.sh
              env:
                - name: KVORUM_TARGET
                  value: kvorum://kvorum:7100
                # Both are optional, because a cluster can run without TLS and access control.
                - name: KVORUM_TLS_CA
                  valueFrom:
                    configMapKeyRef:
                      name: kvorum-settings
                      key: KVORUM_TLS_CA
                      optional: true
                - name: KVORUM_TOKEN
                  valueFrom:
                    secretKeyRef:
                      name: kvorum-admin
                      key: token
                      optional: true
                - name: DIRECTORY
                  value: /backups
                - name: KEEP
                  value: "7"
              resources:
                requests:
                  cpu: 100m
                  memory: 256Mi
                limits:
                  memory: 256Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop:
                    - ALL
              volumeMounts:
                - name: backups
                  mountPath: /backups
                - name: scripts
                  mountPath: /scripts
                  readOnly: true
                - name: certificates
                  mountPath: /certs
                  readOnly: true
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: kvorum-backups
            - name: scripts
              configMap:
                name: kvorum-backup
            - name: certificates
              secret:
                secretName: kvorum-certificates
                optional: true
                items:
                  - key: ca.crt
                    path: ca.crt
