"""The namespaces of a cluster, and their replicas. architecture/namespaces.md has the design.

The *namespace map* lists the namespaces and the nodes of their replicas. The protocol and the
stored data call it `Catalogue`.

view.py        one version of the namespace map, with lookups
store.py       the newest version on this node, and how the leader replaces it
changes.py     creates, changes and drops namespaces in a namespace map
nodes.py       the hosts, zones and states of the nodes
room.py        decides whether a replica fits on a node
placement.py   chooses the nodes for replicas
leaders.py     chooses the leaders
balancer.py    writes the steps of moves into the namespace map
mover.py       carries them out in the groups that this node leads
removal.py     removes a node after its replicas have moved
restores.py    creates a namespace from a backup
recovery.py    lets a group without a majority continue from one replica
calls.py       answers the calls of clients about namespaces
reports.py     what the nodes tell each other about the groups that they lead
hosting.py     opens and deletes the replicas of this node
gate.py        resolves names, and hides namespaces from users without a permission
announcer.py   tells the sessions of each group which node leads it
router.py      passes each call to its group, or names the node that has the group
"""
