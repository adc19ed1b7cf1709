"""The ports of the etcd gateway, for `kvorum etcd`. Needs the extra `etcd`.

    running.py      starts and stops everything below
    grpc_port.py    etcd's API in gRPC
    json_api.py     the same in JSON, and the checks against browsers
    probes.py       /version, /health, /livez, /readyz and /metrics
    calls.py        what both protocols do with each call: limits, `hasleader`, metrics
    users.py        one connection to the store for each token
    monitor.py      checks the store at the start, and whether it has a leader

    addresses.py, certificate.py, http_port.py, json_messages.py, metrics.py

Rule of this package: only monitor.py uses the credentials of the gateway. A call gets its store
from users.py.
"""
