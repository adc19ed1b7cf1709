"""The gRPC services of a node.

observer.py          authenticates callers and counts calls, for all services
authentication.py    which callers may use which methods
connections.py       refuses new clients if their connections have no room
arrival.py           reads the requests of unary calls
errors.py            ends calls with an error
kv.py                reads and writes of clients: see unary.py and session.py
assembly.py          joins the parts of the large calls of a session
session_replies.py           the replies that a session has to send
forwarder.py         decides which calls go to the leader, and sends them there
routing.py           finds the group that an RPC selects
relay.py             passes RPCs on to members that the client cannot reach
watch.py             watches
cluster.py           administration
restore.py           the stream that restores a namespace
status.py            the status of a node and of one group on it
sampling.py          finds the busiest keys and clients
access.py            users and roles
peers.py             messages and snapshots from other nodes
guests.py            the server of a directory that several processes share
options.py           the options of all servers
health.py            the standard health service
reflection.py        the standard reflection service
"""
