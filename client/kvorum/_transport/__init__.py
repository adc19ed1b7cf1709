"""Carries out the calls and watches of a store. architecture/client.md explains the design.

`KV.put` builds a `Call`, and passes it to this package. On its way to a cluster, it meets these
files in this order:

    backend.py                the interface of all backends
    namespace.py              the backend of one store: it selects the namespace, with resolver.py
    connection.py             brings the call to the event loop of the store
    partitioned.py            selects the group by the key, if the namespace has partitions
    breaker_backend.py        refuses the call during an outage, if circuit_breaker.py is in use
    cluster/backend.py        carries the call until it has a result or its deadline has passed
    pending.py                keeps the state and the deadline of the call
    cluster/write_queue.py    keeps the write in order, until it has a number and a stream
    window.py                 has the numbers, by which the cluster applies each write only once
    cluster/leader_search.py  has the stream to the leader
    session/outbox.py         puts the call into the next message
    session/batching.py       decides when this message is due
    session/framing.py        joins its bytes
    session/stream.py         writes them to gRPC, and reads the reply

The reply returns to cluster/backend.py. If it is an error, two more files take part:

    transitions.py            decides whether the call fails or is sent again
    cluster/retries.py        limits the rate of the retries

A get skips the queue and the numbers. A blocking caller usually takes a shortcut after
cluster/backend.py: it writes its first attempt to gRPC itself (cluster/blocking_sessions.py).
If a busy leader has named a follower, the stream is that of cluster/follower_calls.py.

These files are not on that path:

    embedded/                 replaces cluster/ for an embedded store that this process owns
    shared_directory/         uses cluster/ for an embedded store that another process owns
    assembly.py               joins the parts of large changes for a watch
    dropped.py                closes a connection to which nothing refers any more
    moved_time.py             follows `kvorum.testing.advance`

All kinds of stores use the same messages and the same state machine. The code above this package
does not know which kind it uses.
"""
