{{- if .Values.tls.certManager.enabled }}
{{- if .Values.tls.existingSecret }}
{{- fail "set only one of tls.existingSecret and tls.certManager.enabled" }}
{{- end }}
{{- $name := include "kvorum.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kvorum.metadata" (list . "node" "") | nindent 2 }}
spec:
  secretName: {{ include "kvorum.certificateSecret" . }}
  commonName: {{ $name }}
  dnsNames:
    {{- include "kvorum.hosts" . | nindent 4 }}
  uris: ["urn:kvorum:node"]
  usages: [digital signature, server auth, client auth]
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{ .Values.tls.certManager.issuerRef | default (dict "kind" "Issuer" "name" (print $name "-ca")) | toJson }}
{{- if not .Values.tls.certManager.issuerRef }}
---
# The waves order these objects for Argo CD, whose sync fails if an Issuer has no Secret yet.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "kvorum.metadata" (list . "ca" "-ca") | nindent 2 }}
  annotations: {argocd.argoproj.io/sync-wave: "-1"}
spec:
  ca: {secretName: {{ $name }}-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kvorum.metadata" (list . "ca" "-ca") | nindent 2 }}
  annotations: {argocd.argoproj.io/sync-wave: "-2"}
spec:
  secretName: {{ $name }}-ca
  isCA: true
  commonName: kvorum CA
  duration: 87600h
  renewBefore: 8760h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-root}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "kvorum.metadata" (list . "ca" "-root") | nindent 2 }}
  annotations: {argocd.argoproj.io/sync-wave: "-3"}
spec:
  selfSigned: {}
{{- end }}
{{- end }}
