"""A gateway that answers etcd's v3 API from a kvorum store (architecture/etcd.md).

The gateway uses only the public API of the client, and keeps no state between calls. Its services
are functions of a request and a `Caller`, and know nothing about gRPC or JSON. methods.py lists
them for the transports.
"""
