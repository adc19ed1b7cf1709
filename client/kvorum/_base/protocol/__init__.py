"""The formats, and the rules for calls, on which client and node must agree.

    status.py          converts exceptions to and from the status of an RPC
    snapshot_file.py   the format of a snapshot file
    namespaces.py      the names of namespaces and groups, and the partition of a key
    partitions.py      the partition of a call
    record_keys.py     recognizes the keys of the records of collections
    merged_list.py     a page of a list over all partitions
    change_table.py    tells the guests of a directory which keys have changed
    operations.py      the kinds of operations
    declined.py        the result of a fast path that leaves a call to the ordinary one
    backoff.py         the delays between the attempts of a call
    exposure.py        tells whether other machines can use a node

A module belongs here only if both the node and the client need it.
"""
