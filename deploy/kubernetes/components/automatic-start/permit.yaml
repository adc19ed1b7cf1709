# Empty nodes cannot tell an installation from the loss of all volumes. They create an empty cluster
# only while the name kvorum-permit resolves, which it does while this pod runs. It is no Job,
# because Kubernetes would refuse the next image for a Job.
apiVersion: v1
kind: Pod
metadata:
  name: kvorum-permit
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: permit
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 7100
    runAsGroup: 7100
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: permit
      image: kvorum
      imagePullPolicy: IfNotPresent
      command: [/bin/sh, -c, "until getent hosts kvorum-ready; do sleep 1; done"]
      resources:
        requests:
          cpu: 10m
          memory: 32Mi
        limits:
          memory: 32Mi
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop:
            - ALL
---
apiVersion: v1
kind: Service
metadata:
  name: kvorum-permit
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: permit
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: permit
  # Nobody connects, but some DNS servers ignore a Service without ports.
  ports:
    - name: unused
      port: 7100
      appProtocol: tcp
---
# This name exists only while a node is ready.
apiVersion: v1
kind: Service
metadata:
  name: kvorum-ready
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: permit
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: node
  ports:
    - name: grpc
      port: 7100
      targetPort: grpc
      appProtocol: tcp
