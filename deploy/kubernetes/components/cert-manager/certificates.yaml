# A CA that exists only in this namespace, and one certificate for all nodes. cert-manager renews both.
# The waves order these objects for Argo CD, whose sync fails if an Issuer has no Secret yet.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvorum-root
  labels:
    app.kubernetes.io/name: kvorum
  annotations:
    argocd.argoproj.io/sync-wave: "-3"
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum-ca
  labels:
    app.kubernetes.io/name: kvorum
  annotations:
    argocd.argoproj.io/sync-wave: "-2"
spec:
  secretName: kvorum-ca
  isCA: true
  commonName: kvorum CA
  duration: 87600h
  renewBefore: 8760h
  privateKey:
    algorithm: ECDSA
    size: 256
    # With the same key, old and new certificates work together.
    rotationPolicy: Never
  issuerRef:
    name: kvorum-root
    kind: Issuer
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvorum-ca
  labels:
    app.kubernetes.io/name: kvorum
  annotations:
    argocd.argoproj.io/sync-wave: "-1"
spec:
  ca:
    secretName: kvorum-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum
  labels:
    app.kubernetes.io/name: kvorum
spec:
  secretName: kvorum-certificates
  commonName: kvorum
  # In a namespace that is not called kvorum, replace the last `.kvorum` of each name.
  dnsNames:
    - "*.kvorum-peers.kvorum.svc"
    - kvorum-peers.kvorum.svc
    - kvorum-peers.kvorum.svc.cluster.local
    - kvorum
    - kvorum.kvorum
    - kvorum.kvorum.svc
    - kvorum.kvorum.svc.cluster.local
  uris:
    - urn:kvorum:node
  usages:
    - digital signature
    - server auth
    - client auth
  duration: 2160h
  renewBefore: 720h
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  issuerRef:
    name: kvorum-ca
    kind: Issuer
