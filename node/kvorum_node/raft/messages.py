"""The messages between the members of a group.

Rules:

- Messages are immutable. The core emits them and never waits for a reply.
- Every message may be lost, duplicated, delayed or reordered.
- Every message has the sender's term, with one exception: a pre-vote request and a granted pre-vote
  have the term in which the candidate *would* start its election.
"""

from dataclasses import field
from typing import Final

from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import Entry, Index, NodeId, Position, Term, immutable

NOTHING: Final = Index(0)


@immutable
class Message:
    sender: NodeId
    recipient: NodeId
    term: Term


@immutable
class RequestVote(Message):
    """A candidate asks for a vote (Raft, section 5.2).

    With `pre`, it only asks whether it would get the vote (dissertation, section 9.6). With
    `transfer`, the leader has asked the candidate to start the election.
    """

    last: Position
    pre: bool = False
    transfer: bool = False


@immutable
class RequestVoteReply(Message):
    granted: bool
    pre: bool = False


@immutable
class AppendEntries(Message):
    """Entries that follow `previous`, and the leader's commit index (section 5.3)."""

    previous: Position
    entries: tuple[Entry, ...]
    commit: Index


@immutable
class AppendEntriesReply(Message):
    """The reply to AppendEntries and InstallSnapshot.

    Accepted: the logs match up to `index`.
    Rejected: the logs do not match at `index`. `hint` is the last position of the follower's log
    that may match the leader's log.
    """

    index: Index
    hint: Position | None = None

    may_wait: bool = field(default=False, compare=False, repr=False)
    """Tells the host of the sender that it may hold this reply back until its next message."""


@immutable
class InstallSnapshot(Message):
    """The node has received the state after the entry `last`, but has not installed it yet.

    The host of the recipient creates this message when it has received a whole snapshot (section
    7). The host decides how a snapshot is transferred. The follower replies as it does to entries
    up to `last`.
    """

    last: Position
    configuration: Configuration
    """The configuration at `last`."""


@immutable
class Heartbeat(Message):
    """The leader is alive. `read_round` is the number of its newest read round."""

    commit: Index
    """At most the last index that the recipient is known to have."""

    read_round: int = 0
    committed: Index = NOTHING
    """The leader's commit index, even if the recipient does not have the entries yet."""

    echo: int = 0
    """The newest `clock` that the leader has received from the recipient, or 0."""

    is_quiet: bool = False
    """The reply is not urgent: the leader only needs it within one heartbeat interval."""


@immutable
class HeartbeatReply(Message):
    read_round: int = 0
    clock: int = 0
    """The time of the sender's clock. Only the sender uses it: see `freshness.py`."""

    accepts_batches: bool = False
    """The sender has no readers, so its entries may wait for the next tick: see `batching.py`."""

    has_watches: bool = False
    """The sender wants to learn of each commit at once."""

    applied: Index | None = None
    """The last entry that the sender has applied. None if its host has not reported one."""

    may_wait: bool = field(default=False, compare=False, repr=False)
    """Tells the host of the sender that it may hold this reply back, and send it together with the
    next heartbeats of the quiet groups that it leads."""


@immutable
class ReadIndexRequest(Message):
    """A follower asks the leader which state its waiting reads need: see `follower_reads.py`."""

    number: int


@immutable
class ReadIndexReply(Message):
    number: int
    index: Index
    """The leader's commit index after it has received the request."""

    log_time_ms: int
    """The leader's log time after it has received the request. Only the hosts interpret it."""


@immutable
class TimeoutNow(Message):
    """The leader asks the recipient to start an election at once (dissertation, section 3.10)."""
