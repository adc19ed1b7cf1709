"""The backend of a group in a cluster.

backend.py            sends calls to the leader, and retries them
leader_search.py      keeps a stream to the leader
connections.py        what the groups of a store share
known_node.py         the streams of one group to the nodes
leadership.py         which node is the leader
blocking_sessions.py  streams that the calling thread drives itself; blocking_channels.py opens them
follower_calls.py     the stream to a follower; advice.py says when to use it
patience.py           how long a node may be silent
write_queue.py        keeps the order of the writes
retries.py            a budget for the retries of all calls
watches.py            the watches of a group, which move between nodes; watch_feed.py has one
watch_stream.py       the stream that watches share; watch_timeouts.py notices a silent node
"""
