"""The node: a process that stores a copy of the data, and agrees with its peers on every write.

A client's write passes through the packages in this order:

    services/ -> requests/ -> group/ -> raft/ -> storage/ and peers/ -> machine/ -> watches/
    receive      validate     queue     order    store and replicate    apply       notify

The layers, from the top. Each one imports only from those below it:

    commands/          the commands that run a node or work on its data directory
    process/           starts and stops a node process
    bootstrap/         gives a new data directory its identity; recovers and restores clusters
    sharing/           lets several processes use one embedded node
    services/          the gRPC services
    embedded.py        embedded mode: a node without a network, in the process of its client
    observability/     probes, metrics and the admin port
    node.py            the parts that a process has once: storage, transport and driver
    replica.py         the parts that a node has for each group
    config.py          the settings
    peers/             connections to the other nodes
    health/            notices a slow, hanging or damaged disk, and transfers leadership
    namespaces/        the namespaces: their placement, their replicas on this node, and routing
    requests/          admission control; translates calls into commands
    group/             one Raft group: queues, membership and snapshots; the driver of all groups
    watches/           sends changes to clients
    access/            users, roles, permissions and the audit log
    validation/        checks requests against the limits
    prefetch/          lets reads from the disk overlap
    machine/           the state machine
    storage/           the engines, the stored log and the data directory
    problems.py        the faults that the status, the log and the alerts report
    listeners.py       functions and tasks that wait for an event
    background.py      tasks that run until the node stops
    budget.py          limits the memory for calls, replies and events
    pacing.py          divides long work into slices
    load.py            measures how busy the node is
    stats.py           the counters and histograms behind the metrics
    raft/              the Raft algorithm
    unknown_fields.py  finds protobuf fields that this version does not know

Rules:
- raft/ and machine/ are deterministic. They read no clock, and do no I/O of their own.
- Only group/driver.py writes and syncs the log of a running node.
- One event loop runs all of this code. Other threads do only work that would block the loop.
- This file imports nothing, because `kvorum --help` imports the package.

architecture/index.md gives the reasons, and leads to a page about each part.
"""
