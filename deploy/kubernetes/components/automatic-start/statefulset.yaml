# List all pods, also after scale-up.sh and scale-down.sh. The variable is appended, because it can
# only refer to variables before it.
- op: add
  path: /spec/template/spec/containers/0/env/-
  value:
    name: KVORUM_BOOTSTRAP_NODES
    value: >-
      kvorum-0.kvorum-peers.$(POD_NAMESPACE).svc:7100,
      kvorum-1.kvorum-peers.$(POD_NAMESPACE).svc:7100,
      kvorum-2.kvorum-peers.$(POD_NAMESPACE).svc:7100
- op: add
  path: /spec/template/spec/containers/0/env/-
  value:
    name: KVORUM_BOOTSTRAP_ACCESS_CONTROL
    value: "true"
- op: add
  path: /spec/template/spec/containers/0/env/-
  value:
    name: KVORUM_CREATION_PERMIT
    value: kvorum-permit.$(POD_NAMESPACE).svc
