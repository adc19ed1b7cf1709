apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
spec:
  replicas: 3
  template:
    spec:
      containers:
        - name: kvorum
          # kvorum-0 creates the cluster when all three nodes are empty. Otherwise, an empty node
          # joins the existing cluster.
          args:
            - node
            - --join=kvorum-peers.$(POD_NAMESPACE).svc:7100
            - "--bootstrap-nodes=\
              kvorum-0.kvorum-peers.$(POD_NAMESPACE).svc:7100,\
              kvorum-1.kvorum-peers.$(POD_NAMESPACE).svc:7100,\
              kvorum-2.kvorum-peers.$(POD_NAMESPACE).svc:7100"
          resources:
            requests:
              cpu: 100m
              memory: 512Mi
            limits:
              memory: 512Mi
