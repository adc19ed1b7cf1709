"""The data types of the Raft core.

All types are immutable. Numbers with different meanings have different types. A position in the log
is written `index@term`.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto
from typing import Final, NewType, dataclass_transform

NodeId = NewType("NodeId", int)
GroupId = NewType("GroupId", int)
Term = NewType("Term", int)
Index = NewType("Index", int)

DEFAULT_GROUP: Final = GroupId(1)
"""The group of the namespace `default`. Its members are the nodes of the cluster."""

_NODE_BITS: Final = 32
_NODE_MASK: Final = (1 << _NODE_BITS) - 1


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(field,))
def immutable[T](cls: type[T]) -> type[T]:
    """A dataclass that only the type checker freezes. `frozen` makes its creation much slower."""
    return dataclass(slots=True, kw_only=True, unsafe_hash=True)(cls)


class Demand(Enum):
    """What the clients of a follower need from its state. Only the host knows this."""

    NONE = auto()
    """The follower has no readers, so its state may lag by a few ticks (batching.py)."""
    READS = auto()
    """The follower applies an entry as soon as it knows that the entry is committed."""
    WATCHES = auto()
    """Some readers wait for changes, so the leader also reports each commit at once."""


class EntryKind(IntEnum):
    """The kind of an entry's data. The numbers are stored and sent to peers (raft.proto)."""

    NOOP = 0
    COMMANDS = 1
    CONFIGURATION = 2


@dataclass(frozen=True, slots=True)
class Entry:
    """One entry of the replicated log."""

    index: Index
    term: Term
    kind: EntryKind = EntryKind.NOOP
    data: bytes = b""

    def __str__(self) -> str:
        return f"{self.index}@{self.term}"


@dataclass(frozen=True, slots=True)
class Position:
    """The position of an entry, or of the end of a log."""

    index: Index
    term: Term

    def __str__(self) -> str:
        return f"{self.index}@{self.term}"


@dataclass(frozen=True, slots=True)
class HardState:
    """The state that must survive a restart (Raft, figure 2).

    It is written atomically and fsynced before any message that depends on it is sent. `commit`
    only speeds up the start. Losing it loses no data.
    """

    term: Term = Term(0)
    vote: NodeId | None = None
    commit: Index = Index(0)


def member_id(node: NodeId, generation: int) -> NodeId:
    """The ID of a node in one group. A node that returns to the group has a higher generation."""
    return NodeId(generation << _NODE_BITS | node)


def node_of(member: NodeId) -> NodeId:
    """The node that has a member ID. In DEFAULT_GROUP, both are the same."""
    return NodeId(member & _NODE_MASK)


def node_name(node: NodeId) -> str:
    """The name of a node or a member in all texts: `n1` for 1."""
    return f"n{node_of(node)}"


def node_names(nodes: Iterable[NodeId]) -> str:
    return ", ".join(map(node_name, sorted(nodes)))


class LogDiverged(Exception):
    """The log of this member contradicts the leader's log.

    This cannot happen as long as no member loses fsynced data.
    """


class ProposalRefused(Exception):
    """The core has refused a proposal or a read. It is not in the log and never will be."""


class NotLeading(ProposalRefused):
    """This member is not the leader, or is transferring its leadership."""


class TooManyUncommitted(ProposalRefused):
    """The followers lag too far behind. More entries would only fill the memory."""


class ChangeRefused(ProposalRefused):
    """The membership change is invalid, or not possible now. The text gives the reason.

    If `endangers_quorum` is true, the caller can force the change.
    """

    def __init__(self, why: str, *, endangers_quorum: bool = False) -> None:
        super().__init__(why)
        self.endangers_quorum = endangers_quorum


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of one member. Durations are in ticks, whose length the host chooses."""

    election_ticks: int = 20
    """A member may start an election if it has not heard from a leader for this long."""

    heartbeat_ticks: int = 2

    quiet_heartbeat_ticks: int = 0
    """The heartbeat interval of a *quiet* group, which is one whose followers have no readers.

    It saves messages on a node with many groups (multi-Raft). If it is set, all heartbeats are due
    at multiples of their interval on the host's clock, so that the heartbeats of all groups can be
    sent together.
    """

    max_append_bytes: int = 1 << 20
    """The maximum size of the entries in one message. A larger entry is sent alone."""

    max_batch_bytes: int = 64 << 10
    """The maximum size of the entries that wait for the next tick (batching.py). Larger batches
    would save little, and their processing would delay other work."""

    max_inflight_messages: int = 64
    max_inflight_bytes: int = 64 << 20
    """The maximum number and size of unacknowledged messages to one follower."""

    max_send_bytes: int = 4 << 20
    """One Ready takes no further entries for a follower after this size. Old entries come from the
    disk, and reading a whole window at once would delay the heartbeats."""

    max_uncommitted_bytes: int = 128 << 20
    max_apply_bytes: int = 4 << 20
    max_apply_entries: int = 1_000
    """The maximum size and number of the committed entries in one Ready. They prevent a long
    backlog from delaying other work."""

    @property
    def lease_ticks(self) -> int:
        """The duration of a lease. read_index.py explains the formula."""
        return (self.election_ticks - 1) * 9 // 10

    @property
    def follower_read_ticks(self) -> int:
        """How long a read may wait on a follower. After that, the leader should answer it."""
        return max(self.election_ticks // 4, 2 * self.heartbeat_ticks)

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks * 3 <= self.election_ticks:
            raise ValueError(
                f"election_ticks ({self.election_ticks}) must be at least 3 heartbeat_ticks"
                f" ({self.heartbeat_ticks}): one lost heartbeat must not cost an election"
            )
