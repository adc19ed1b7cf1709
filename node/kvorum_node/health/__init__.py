"""Keeps a node with a slow, hanging or damaged disk from harming the cluster.

    monitor.py      measures the disk once a second, and reports the result to peers and operators
    probe.py        measures one sync of a small file
    sync_times.py   summarizes the durations of recent syncs
    diagnosis.py    decides whether the disk is slow or hangs, and when it has recovered
    handover.py     gives the groups that a sick node leads to healthier voters

Each node judges only its own disk. A sick node remains a voter, because its groups may need it for
their majority. No guarantee depends on this package: it only causes transfers of leadership.
"""
