"""A simulator that runs complete clusters in one process. A seed determines everything.

    make sim                                    new seeds for two minutes
    python -m tools.sim --seeds 0:1000          these seeds, in two processes
    python -m tools.sim --seeds 4711 --trace    one seed, with a log of all events
    python -m tools.sim --namespaces            only seeds with namespaces

Each node is the real `Node` with all its replicas. Programs use the real client library, whose
sessions reach the real KV service of the nodes. These parts are simulated: time, the event loop,
disks, the network and the transport, clocks, watchers, operators, and clients that call the router
directly. A run chooses every next event with random numbers from its seed. The same seed therefore
gives the same run, byte for byte, and is sufficient as a bug report. FoundationDB and TigerBeetle
have shown that such simulators find errors that nobody writes a test for.

Files:

    world/          simulated time, machines, event loops, disks and the network
    actors/         clients, watchers, programs that use the library, and operators
    checks/         the rules of Raft, of log time and of reads, and the oracle for all answers
    namespaces/     operators, rules and mutants for runs with namespaces
    plan.py         the decisions of a seed           faults.py     faults and their repair
    simulation.py   one run with its two phases       healing.py    the second phase
    workload.py     the clients and the checkers of one group; groups.py has all groups
    campaign.py     many runs                         shrink.py     simplifies a failing run
    mutants.py      removes guards from the code, to prove that the simulator finds the errors
    guards/         the functions of the node and the client without their guards
    known_seeds.py  a seed that finds each mutant
    long_transfers.py  runs without faults, in which each snapshot takes a quarter of an hour
    full_disks.py      runs in which other files fill the disks of nodes
    without_checkpoints.py  runs in which each snapshot consists of rows

A run has two phases. The first one tests safety, for a given number of events:

- Machines crash and lose some of the data that was not synced. They are paused, or lose their
  disks.
- The network loses, delays, repeats and reorders messages. Partitions begin and end, in one
  direction or in both.
- Disks are slow, stall repeatedly, hang or fail. Messages arrive and machines crash during a sync.
  Votes arrive after their candidate has begun another pre-vote.
- Clocks run too fast or too slow. Wall clocks differ by minutes from the
  beginning, and are changed.
- Leadership is transferred, and members are changed. Nodes are updated and rolled back.
- Logs are truncated so early that followers often need snapshots. The history is deleted after
  seconds.

The checkers run after every event. In the second phase, which tests liveness, the faults of a
majority of the nodes end. The other nodes remain down or disconnected, or their disks hang. The
majority must elect a leader, commit a write and have the same records within
`healing.LIVELY_TICKS`. Then every watcher must receive all changes.

One seed in `plan.WITH_NAMESPACES` has namespaces. Operators then create, change and drop them,
pause the moves, and add and remove nodes. Faults last long enough for replicas to be rebuilt. Each
group has its own clients and checkers. After the faults, all moves must end, each group must have
its replicas on running nodes, and no disk may have data of other groups. Only a group that has lost
its majority for ever is excused. Some namespaces evict, and must end within their quota.

Guarantees of the data model, and how they are checked:

    once        Clients retry most writes with their numbers if they are refused, unanswered or have
                an unknown outcome, and also some that were answered. Every answer must be the first
                result of the model. After each entry, every node must have the revision of the
                model, so a write that is applied twice is noticed.
    log time    The log time of an entry may differ from the last one of the same leader only by the
                slew. It may differ from the true time since the first entry by the slew, and for
                each new leader by the maximum delay of a message about the time. Each start adds 2
                ms, because clocks are stored in milliseconds. This is checked only while the steady
                clocks are right, and if no node starts with a changed wall clock. Half of the runs
                therefore have no faults of steady clocks, and half of these have no faults of wall
                clocks.
    expiry      A read returns the records that the model has at the same revision and log time. No
                record may be absent before its expiry time. No record may be returned that had
                expired by the clock of the leader when the read arrived.
    watches     A watcher receives every change of its keys once, in order and complete, although it
                changes its node. The only other result is COMPACTED, if the history was deleted.
    versions    A node that does not support the feature level is no voter, and does not apply it.
    locks       In some runs, programs use the real locks, elections or job queues of
                kvorum.patterns. They are paused and killed. No write with a lock may succeed after
                a later holder has written, and no job may take effect twice.
    near cache  In other runs, programs read through the real NearCache. No result is older than
                max_staleness, than a write through the cache, or than an earlier result.
    order       In further runs, the writes of programs overlap, time out and are cancelled. Streams
                break, and leaders send the programs to followers. Each write is applied at most
                once, in the promised order, and never if its error denies it.

If a run fails, the simulator simplifies its plan as long as the same rule is violated, and prints a
command that repeats the run. Add --trace to see all events.

The simulator does not include clients that are forgotten because there are too many
(tests/node/machine), gRPC connections (tests/node/peers), RocksDB and incomplete batches
(tests/node/storage), the blocking sessions and the watches of the client (tests/client), relays,
access control, restores and recoveries, or real processes (tests/e2e). No disk reports a sync that
did not happen, because no node could survive this.
"""
