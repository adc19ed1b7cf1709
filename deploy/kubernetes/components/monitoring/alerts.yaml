# The table of alerts in docs/reference/metrics.md is generated from these rules: run `make generate` after a change.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: kvorum
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: node
spec:
  groups:
    - name: kvorum-cluster
      rules:
        - alert: KvorumMajorityDown
          # The nodes that answer know the number of voters. If none answers, the number of targets or of pods replaces it.
          # kube_statefulset_replicas is a metric of kube-state-metrics: without any pod, there are no targets.
          expr: |
            (
              sum by (namespace) (up{job="kvorum-peers"})
                or 0 * sum by (namespace) (kube_statefulset_replicas{statefulset="kvorum"} > 0)
            )
              <=
            (
              max by (namespace) (kvorum_raft_voters)
                or count by (namespace) (up{job="kvorum-peers"})
                or sum by (namespace) (kube_statefulset_replicas{statefulset="kvorum"})
            ) / 2
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: Fewer than a majority of the nodes answer.
            description: "{{ $value }} nodes in {{ $labels.namespace }} answer. The cluster serves no reads and no writes."
            advice: >-
              The namespace `default` serves no calls, and members and namespaces cannot be changed. Start the nodes. If
              they are lost, recover the quorum (docs/operations/recovering-a-lost-quorum.md).
        - alert: KvorumNoLeader
          expr: |
            kvorum_server_has_leader == 0
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: A node knows no leader.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} has known no leader of the namespace default for a minute."
            advice: >-
              The node is disconnected, or there is no majority. Find out which (docs/operations/index.md#no-leader).
        - alert: KvorumWritesRefused
          expr: |
            max by (namespace, kind) (kvorum_server_alarms) == 1
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: A node has too little space. Unless a majority has room, writes are refused.
            description: A node in {{ $labels.namespace }} has the alarm {{ $labels.kind }}.
            advice: >-
              The quota or a disk is full. Free some space (docs/operations/disk-space.md#writes-are-refused).
        - alert: KvorumNodeDown
          expr: |
            up{job="kvorum-peers"} == 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A node does not answer.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} has not answered for five minutes."
            advice: >-
              The cluster may not survive the loss of another one. Replace the node if it does not return
              (docs/operations/members.md#replace-a-node).
        - alert: KvorumNodeWaits
          expr: |
            up{job="kvorum-peers"} == 1 unless on (namespace, pod) kvorum_server_has_leader
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: A node runs without a cluster.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} is waiting. Its /readyz shows the reason."
            advice: >-
              `kvorum init` was not run, or the cluster refuses the node. Its log and `/readyz` contain the reason. This
              is normal while the first node restores a large backup.
        - alert: KvorumPeerUnreachable
          expr: |
            kvorum_network_active_peers == 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The leader does not hear from a member.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} is the leader, and receives no messages from {{ $labels.peer }}."
            advice: >-
              Check whether the member is down, disconnected or frozen.
        - alert: KvorumPeerStalled
          expr: |
            kvorum_network_stalled_peers == 1
          labels:
            severity: warning
          annotations:
            summary: A member answers, but stores no entries.
            description: "{{ $labels.peer }} in {{ $labels.namespace }} does not catch up: check its log output and its disk."
            advice: >-
              This has lasted for 30 s. Check the log output and the disk of the member.
        - alert: KvorumCannotCatchUp
          expr: |
            count by (namespace, member, cause) (kvorum_namespace_transfer_obstacle == 1)
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A replica cannot catch up.
            description: "{{ $labels.member }} in {{ $labels.namespace }} has the obstacle {{ $labels.cause }} in {{ $value }} groups. `kvorum status` says what to do."
            advice: >-
              The label `cause` names the obstacle, and `kvorum status` says what to do
              (docs/operations/members.md#a-node-cannot-catch-up).
        - alert: KvorumNodeProblem
          # It is normal that a node lags while it receives a snapshot.
          expr: |
            max by (namespace, pod, kind, member) (kvorum_server_problems) == 1
            unless on (namespace, pod, kind, member) (
              kvorum_server_problems{kind="lagging"} and on (namespace, member) kvorum_namespace_transfer_advancing == 1
            )
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: A node runs, but has a problem.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} reports {{ $labels.kind }} for {{ $labels.member }}. `kvorum status` shows the details."
            advice: >-
              The labels `member` and `kind` name the node and the cause (docs/reference/metrics.md#problems). `lagging`
              does not count while a transfer to the node advances.
        - alert: KvorumNodeOverloaded
          # Each sample covers half a second. With the average, one low or missing sample does not restart the delay.
          # If other programs take nearly all CPU time, calls fail at a lower load.
          expr: |
            avg_over_time(kvorum_server_load_ratio[5m]) > 0.9 or rate(kvorum_server_cpu_wait_seconds_total[5m]) > 0.5
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A node has no capacity left.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} is overloaded, so calls wait or fail. `kvorum top` shows the source of the load."
            advice: >-
              Its average load is above 90 %, or it waits for a core half of the time. Find the source of the load with
              `kvorum top`, or add capacity (docs/operations/sizing.md#when-a-cluster-is-full).
        - alert: KvorumLeaderChanges
          expr: |
            max by (namespace) (increase(kvorum_server_leader_changes_seen_total[15m])) >= 4
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The leader changes often.
            description: "{{ $value }} leaders within 15 minutes in {{ $labels.namespace }}."
            advice: >-
              It has changed four times within 15 minutes, and each failover delays writes. Check for slow disks, too
              little CPU time and an unstable network (docs/operations/troubleshooting.md#the-leader-changes-often).
        - alert: KvorumNodeBehind
          expr: |
            max by (namespace) (kvorum_raft_commit_index) - on (namespace) group_right () kvorum_raft_applied_index > 10000
            unless on (namespace, pod) (
              kvorum_server_member and on (namespace, member) kvorum_namespace_transfer_advancing{kvorum_namespace="default"} == 1
            )
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: A node does not catch up.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} has not applied {{ $value }} committed entries yet."
            advice: >-
              It is too slow, and has more than 10,000 committed entries to apply. Check its disk and its CPU time. The
              alert does not fire while a transfer to the node advances.
        - alert: KvorumProposalsFail
          expr: |
            increase(kvorum_server_proposals_failed_total[15m]) > 5
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: Proposed entries are not applied.
            description: "{{ $value }} entries of {{ $labels.pod }} in {{ $labels.namespace }} have failed within 15 minutes."
            advice: >-
              A leader was replaced before its entries were committed, or has too many uncommitted entries. Clients
              retry or get errors. Look for the cause in `kvorum status`.
    # The label `namespace` is that of Kubernetes.
    - name: kvorum-namespaces
      rules:
        - alert: KvorumNamespaceNoLeader
          expr: |
            count by (namespace, kvorum_namespace) (
              max by (namespace, kvorum_namespace, partition) (kvorum_namespace_has_leader{kvorum_namespace!="default"}) == 0
            )
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: A namespace has no leader.
            description: "{{ $value }} groups of {{ $labels.kvorum_namespace }} in {{ $labels.namespace }} have no leader, and serve no calls."
            advice: >-
              Check the network and the nodes of the namespace or partition (docs/operations/index.md#no-leader).
        - alert: KvorumNamespaceTooFewReplicas
          expr: |
            count by (namespace, kvorum_namespace) (
              max by (namespace, kvorum_namespace, partition) (kvorum_namespace_replicas_active - kvorum_namespace_replicas_wanted) < 0
            )
            unless on (namespace, kvorum_namespace) kvorum_namespace_transfer_advancing == 1
          for: 30m
          labels:
            severity: warning
          annotations:
            summary: A namespace has too few replicas.
            description: "{{ $value }} groups of {{ $labels.kvorum_namespace }} in {{ $labels.namespace }} have fewer replicas than they should."
            advice: >-
              A replica is on a node that is down, and has not been rebuilt. Either moves are paused, no other node can
              take it, or the rebuild waits for those of other namespaces (docs/reference/placement.md#pause-moves). The
              alert does not fire while a transfer of the namespace advances.
        - alert: KvorumNamespaceQuotaNear
          expr: |
            max by (namespace, kvorum_namespace) (kvorum_namespace_size_bytes / (kvorum_namespace_quota_bytes > 0)) > 0.8
            unless on (namespace, kvorum_namespace) kvorum_namespace_evicted_records_total
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: A namespace has nearly reached its quota.
            description: "{{ $labels.kvorum_namespace }} in {{ $labels.namespace }} uses {{ $value | humanizePercentage }} of its quota."
            advice: >-
              The namespace, or its fullest partition, uses more than 80 % of its quota. Delete its largest keys, or
              raise the quota with `kvorum namespace set NAME --quota SIZE`
              (docs/operations/disk-space.md#what-uses-the-space). Evicting namespaces are ignored.
        - alert: KvorumVerificationLags
          expr: |
            max by (namespace, kvorum_namespace) (
              kvorum_namespace_verification_lag_seconds > 2 * 86400 and kvorum_namespace_is_leader == 1
            )
          for: 1h
          labels:
            severity: warning
          annotations:
            summary: No corruption check has succeeded for days.
            description: "The check of {{ $labels.kvorum_namespace }} in {{ $labels.namespace }} has been due for {{ $value | humanizeDuration }}."
            advice: >-
              A check has been due for two days. Run `kvorum verify`, and read the log of the leader
              (docs/operations/troubleshooting.md#silent-corruption).
        - alert: KvorumCleanupLags
          expr: |
            max by (namespace, kvorum_namespace) (
              kvorum_namespace_expiry_lag_seconds > 300 or kvorum_namespace_compaction_lag_seconds > 300
            )
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: Expired records or old history are deleted late.
            description: "The cleanup of {{ $labels.kvorum_namespace }} in {{ $labels.namespace }} is {{ $value | humanizeDuration }} behind."
            advice: >-
              The cleanup is more than five minutes behind. The data still uses disk space, and watches report expiries
              late. Such a backlog is normal, and ends by itself, if millions of records have expired together or you
              have shortened the history. Otherwise, check the CPU time and the disks of the nodes.
        - alert: KvorumMoveStuck
          expr: |
            max by (namespace, kvorum_namespace, partition) (kvorum_namespace_replicas_moving) > 0
            unless on (namespace, kvorum_namespace, partition) kvorum_namespace_transfer_advancing == 1
          for: 1h
          labels:
            severity: warning
          annotations:
            summary: The move of a replica does not end.
            description: "A replica of {{ $labels.kvorum_namespace }}{{ with $labels.partition }}/{{ . }}{{ end }} in {{ $labels.namespace }} has been moving for an hour without progress."
            advice: >-
              It has made no progress for an hour. Run `kvorum status`, and check the log and the disk of the node that
              joins (docs/reference/placement.md#moves).
    - name: kvorum-disk
      rules:
        - alert: KvorumSlowDisk
          expr: |
            histogram_quantile(0.99, rate(kvorum_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: The disk of a node is slow.
            description: One fsync in a hundred of {{ $labels.pod }} in {{ $labels.namespace }} takes {{ $value }} s.
            advice: >-
              One fsync in a hundred takes more than 0.5 s. This delays writes, and can cause elections. Use a faster
              volume.
        - alert: KvorumQuotaNear
          expr: |
            kvorum_mvcc_db_total_size_in_bytes > 0.8 * (kvorum_server_quota_backend_bytes > 0)
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: A node has nearly reached its quota.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} uses {{ $value }} bytes, which is more than 80 % of the quota."
            advice: >-
              It uses more than 80 % of the quota. Delete data or raise `quota_bytes` before writes are refused
              (docs/operations/disk-space.md#writes-are-refused).
        - alert: KvorumDiskNearlyFull
          expr: |
            kvorum_disk_free_bytes < 4 * kvorum_disk_min_free_bytes
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: The disk of a node is nearly full.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} has {{ $value }} free bytes left."
            advice: >-
              The free space is below four times `min_free_bytes`. Free some space (docs/operations/disk-space.md).
    - name: kvorum-security
      rules:
        - alert: KvorumCertificateExpires
          expr: |
            kvorum_certificate_expiry_timestamp_seconds - time() < 14 * 86400
            and kvorum_certificate_expiry_timestamp_seconds > 0
          for: 1h
          labels:
            severity: warning
          annotations:
            summary: The certificate of a node expires soon.
            description: "{{ $labels.pod }} in {{ $labels.namespace }} has a certificate that is valid for another {{ $value | humanizeDuration }}."
            advice: >-
              The certificate or its CA expires within two weeks. Renew it
              (docs/operations/security.md#renew-certificates).
        # Only the Helm chart has this Deployment. Its pod is ready while everything is applied.
        - alert: KvorumDeclarationNotApplied
          expr: |
            kube_deployment_status_replicas_available{deployment="kvorum-apply"} == 0
          # A token ends five minutes after its Secret is missing.
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: The declared namespaces, roles, users or tokens are not applied.
            description: "A revoked token may still be valid, and one without its Secret ends after five minutes. Read the log of the Deployment {{ $labels.deployment }} in {{ $labels.namespace }}."
            advice: >-
              A part of Helm's values is not applied, or a Secret is missing or invalid. The log of the Deployment names
              the cause (docs/operations/kubernetes-runbooks.md#change-users-and-tokens). If its pod does not run,
              nothing revokes tokens. The alert needs the Helm chart and kube-state-metrics.
    - name: kvorum-backup
      rules:
        # These metrics are from kube-state-metrics. If no backup has ever succeeded, the age of the
        # CronJob counts.
        - alert: KvorumBackupMissing
          expr: |
            time() - (
              kube_cronjob_status_last_successful_time{cronjob="kvorum-backup"}
              or kube_cronjob_created{cronjob="kvorum-backup"}
            ) > 36 * 3600
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: There is no new backup.
            description: The last good backup in {{ $labels.namespace }} is {{ $value }} seconds old. If its Job has failed with DeadlineExceeded, raise activeDeadlineSeconds.
            advice: >-
              No backup has succeeded for 36 hours. Read the log of the Job. If it has failed with `DeadlineExceeded`,
              raise its deadline (docs/limits.md#long-operations). The alert needs Kubernetes and kube-state-metrics.
