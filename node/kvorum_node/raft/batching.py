"""Lets followers without readers do their work once per tick, instead of once per entry.

A message, an fsync and a change of the state cost nearly as much for one small entry as for a
hundred. Two kinds of work delay no client, and are therefore collected:

- A leader sends entries at once only to the followers that it needs for a majority (`Race`).
- A follower raises its commit index, and so applies entries, only once per tick (`HeldCommit`).

Rules:

- Both only delay something that the network could delay as well, so safety does not depend on them.
- The delay ends at the next tick, or after `Settings.max_batch_bytes` of entries. The first entry
  after a quiet tick is not delayed.
- Nothing is delayed for a member that has readers (`Raft.demand`). Configurations and
  leadership transfers are not delayed either.
"""

from dataclasses import dataclass, field

from kvorum_node.raft.types import Index, NodeId


@dataclass(slots=True)
class Race:
    """Finds the fastest followers. A leader starts a new race at each tick.

    All followers get all entries until a majority has acknowledged one that is newer than the race.
    For the rest of the race, only these winners get new entries. A winner that fails therefore
    delays writes by at most one tick.
    """

    after: Index
    """The last index of the log when the race began."""

    size_bytes: int = 0
    """The size of the entries that were appended since then."""

    winners: set[NodeId] = field(default_factory=set)
    is_decided: bool = False
    """Whether the winners form a quorum together with the leader."""


@dataclass(slots=True)
class HeldCommit:
    """The commit index that a follower has received, and will use at its next tick."""

    index: Index = Index(0)  # noqa: RUF009 - an int

    is_holding: bool = False
    """Whether the commit index has already risen in this tick."""

    size_bytes: int = 0
    """The size of the entries that were received since the commit index last rose."""
