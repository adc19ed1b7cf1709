"""Interprets the status of nodes, for the command line and the console.

    busiest.py       the busiest keys and clients in the answers of `ClusterAdmin.sample_calls`
    node_status.py   roles, lag, alarms and warnings in the answers of `ClusterAdmin.status`
    placement.py     the health of namespaces, and the replicas and leaders of each node
    readings.py      rates and latencies between two results of `ClusterAdmin.survey`
    transfers.py     the replicas that are catching up, and their obstacles

Importing these modules does not import gRPC.
"""
