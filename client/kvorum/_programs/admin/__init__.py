"""The calls of administrators.

    cluster.py       the status, the members and the snapshots of a cluster
    access.py        users, roles and tokens
    verification.py  the result of comparing the data of the members

These calls go to the nodes directly, and not through a store.
"""
