"""The backend of a group in a cluster. _transport/__init__.py has the whole path of a put.

Calls:

    backend.py            sends calls to the leader, and retries them
    write_queue.py        keeps the order of the writes
    leader_search.py      keeps a stream to the leader
    leadership.py         which node is the leader
    known_node.py         the streams of one group to the nodes
    connections.py        what the groups of a store share
    patience.py           how long a node may be silent
    retries.py            a budget for the retries of all calls

Faster ways for the first attempt of a call:

    blocking_sessions.py  streams that the calling thread drives; blocking_channels.py opens them
    blocking_timer.py     wakes the event loop when such a stream needs a check
    follower_calls.py     the stream to a follower; advice.py says when to use it

Watches:

    watches.py            the watches of a group, which move between nodes
    watch_feed.py         one watch; watch_position.py has its revision
    watch_transitions.py  the states of a watch, and the table of their transitions
    watch_context.py      what the watches and their streams share
    watch_stream.py       the stream that watches share; watch_timeouts.py notices a silent node
"""
