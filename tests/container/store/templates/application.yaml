apiVersion: v1
kind: Secret
metadata: {name: store-token}
stringData: {token: {{ sha256sum "only for tests" }}}
---
# The pod is ready only after its first write.
apiVersion: v1
kind: Pod
metadata: {name: store}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: store
      image: localhost/kvorum:{{ .Subcharts.kvorum.Chart.AppVersion }}
      command: [sh, -c, "until kvorum put started 1; do sleep 5; done; touch /tmp/ready; sleep 3600"]
      readinessProbe:
        exec: {command: [test, -e, /tmp/ready]}
        timeoutSeconds: 5
      env:
        - {name: KVORUM_TARGET, value: "kvorum://store-kvorum:7100"}
        - {name: KVORUM_TLS_CA, value: /kvorum/ca.crt}
        - {name: KVORUM_TOKEN_FILE, value: /kvorum/token}
      volumeMounts:
        - {name: kvorum, mountPath: /kvorum}
  volumes:
    - name: kvorum
      projected:
        sources:
          - configMap: {name: ca.store-kvorum.store}
          - secret: {name: store-token}
