"""A cluster of node processes on this machine, for `kvorum cluster`, tests and the demo.

    cluster.py           `LocalCluster`: starts, changes and stops the nodes
    rolling_restart.py   restarts all nodes while the cluster stays available
    replicas.py          finds the replicas of the namespaces, and those that are behind
    partition.py         network partitions between the nodes
    local_node.py        the files, ports and status of a node
    local_tls.py         the certificates of the cluster
    processes.py         starts and finds processes, and detects reused process IDs
    _port_reservation.py keeps concurrent tests from choosing the same port
    cluster_file.py      cluster.json, through which later commands find the nodes

Rules of this package: it is a library. It neither prints nor parses arguments, and imports nothing
from the command line. It reports progress through callbacks, and failures as `LocalClusterError`.
This file imports nothing, so that client commands can read cluster.json without psutil and grpc.
"""
