# For `buf build proto` and `buf generate proto`. Nothing is needed from the Buf registry.
version: v2
modules:
  - path: .
    excludes: [generated, imports, kvorumpb/etcd]
  - path: imports
