"""The state of one watch.

Its position in the sequence of revisions:

    sent ──> `pending`: matching revisions to send ──> `scanned`: all checked up to here ──> newest

    LIVE       the hub adds matching revisions as they are applied
    BEHIND     the revisions after `scanned` are being read from history
    FULL       like BEHIND, but no more revisions can be added before some have been sent
    EARLY      the watch starts at a revision that this node has not reached
    ENDED      the hub has removed the watch
"""

import math
from enum import Enum, auto
from typing import TYPE_CHECKING

from google.rpc.status_pb2 import Status

from kvorum import limits
from kvorum_node.storage.layout import EventKind
from kvorum_node.watches.selection import kinds_of, selection_of
from kvorumpb.v1.watch_pb2 import BeginWatch

if TYPE_CHECKING:
    from kvorum_node.watches.stream import WatchStream


class State(Enum):
    LIVE = auto()
    BEHIND = auto()
    FULL = auto()
    EARLY = auto()
    ENDED = auto()


class WatchBudget:
    """The total number of pending revisions of all watches."""

    __slots__ = ("noted",)

    def __init__(self) -> None:
        self.noted = 0


class Watch:
    __slots__ = (
        "budget",
        "ended",
        "id",
        "interval_ms",
        "is_paused",
        "keys_only",
        "kinds",
        "offset",
        "ordinal",
        "owner",
        "pending",
        "previous",
        "reported",
        "scanned",
        "selection",
        "sent_at",
        "state",
        "unread_bytes",
    )

    def __init__(
        self, begin: BeginWatch, owner: WatchStream, *, scanned: int, budget: WatchBudget
    ) -> None:
        """`scanned` is the revision after which the watch starts. `begin` has been validated."""
        self.budget = budget
        self.id = begin.watch_id
        self.owner = owner
        self.selection = selection_of(begin)
        self.kinds = kinds_of(begin)
        self.previous = begin.previous
        self.keys_only = begin.keys_only
        self.interval_ms = begin.progress_interval_ms or limits.DEFAULT_PROGRESS_INTERVAL_MS
        self.state = State.BEHIND
        self.scanned = scanned
        """All revisions up to this one have been sent or added to `pending`. While LIVE, only
        matching revisions update it."""
        self.reported = scanned
        """The revision after which the client would continue at another node."""
        self.pending: list[int] = []
        """The next revisions to send."""
        self.ordinal = 0
        """The next event to check in the first pending revision."""
        self.offset = 0
        """The number of bytes of that event's values that have been sent."""
        self.ended: Status | None = None
        """The status with which the watch ends after all pending revisions have been sent."""
        self.unread_bytes = 0
        """On a shared stream: the size of the changes since the last pause."""
        self.is_paused = False
        """True until the client resumes the watch. Revisions are still added to `pending`."""
        self.sent_at = -math.inf
        """On a shared stream: when the watch has last sent changes, on the clock of the loop."""

    @property
    def is_full(self) -> bool:
        count = len(self.pending)
        return count >= limits.MIN_WATCH_PENDING_REVISIONS and (
            count >= limits.MAX_WATCH_PENDING_REVISIONS
            or self.budget.noted >= limits.MAX_PENDING_REVISIONS
        )

    @property
    def has_room(self) -> bool:
        """Whether there is enough room to make reading history worthwhile."""
        return 2 * len(self.pending) <= limits.MIN_WATCH_PENDING_REVISIONS or (
            2 * len(self.pending) <= limits.MAX_WATCH_PENDING_REVISIONS
            and 2 * self.budget.noted <= limits.MAX_PENDING_REVISIONS
        )

    def forget(self) -> None:
        """Remove all pending revisions, because the watch has ended."""
        self.budget.noted -= len(self.pending)
        self.pending.clear()
        self.state = State.ENDED

    def wants(self, kind: EventKind, key: bytes) -> bool:
        return self.kinds[kind] and self.selection.covers(key)

    def note(self, revision: int) -> bool:
        """Add the next matching revision after `scanned`. Returns False without room for it."""
        if self.is_full:
            return False
        self.pending.append(revision)
        self.scanned = revision
        self.budget.noted += 1
        self.owner.mark_ready(self)
        return True

    def finish(self) -> None:
        """Remove the first pending revision, which has been sent completely."""
        self.reported = self.pending.pop(0)
        self.budget.noted -= 1
        self.ordinal = 0
        self.offset = 0
