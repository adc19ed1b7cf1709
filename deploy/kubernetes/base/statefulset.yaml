apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: node
spec:
  serviceName: kvorum-peers
  replicas: 1
  # All nodes have to start together, because no node is ready before there is a majority. Updates
  # still replace one node at a time (update.sh).
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # An update continues when the new node has been ready for this time (before Kubernetes 1.34,
  # immediately). A broken version therefore stops the update while the other nodes have a majority.
  minReadySeconds: 10
  # The volume has the votes and the log of the node. Only an operator may delete it.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: kvorum
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvorum
        app.kubernetes.io/component: node
    spec:
      # Enough for the preStop sleep, and for a node that transfers its leadership, finishes pending
      # calls and flushes its state.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      # Otherwise, Kubernetes sets variables for the Service kvorum that begin with KVORUM_, like
      # the settings of a node.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7100
        runAsGroup: 7100
        fsGroup: 7100
        # Otherwise, each start changes the group of all files on the volume.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: kvorum
          image: kvorum
          imagePullPolicy: IfNotPresent
          # A node with a new volume waits until it can join a cluster, or until `kvorum init`
          # creates one (init.sh). It never creates a cluster by itself.
          args:
            - node
            - --join=kvorum-peers.$(POD_NAMESPACE).svc:7100
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: KVORUM_ADVERTISE
              value: $(POD_NAME).kvorum-peers.$(POD_NAMESPACE).svc:7100
            # The defaults of the settings host and zone, by which replicas are placed. These names
            # also work with older images, which refuse unknown variables that begin with KVORUM_.
            - name: KUBERNETES_NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            # Kubernetes 1.35 and newer copies this label from the machine to the pod. With older
            # versions, the value is empty: add the component `zones`.
            - name: KUBERNETES_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: KVORUM_LISTEN
              value: 0.0.0.0:7100
            - name: KVORUM_PEER_PORT
              value: "7101"
            - name: KVORUM_ADMIN_LISTEN
              value: 0.0.0.0:7180
            # Not the root of the volume: many file systems have a directory lost+found there, and a
            # node refuses a directory with other files.
            - name: KVORUM_DATA_DIR
              value: /var/lib/kvorum/node
            - name: KVORUM_MEMORY_BYTES
              valueFrom:
                resourceFieldRef:
                  containerName: kvorum
                  resource: limits.memory
            # For commands in the pod, such as `kubectl exec kvorum-0 -- kvorum status`. This
            # includes nodes that are not ready.
            - name: KVORUM_TARGET
              value: kvorum://kvorum-peers.$(POD_NAMESPACE).svc:7100
          envFrom:
            - configMapRef:
                name: kvorum-settings
          ports:
            - name: grpc
              containerPort: 7100
            - name: peer
              containerPort: 7101
            - name: admin
              containerPort: 7180
          # /livez answers while the node opens or restores its data, so this does not limit a start.
          startupProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          # After a start, all replicas of the node have caught up. Updates and the disruption budget
          # rely on this before they stop the next pod.
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          # The process makes progress. The state of the cluster does not matter: a restart would
          # not bring back a majority, and would prolong the outage.
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 15
            timeoutSeconds: 10
            failureThreshold: 4
          lifecycle:
            # Wait until the Service sends no new clients to this pod. Do not remove the member
            # here: the pod of a member can come back.
            preStop:
              sleep:
                seconds: 5
          # The memory request equals the limit, so that the pod is not evicted when other pods need
          # memory. RocksDB sizes its caches by this limit. There is no CPU limit, because a
          # throttled leader would seem to have failed.
          resources:
            requests:
              cpu: 250m
              memory: 1Gi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          volumeMounts:
            - name: data
              mountPath: /var/lib/kvorum
            - name: certificates
              mountPath: /certs
              readOnly: true
      volumes:
        # Only used if the settings contain the paths of its files.
        - name: certificates
          secret:
            secretName: kvorum-certificates
            optional: true
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 1Gi
