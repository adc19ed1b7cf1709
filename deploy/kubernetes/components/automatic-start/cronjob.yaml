# Without init.sh, there is no token. The backup job uses the certificate of the nodes instead.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvorum-backup
spec:
  jobTemplate:
    spec:
      template:
        spec:
          containers:
            - name: backup
              env:
                - name: POD_NAMESPACE
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.namespace
                # The Service kvorum does not have the peer port.
                - name: KVORUM_TARGET
                  value: kvorum://kvorum-peers.$(POD_NAMESPACE).svc:7100
                - name: KVORUM_PEER_PORT
                  value: "7101"
                - name: KVORUM_TLS_CERT
                  value: /certs/tls.crt
                - name: KVORUM_TLS_KEY
                  value: /certs/tls.key
                - name: KVORUM_TOKEN
                  $patch: delete
          volumes:
            - name: certificates
              secret:
                items: null
