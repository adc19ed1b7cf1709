"""How a data directory gets its identity, and how a lost cluster is restored.

joining.py        first start: one of the first members, or a member of a running cluster
auto_join.py      first start without a name: the node has itself added to the cluster
founding.py       first start of all nodes: one of them creates the cluster
resolving.py      the nodes behind a host name
new_cluster.py    offline: a new cluster, empty or from a snapshot file
clock_reset.py    offline: moves a restored state from a wrong log time to the real time
recover.py        offline: a new cluster from one node, after the majority was lost
survivors.py      offline: the replicas of namespaces that the remaining nodes have
addresses.py      offline: new addresses for the members
"""
