"""The leader's knowledge of one follower's log, and the messages in flight to it.

    PROBE      the matching index is a guess: one message at a time until one is accepted
    REPLICATE  the matching index is known: messages are pipelined within a window
    SNAPSHOT   the follower needs deleted log entries: nothing is sent until the host has reported
               the result of the snapshot transfer

A rejection or an unreachable peer changes the state to PROBE. In PROBE, only a rejection lowers
`next`. Missing acknowledgements do not prove that entries are missing, and a lower `next` could
cause an unnecessary snapshot if the leader has deleted older entries in the meantime.

A probe is repeated after each reply to a heartbeat, but without entries. The first one may still be
on its way, and copies of a large entry would fill a slow link. For the same reason, a reply to a
heartbeat frees no room in the window. It causes a message without entries, which the follower
rejects if entries were lost, and accepts if only acknowledgements were lost.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from kvorum_node.raft.types import Index


class ProgressState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Inflight:
    """The window of unacknowledged messages: the last index and the size of each, oldest first."""

    max_messages: int
    max_bytes: int
    _messages: deque[tuple[Index, int]] = field(default_factory=deque)
    _bytes: int = 0

    @property
    def full(self) -> bool:
        return len(self._messages) >= self.max_messages or self._bytes >= self.max_bytes

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, last: Index, size_bytes: int) -> None:
        self._messages.append((last, size_bytes))
        self._bytes += size_bytes

    def acknowledge(self, index: Index) -> None:
        """Remove the messages whose last index is at most `index`."""
        while self._messages and self._messages[0][0] <= index:
            self._bytes -= self._messages.popleft()[1]

    def clear(self) -> None:
        self._messages.clear()
        self._bytes = 0


@dataclass(slots=True)
class Progress:
    match: Index
    """The last index that is known to be on the follower's disk."""

    next: Index
    """The index of the next entry to send."""

    inflight: Inflight

    state: ProgressState = ProgressState.PROBE

    has_replied: bool = False
    """Whether the follower has ever replied to this leader."""

    active: bool = False
    """Whether the follower has replied since the last quorum check. A new leader assumes that it
    has."""

    active_before: bool = False
    """Whether the follower replied between the last two quorum checks."""

    probing: bool = False
    """In PROBE: a message is in flight. No other message is sent until the follower replies."""

    has_probed: bool = False
    """In PROBE: a message was sent for the current value of `next`."""

    due: bool = False
    """Send a message even without new entries: one may be lost, or the commit index is new."""

    resume_at: int = 0
    """The first tick at which a heartbeat reply calls `resume`."""

    read_round: int = 0
    """The newest read round that the follower has answered."""

    clock: int = 0
    """The time of the follower's clock in its last reply. It can go back: see freshness.py."""

    accepts_batches: bool = False
    """Whether the follower had no readers when it last replied to a heartbeat."""

    has_watches: bool = False
    """Whether it had watches then."""

    applied: Index | None = None
    """The last entry that it had applied then. None if it has not reported one."""

    heartbeat_replies: int = 0
    """How many heartbeats the follower has answered."""

    @property
    def recently_active(self) -> bool:
        """Whether the follower has replied recently, or the leader is too new to know.

        True if the last reply is at most one election timeout old, and false after two.
        """
        return self.active or self.active_before

    @property
    def is_alive(self) -> bool:
        """Like `recently_active`, but false if the follower has never replied to this leader."""
        return self.has_replied and self.recently_active

    @property
    def paused(self) -> bool:
        match self.state:
            case ProgressState.PROBE:
                return self.probing
            case ProgressState.REPLICATE:
                return self.inflight.full and not self.due
            case ProgressState.SNAPSHOT:
                return True

    @property
    def has_room(self) -> bool:
        """Whether the next message may contain entries."""
        return not (self.has_probed or self.inflight.full)

    def sent(self, last: Index, count: int, size_bytes: int) -> None:
        """Record a sent message that contains `count` entries up to `last`."""
        self.due = False
        if self.state is ProgressState.PROBE:
            self.probing = self.has_probed = True
        elif count:
            self.next = Index(last + 1)
            self.inflight.add(last, size_bytes)

    def accepted(self, index: Index, first_index: Index) -> bool:
        """Record that the logs match up to `index`. Returns whether `match` has increased.

        This ends SNAPSHOT if the leader's log, which starts at `first_index`, has the next entry.
        """
        self.inflight.acknowledge(index)
        news = index > self.match
        self.match = max(self.match, index)
        self.next = max(self.next, Index(index + 1))
        if self.state is ProgressState.PROBE or (
            self.state is ProgressState.SNAPSHOT and index + 1 >= first_index
        ):
            self._enter(ProgressState.REPLICATE)
        return news

    def rejected(self, index: Index, retry_after: Index) -> bool:
        """Record that the logs do not match at `index`, but may match at `retry_after`.

        Returns False for an outdated rejection, which changes nothing. A reordered or duplicated
        message must not lower an index that has been matched since.
        """
        outdated = index <= self.match or (
            self.state is ProgressState.PROBE and self.next - 1 != index
        )
        if outdated or self.state is ProgressState.SNAPSHOT:
            return False
        self._enter(ProgressState.PROBE)
        self.next = Index(max(self.match + 1, min(index, retry_after + 1)))
        return True

    def unreachable(self) -> None:
        """Messages were probably lost, so the leader probes. A probe is only repeated after a
        reply.
        """
        if self.state is ProgressState.REPLICATE:
            self._enter(ProgressState.PROBE)
            self.resume_at = 0

    def needs_snapshot(self) -> None:
        self._enter(ProgressState.SNAPSHOT)

    def snapshot_installed(self, index: Index) -> None:
        """The host has sent a snapshot up to `index`, so the leader probes from there.

        The follower's own acknowledgement may have been lost, so `match` is not raised.
        """
        if self.state is ProgressState.SNAPSHOT:
            self._enter(ProgressState.PROBE)
            self.next = Index(max(self.match, index) + 1)
            self.due = True

    def snapshot_failed(self, last_index: Index) -> None:
        """The snapshot transfer has failed. Probe again after the next heartbeat reply.

        The probe starts at the end of the log, because the follower may have received the entries
        in another way.
        """
        if self.state is ProgressState.SNAPSHOT:
            self._enter(ProgressState.PROBE)
            self.next = Index(last_index + 1)
            self.probing = True

    def resume(self, last_index: Index) -> None:
        """Handle a heartbeat reply. If replication to the follower has stalled, send again."""
        self.probing = False
        # Only an accepted message ends PROBE. Otherwise, a member of an idle group would never
        # count as caught up after a lost connection.
        self.due = self.match < last_index or self.state is ProgressState.PROBE

    def record_reply(self) -> None:
        """The follower has sent any reply."""
        self.has_replied = self.active = True

    def start_check(self) -> None:
        """A quorum check is finished, and the next interval starts."""
        self.active_before, self.active = self.active, False

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.probing = self.has_probed = False
        self.inflight.clear()
        if state is not ProgressState.PROBE:
            self.next = Index(self.match + 1)
