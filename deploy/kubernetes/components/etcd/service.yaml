# The addresses for etcd's clients: https://kvorum-etcd:2379 for gRPC, and port 2381 for JSON.
apiVersion: v1
kind: Service
metadata:
  name: kvorum-etcd
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: etcd
spec:
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: etcd
  ports:
    - name: grpc
      port: 2379
      targetPort: grpc
      # Otherwise, Istio takes a port with this name for HTTP/2 without TLS.
      appProtocol: tcp
    - name: json
      port: 2381
      targetPort: json
      appProtocol: tcp
    - name: admin
      port: 7180
      targetPort: admin
      appProtocol: http
