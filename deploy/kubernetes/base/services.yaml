# The names of the nodes, for each other. It includes nodes that are not ready, because a node needs
# its peers to become ready. Generated gRPC clients use it too, to connect to all nodes.
apiVersion: v1
kind: Service
metadata:
  name: kvorum-peers
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: node
  ports:
    - name: grpc
      port: 7100
      targetPort: grpc
      # Otherwise, Istio takes a port with this name for HTTP/2 without TLS.
      appProtocol: tcp
    - name: peer
      port: 7101
      targetPort: peer
      appProtocol: tcp
    - name: admin
      port: 7180
      targetPort: admin
      appProtocol: http
---
# The address for clients: kvorum://kvorum:7100. It includes only nodes that are ready. Clients get
# the addresses of all nodes from them.
apiVersion: v1
kind: Service
metadata:
  name: kvorum
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: clients
spec:
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/component: node
  ports:
    - name: grpc
      port: 7100
      targetPort: grpc
      appProtocol: tcp
