"""Carries out the calls and watches of a store. docs/architecture/client.md follows one call.

    backend.py          the interface
    namespace.py        the backend of one store: it selects the namespace and the partition
    connection.py       what the stores of one `open` share: the opened backend and its thread
    dropped.py          ends them when nothing refers to the connection any more
    resolver.py         resolves the name of a namespace to its Raft groups
    partitioned.py      passes each call to the group of its partition
    breaker_backend.py  refuses the calls to a group during an outage, with circuit_breaker.py
    cluster/            a group of a cluster
    embedded/           a group of an embedded store that this process owns
    shared_directory/   a group of an embedded store that another process owns
    pending.py          unanswered calls and their deadlines
    assembly.py         joins the parts of large changes

All kinds of stores use the same messages and the same state machine. The code above this package
does not know which kind it uses.
"""
