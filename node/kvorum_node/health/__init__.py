"""Keeps a node with a slow, hanging or damaged disk from harming the cluster.

    monitor.py      measures the disk once a second, and reports the result to peers and operators
    probe.py        measures one sync, without blaming the disk for a busy process
    sync_times.py   decides whether the disk is slow
    handover.py     gives the groups that a sick node leads to healthier voters

Each node judges only its own disk. A sick node remains a voter, because its groups may need it for
their majority. No guarantee depends on this package: it only causes transfers of leadership.
"""
