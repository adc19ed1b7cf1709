"""Linearizable reads without a log entry (dissertation, section 6.4).

The leader may answer a read from its state when two conditions hold: it was still the leader after
the read arrived, and its state has reached the commit index of that time. Reads that arrive
together share a *round*, which is a numbered heartbeat. A round is confirmed when a majority has
replied to it. A reply to a round also confirms all earlier rounds.

A round asks only the members that replied first to the last heartbeats to all members. If the round
is not confirmed by the next tick, the leader asks all members.

The leader must not start a round before it has committed an entry of its own term. Until then, its
commit index may be lower than that of the previous leader.

A confirmed round also gives the leader a *lease* (dissertation, section 6.4.1). During a lease, the
leader answers lease reads immediately, without a round. The lease depends on a promise: a member
that hears from the leader votes for no other candidate for an election timeout
(`Raft.ticks_since_leader`). E is the election timeout:

    leader's clock     sends the round ───────────────────▶ the lease ends: (E - 1) * 9/10 ticks
    follower's clock        receives it ───────────────────────▶ may vote again: E ticks

- The lease starts when the leader *sends* the round, which is before any follower receives it.
- The leader measures the lease by its host's clock (`Raft.clock`). That clock must also advance
  while the process is suspended. Otherwise the leader would use an expired lease when it resumes.
- A follower counts ticks. The first tick may come immediately, so its promise lasts at least E - 1
  ticks. The tenth allows for clocks that run at different rates.
- A candidate needs a vote from every majority of the configuration. So it needs the vote of the
  leader or of a member that has made the promise. A member keeps its promise after a restart,
  because it waits for an election timeout again (`restarted`). It also keeps the promise when its
  term rises.
- TimeoutNow releases the members from their promise, and it may arrive at any time. A leader that
  has sent it has no lease for the rest of its term, even if the transfer is cancelled.
- Appending a configuration ends the lease, because the majorities of the old and the new
  configuration may not overlap. Only a round that starts after the change gives a new lease. An
  earlier round still confirms its reads. During a membership change, a round needs both majorities.
  A candidate that only knows the old configuration lacks an entry that a majority of the old voters
  has, so it cannot win.
"""

from collections import deque
from dataclasses import dataclass

from kvorum_node.raft.types import Index, NodeId


@dataclass(frozen=True, slots=True)
class FollowerRequest:
    """A follower's request for a read index (follower_reads.py)."""

    follower: NodeId
    number: int


@dataclass(frozen=True, slots=True)
class ReadState:
    """The reads of these requests may be answered once the state has reached `index`."""

    requests: tuple[int | FollowerRequest, ...]
    """The host's own requests, and those that it answers with `Raft.answer_follower`."""
    index: Index
    log_time_ms: int | None = None
    """On a follower: the time that the host of the leader has passed to `Raft.answer_follower`."""


@dataclass(frozen=True, slots=True)
class _Round:
    number: int
    reads: ReadState
    clock: int


class ReadIndex:
    __slots__ = ("_confirmed_at", "_leases_from", "_rounds", "_waiting", "newest")

    def __init__(self) -> None:
        self.newest = 0
        self._confirmed_at: int | None = None
        """The time at which the last confirmed round that gives a lease was sent."""
        self._leases_from: int | None = 1
        """The number of the first round that can give a lease. None if no round can."""
        self._waiting: list[int | FollowerRequest] = []
        self._rounds: deque[_Round] = deque()

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting)

    @property
    def is_asking(self) -> bool:
        """Whether there is an unconfirmed round."""
        return bool(self._rounds)

    def add(self, request: int | FollowerRequest) -> None:
        self._waiting.append(request)

    def start_round(self, committed: Index, clock: int) -> None:
        """Start a round for all waiting reads. Its number is the new value of `newest`."""
        self.newest += 1
        reads = ReadState(tuple(self._waiting), committed)
        self._rounds.append(_Round(self.newest, reads, clock))
        self._waiting.clear()

    def confirmed(self, number: int) -> list[ReadState]:
        """Remove all rounds up to this number, and return their reads."""
        reads = []
        while self._rounds and self._rounds[0].number <= number:
            confirmed = self._rounds.popleft()
            reads.append(confirmed.reads)
            if self._leases_from is not None and confirmed.number >= self._leases_from:
                self._confirmed_at = confirmed.clock
        return reads

    def has_lease(self, clock: int, lease_ticks: int) -> bool:
        """Whether no other leader can have been elected at this time."""
        return self._confirmed_at is not None and clock - self._confirmed_at < lease_ticks

    def end_lease(self) -> None:
        """End the lease after a change of the configuration. Only later rounds give a new lease."""
        self._confirmed_at = None
        if self._leases_from is not None:
            self._leases_from = self.newest + 1

    def disable_leases(self) -> None:
        """End the lease for the rest of the term: members are released from their promise."""
        self._confirmed_at = self._leases_from = None
