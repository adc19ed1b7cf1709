"""What the leader knows about followers that need a snapshot, until they have caught up.

    PREPARING ──▶ SENDING ──▶ READING ──▶ REPLAYING ──▶ the follower has caught up
        ▲            │           │            │
        └─────── WAITING ◀───────┴────────────┘  the snapshot has failed, or the log was given up

snapshots/transfer.py reports the first phases, and `CatchUps.observe` follows the replay. The same
facts decide whether a follower is stalled (stalled_followers.py), how long the leader keeps its log
(log_limits.py), and what an operator sees.

Times are on the event loop's clock.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Final

from kvorum_node.raft.core import Raft
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.progress import ProgressState
from kvorum_node.raft.types import Index, NodeId, Term
from kvorum_node.storage.raft_log import RaftLogStore

PATIENCE_SECONDS: Final = 90.0
"""How long a follower may pause before its transfer is given up. This is longer than the time after
which it is reported as stalled, because hours of work may be lost."""

_PROBATION_SECONDS: Final = 10.0
"""After a failure, the next snapshot counts as progress only after this time. The network accepts
the first chunks even if the follower hangs, or is about to refuse them."""


class Phase(Enum):
    PREPARING = "preparing"
    """The leader takes a checkpoint."""
    SENDING = "sending"
    READING = "reading"
    """The follower has all files, and reads them once to find damage."""
    REPLAYING = "replaying"
    """The follower has installed the snapshot, and receives the log that follows it."""
    WAITING = "waiting"
    """The last attempt has failed, and the next one has not begun."""


class Cause(Enum):
    CANNOT_STORE = "cannot_store"
    """The disk of the follower has no room for the snapshot, or has failed."""
    LOG_GIVEN_UP = "log_given_up"
    """The leader could not keep the log that follows the snapshot."""
    FAILED = "failed"
    """The snapshot has failed for another reason."""
    STALLED = "stalled"


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a follower cannot catch up. The texts have no final period."""

    cause: Cause
    reason: str
    """A clause with the figures. It may contain text from the follower."""
    remedy: str
    """What an operator can do."""


@dataclass(slots=True, eq=False)
class CatchUp:
    """One follower, from its first snapshot until it has caught up."""

    began_at: float
    """When the phase has begun."""
    advanced_at: float
    """When the follower has last made progress."""
    phase: Phase = Phase.PREPARING
    done_bytes: int = 0
    total_bytes: int = 0
    """The work of the phase; 0 if it is unknown. It grows with the log during REPLAYING."""
    needed_after: Index | None = None
    """The follower needs the log after this index. None while it has no use for the log."""
    failures: int = 0
    """The snapshots that have failed or were in vain."""
    obstacle: Obstacle | None = None
    """The last failure. It remains during further attempts, until one of them gets further."""
    is_reading_until: float = 0.0
    """Versions up to 0.10.0 do not report their reading. It counts as progress until this time."""
    has_warned: bool = False
    """Whether the leader has logged that it gave up the log."""

    def begin(self, phase: Phase, total_bytes: int, now: float) -> None:
        self.phase, self.began_at = phase, now
        self.done_bytes, self.total_bytes, self.is_reading_until = 0, total_bytes, 0.0
        if phase is Phase.REPLAYING:
            self.advanced_at = now

    def advance(self, done_bytes: int, now: float) -> None:
        self.done_bytes = done_bytes
        is_new = self.phase is Phase.SENDING and now - self.began_at < _PROBATION_SECONDS
        if not (self.failures and is_new):
            self.advanced_at = now
            if self.obstacle is not None and self.obstacle.cause is not Cause.LOG_GIVEN_UP:
                self.obstacle = None

    def fail(self, obstacle: Obstacle, now: float) -> None:
        self.begin(Phase.WAITING, 0, now)
        self.needed_after, self.obstacle = None, obstacle
        self.failures += 1

    def idle_seconds(self, now: float) -> float:
        """For how long nothing has advanced."""
        return max(0.0, now - max(self.advanced_at, self.is_reading_until))

    def bytes_per_second(self, now: float) -> float:
        """The average rate of the phase."""
        return self.done_bytes / (now - self.began_at) if now > self.began_at else 0.0

    def remaining_seconds(self, now: float) -> float | None:
        """How long the phase will last at its average rate. None if that is unknown."""
        rate = self.bytes_per_second(now)
        if not (rate and self.total_bytes):
            return None
        return max(0, self.total_bytes - self.done_bytes) / rate


class CatchUps:
    """The followers of one group that are catching up. Empty on a node that is not the leader."""

    def __init__(self, raft: Raft, log: RaftLogStore) -> None:
        self.followers: dict[NodeId, CatchUp] = {}
        self._raft = raft
        self._log = log
        self._term = Term(0)

    def begin(self, node: NodeId, now: float) -> CatchUp:
        """The leader begins a snapshot for the follower."""
        if self._term != self._raft.term:
            self._term, self.followers = self._raft.term, {}
        catch_up = self.followers.setdefault(node, CatchUp(now, now))
        catch_up.begin(Phase.PREPARING, 0, now)
        catch_up.needed_after = None
        return catch_up

    def observe(self, now: float) -> None:
        """Follow the replays, and forget the followers that have caught up or were removed."""
        role, log = self._raft.role, self._log
        if not isinstance(role, Leader) or self._term != self._raft.term:
            self.followers = {}
            return
        recent = self._raft.log.last_index if role.log_end is None else role.log_end
        for node, catch_up in tuple(self.followers.items()):
            progress, after = role.progress.get(node), catch_up.needed_after
            if progress is None or (
                progress.state is ProgressState.REPLICATE and progress.match >= recent
            ):
                del self.followers[node]
            elif catch_up.phase is Phase.REPLAYING and after is not None:
                if progress.match > after:
                    stored_bytes = log.bytes_after(after) - log.bytes_after(progress.match)
                    catch_up.advance(catch_up.done_bytes + stored_bytes, now)
                    after = catch_up.needed_after = progress.match
                catch_up.total_bytes = catch_up.done_bytes + log.bytes_after(after)
