"""Connections to nodes, for clients and for other nodes. The calls of a store are in _transport/.

cluster_client.py   the calls of administrators and nodes, such as to join or verify a cluster
surveyor.py         asks all nodes for their status, also through relays
survey.py           the status of several nodes
cluster_view.py     the nodes of a cluster, and the choice among them
endpoint.py         what is known about one node
cluster_identity.py makes sure that a store uses only one cluster
relaying.py         reaches a member through another node
channels.py         gRPC channels
named_channel.py    a channel to a host name
host_names.py       resolves host names as the system does
stream_errors.py    keeps the error of a node if a write to its stream fails
port_claim.py       keeps other processes away from a port that several servers share
"""
