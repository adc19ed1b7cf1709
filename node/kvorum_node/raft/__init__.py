"""The Raft consensus algorithm as a pure, deterministic core.

    D. Ongaro, J. Ousterhout: In Search of an Understandable Consensus Algorithm
    (extended version), 2014: "Raft", cited by section.
    D. Ongaro: Consensus: Bridging Theory and Practice, 2014: "dissertation".

The *members* of a *group* keep identical logs. The members elect a leader for a *term*. The leader
appends entries to its log and replicates them to the other members. An entry is *committed* when a
majority has it on disk. A committed entry never changes, and every member applies the committed
entries to its state machine in log order. A position in the log is written `index@term`.

This package never blocks, reads a clock, opens a socket or a file, or creates random numbers. The
host (group/driver.py) passes inputs to the core and carries out the effects that the core returns.
The same inputs always give the same effects, so tests can be scripts, and a simulation can be
replayed from its seed.

Read the modules in this order:

    types.py          data types
    messages.py       the messages between members
    effects.py        what the host must do, and what must wait for the disk
    core.py           inputs and the table of message handlers
    follower.py, candidate.py, leader.py
                      the roles
    log.py            stored and unstable entries, snapshots, the current configuration
    configuration.py  the members of a group
    membership.py     how the leader changes them
    progress.py, read_index.py, quorum.py
                      parts of the leader
    follower_reads.py how a follower gets a read index from the leader
    batching.py       which work of followers waits for the next tick
    freshness.py      how old the state of a follower can be
    sole_voter.py     how an old copy of the only voter learns that it is outdated

The core extends figure 2 of the paper:

- Pre-vote and check-quorum: a member that returns after a network partition does not depose the
  leader, and a leader that does not hear from a majority steps down. A follower ignores vote
  requests while it hears from its leader. Members reply to leaders and pre-candidates of older
  terms, because these could otherwise block each other.
- Conflict hints: the reply that rejects an append contains the last position at which the logs may
  match. Both sides skip whole terms.
- Parallel fsync: the leader sends entries while it writes them to its own disk. It commits them
  only after its own fsync (dissertation, section 10.2.1). Heartbeats, reads and the commit of
  earlier entries continue during an fsync.
- Linearizable reads without log entries, by read rounds or by a lease (dissertation, section 6.4).
  Many reads share one round. Followers can answer them too.
- The leader sends no separate message when an entry is committed. The next append or heartbeat
  contains the commit index.
- Followers that are not needed for a majority receive entries once per tick, and followers without
  readers apply them once per tick.
- A candidate retries an undecided election after a shorter timeout than a follower needs to start
  one.
- Membership changes by joint consensus. An entry contains the whole configuration, which is
  effective as soon as the entry is appended (dissertation, sections 4.1 and 4.3). The leader
  promotes learners that have caught up. Node ids are never reused, so that a removed member can be
  distinguished from a member that is not known yet.
- Snapshots for followers that need entries which log compaction has deleted. The core asks the host
  to send a snapshot, continues its work, and is told the result. The host decides how to transfer
  the snapshot.

Priorities among candidates are not implemented.
"""
