"""Keeps a node with a slow, hanging or damaged disk from harming the cluster.

    monitor.py      measures the disk once a second, and reports the result to peers and operators
    probe.py        measures one sync of a small file
    sync_times.py   summarizes the durations of recent syncs
    diagnosis.py    decides whether the disk is slow or hangs, and when it has recovered
    transfers.py    transfers the leadership of a degraded node to healthier voters

A node with such a disk is *degraded*. Each node judges only its own disk. A degraded node remains a
voter, because its groups may need it for their majority. No guarantee depends on this package: it
only causes leadership transfers.
"""
