# The backup job uses a certificate, which only the peer port accepts.
- op: add
  path: /spec/ingress/-
  value:
    from:
      - podSelector:
          matchLabels:
            app.kubernetes.io/name: kvorum
            app.kubernetes.io/component: backup
    ports:
      - port: peer
        protocol: TCP
