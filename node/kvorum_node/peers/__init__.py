"""Communication between nodes.

transport.py      connections to the other members, and the messages sent on them
flow_control.py   makes a sender combine its messages while the recipient is behind
inbound.py        the connections that the other members open to this node
first_contacts.py the wait of a new cluster for all its members
versions.py       refuses peers that are too old for a rolling upgrade
wire.py           converts Raft messages to and from protobuf
client.py         calls to other nodes outside of Raft: joining and verification
security.py       how nodes connect to each other with TLS
log_times.py      gives a node that has rebooted the log times of its peers
round_trips.py    latency to each peer, measured with heartbeats
"""
