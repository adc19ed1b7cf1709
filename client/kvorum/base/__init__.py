"""The code that client and node share, together with errors.py, limits.py and security/.

    status.py          converts exceptions to and from the status of an RPC
    framing.py         joins serialized calls or replies to a message
    snapshot_file.py   the format of a snapshot file
    namespaces.py      the names of namespaces and groups, and the partition of a key
    partitions.py      the partition of a call
    merged_list.py     a page of a list over all partitions
    backoff.py         the delays between the attempts of a call
    network/           connections to nodes

    system.py          the differences between Linux, macOS and Windows
    atomic_file.py     writes files that are either complete or absent
    os_threads.py      threads that also work under gevent
    greenlets.py       how a caller waits: as a thread or as a greenlet
    forks.py           keeps gRPC usable in a forked process
    fork_handlers.py   keeps gRPC from aborting the programs that a process starts
    signals.py         recognizes the exceptions of signal handlers

    units.py           durations and sizes as text
    version.py         the version of kvorum

Rules of this package:

- It imports nothing else from the client. Only network/ imports security/.
- A module belongs here only if both the node and the client need it.
"""
