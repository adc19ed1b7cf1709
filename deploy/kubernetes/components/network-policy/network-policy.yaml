# Restricts which pods can connect to the nodes. TLS and access control decide what they may do.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvorum
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: node
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: kvorum
      app.kubernetes.io/component: node
  policyTypes:
    - Ingress
    - Egress
  ingress:
    # Clients: pods of this namespace with the label. Members connect here as well, to join and to
    # forward calls.
    - from:
        - podSelector:
            matchLabels:
              kvorum-client: "true"
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: kvorum
              app.kubernetes.io/component: node
      ports:
        - port: grpc
          protocol: TCP
    # Messages between members: votes and log entries.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: kvorum
              app.kubernetes.io/component: node
      ports:
        - port: peer
          protocol: TCP
    # Metrics. Probes need no rule, because they come from the machine of the pod, which is always
    # allowed.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: admin
          protocol: TCP
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: kvorum
              app.kubernetes.io/component: node
      ports:
        - port: grpc
          protocol: TCP
        - port: peer
          protocol: TCP
    # DNS can run in kube-system or on the machine itself, so every destination is allowed.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
        # The DNS pods of OpenShift.
        - port: 5353
          protocol: UDP
        - port: 5353
          protocol: TCP
