"""The backend of a group in a cluster.

backend.py            sends calls to the leader, and retries them
leader_search.py      keeps a stream to the leader
connections.py        what the groups of a store share
known_node.py         the streams of one group to the nodes
leadership.py         which node is the leader
session_stream.py     one stream of calls to one node; parts.py has its large messages
blocking_sessions.py  streams that the calling thread drives itself
follower_calls.py     the stream to a follower; advice.py says when to use it
registration.py       numbers writes, so that they are applied once; window.py has the numbers
retries.py            a budget for the retries of all calls
watches.py            watches, which move between nodes
"""
