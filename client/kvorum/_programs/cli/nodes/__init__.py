"""The commands of the group "Running nodes".

    member.py            `kvorum member list | add | promote | remove`
    namespace.py         `kvorum namespace create | list | show | set | drop | pause | resume`
    apply.py             `kvorum apply`
    snapshot.py          `kvorum snapshot save`
    namespace_repair.py  `kvorum namespace restore | recover`
    top.py               `kvorum top`
    verify.py            `kvorum verify`
    compact.py           `kvorum compact`
    etcd_gateway.py      `kvorum etcd`
    node_commands.py     the commands of the node package

    snapshot_download.py  receives a snapshot from a cluster
    namespace_upload.py   sends one namespace of a snapshot to a cluster
    lost_groups.py        recovers the groups that have lost their majority

Rule of this package: the commands are clients of a store. The commands that run a node or change
its data directory are in kvorum_node/commands/.
"""
