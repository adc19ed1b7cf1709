"""The reads of one group that wait until the state of this node is new enough for them.

    queued -> requested -> confirmed -> answered

The driver's next turn *requests* the queued reads from the core. The core *confirms* that this node
is still the leader, and names a log index. The reads are answered when that entry has been applied.
The core of a follower gets the index from the leader (raft/follower_reads.py).

Rules:
- A read with the consistency "lease" skips the queue if the leader has a read lease, and its state
  is new enough already.
- The answer is the time of the read, by the clock of the leader. A read whose result depends on an
  expiry before that time (machine/overdue.py) comes back, and waits for an entry that advances log
  time. Other reads overtake it.
- The request of a follower passes through the queue of the leader like a read. The leader does not
  know its keys, so it advances log time if anything is overdue, but does not delay its answer. A
  follower that needs the new time asks again.
- A follower that cannot answer soon refuses its reads, so that the leader answers them. It refuses
  further reads at once until it has caught up.
- A busy leader would not answer sooner, and refused reads would keep it overloaded. The follower
  therefore keeps the reads that wait for such a leader. It refuses them if it lags itself, or if
  the leader does not hear it.
- A future that its caller has cancelled is left unchanged.
"""

import asyncio
import math
from bisect import insort
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from kvorum.errors import DeadlineExceeded, KvorumError
from kvorum_node.machine import Machine
from kvorum_node.raft.core import Raft
from kvorum_node.raft.read_index import FollowerRequest, ReadState
from kvorum_node.raft.types import Index, NotLeading
from kvorum_node.stats import Stats

type Read = asyncio.Future[int]
"""The result is a log time of the leader after the start of the read. The read must not return a
record that has expired by then."""

_MAX_ELECTION_TIMEOUTS: Final = 5
"""The longest time for which a read on a follower waits for a busy leader."""
_BUSY_SECONDS: Final = 3.0
"""How long a leader still counts as busy. Its load drops for a moment whenever all clients wait for
the followers."""


@dataclass(slots=True)
class _Reader:
    deadline: float
    future: Read
    lease: bool
    arrived_at: float = math.inf
    confirmed_at: float = math.inf
    """Both are on the event loop's clock. Only a follower sets them."""


@dataclass(slots=True)
class _Confirmed:
    """Reads that are answered once the state has applied the entry at `index`."""

    index: Index
    log_time_ms: int
    readers: Sequence[_Reader] = ()
    follower: FollowerRequest | None = None


class ReadQueue:
    """The linearizable reads of a group. Every turn checks the public attributes for work."""

    def __init__(
        self,
        raft: Raft,
        machine: Machine,
        *,
        now_ms: Callable[[], int],
        wake: Callable[[], None],
        not_leader: Callable[[], KvorumError],
        is_leader_busy: Callable[[], bool],
        tick_seconds: float,
        stats: Stats,
    ) -> None:
        """Create an empty queue.

        Args:
            now_ms: returns the current log time.
            wake: schedules a turn of the driver.
            not_leader: returns the error for reads that this node cannot answer any more.
        """
        self._raft = raft
        self._machine = machine
        self._now_ms = now_ms
        self._wake = wake
        self._not_leader = not_leader
        self._is_leader_busy = is_leader_busy
        self._tick_seconds = tick_seconds
        self._stats = stats
        self.queued: list[_Reader] = []
        self._requested: dict[int, list[_Reader]] = {}
        """By the number of the request to the core."""
        self._last_request = 0
        self.confirmed: deque[_Confirmed] = deque()
        """Ordered by index."""
        self.needs_time_entry = False
        """Whether the next turn must propose an entry, to advance log time."""
        self._before_time_entry: list[_Reader] = []
        self._timer: asyncio.TimerHandle | None = None
        """Ends reads that wait too long on a follower. Ticks cannot do this, because they stop if
        the disk hangs."""
        self._gave_up_at: float | None = None
        self._is_busy_until = -math.inf

    def add(self, deadline: float, *, lease: bool) -> Read:
        """Queue a read, or answer it under the read lease.

        `deadline` is on the event loop's clock.
        """
        loop, raft, machine = asyncio.get_running_loop(), self._raft, self._machine
        future: Read = loop.create_future()
        if lease:
            raft.set_clock(int(loop.time() / self._tick_seconds))  # the last turn may be long ago
            if raft.has_lease and machine.applied >= raft.log.committed:
                future.set_result(self._now_ms())
                return future
        return self._add(_Reader(deadline, future, lease))

    def add_on_follower(self, deadline: float) -> Read:
        """Like `add`. Raises the error of `not_leader` if this node cannot answer soon."""
        if not self._raft.can_ask_leader or self._is_behind():
            raise self._not_leader()
        loop = asyncio.get_running_loop()
        if self._timer is None:
            self._check_at(loop.time() + self._patience_seconds)
        return self._add(
            _Reader(deadline, loop.create_future(), lease=False, arrived_at=loop.time())
        )

    def add_for_time_entry(self, deadline: float) -> Read:
        """Queue a read that has been confirmed before, and waits for the next entry."""
        future: Read = asyncio.get_running_loop().create_future()
        self._before_time_entry.append(_Reader(deadline, future, lease=False))
        self._request_time_entry()
        return future

    def stage(self) -> None:
        """Request lease reads at once, and other reads in one round at a time.

        Reads that arrive during a round share the next one.
        """
        has_round = bool(self._requested)
        queued, self.queued = self.queued, []
        self._request([reader for reader in queued if reader.lease], lease=True)
        others = [reader for reader in queued if not reader.lease]
        if has_round:
            self.queued = others
        else:
            self._request(others, lease=False)

    def wait_for_time_entry(self, index: Index) -> None:
        """Take the index of a new entry, whose log time is after the start of the waiting reads."""
        self.needs_time_entry = False
        readers, self._before_time_entry = self._before_time_entry, []
        self._wait_for_index(_Confirmed(index, self._now_ms(), readers))

    def answer(self, states: Sequence[ReadState]) -> None:
        """Take the confirmations of the core, and answer the reads whose entry has been applied."""
        machine, confirmed = self._machine, self.confirmed
        for state in states:
            self._confirm(state)
        if self.queued and not self._requested:
            self._wake()
        while confirmed and confirmed[0].index <= machine.applied:
            first = confirmed.popleft()
            if first.follower is not None:
                self._answer_follower(first.follower, first.log_time_ms)
            for reader in first.readers:
                if not reader.future.done():
                    reader.future.set_result(first.log_time_ms)

    def expire(self, now: float) -> None:
        """Fail the reads whose deadline has passed."""
        if not (self.queued or self._requested or self.confirmed or self._before_time_entry):
            return
        for reader in self._readers():
            if reader.deadline <= now and not reader.future.done():
                reader.future.set_exception(
                    DeadlineExceeded("no majority has confirmed the leader in time")
                )
        self.queued = [reader for reader in self.queued if not reader.future.done()]
        self._before_time_entry = [one for one in self._before_time_entry if not one.future.done()]

    def fail_all(self) -> None:
        """Fail all reads, because the leader has changed, or this node lags or has stopped."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._fail(self._readers())
        self.queued = []
        self._requested.clear()
        self.confirmed.clear()
        self._before_time_entry = []
        self.needs_time_entry = False

    def futures(self) -> list[Read]:
        """The futures of all reads in the queue. Some may have expired or been cancelled."""
        return [reader.future for reader in self._readers()]

    def _add(self, reader: _Reader) -> Read:
        self.queued.append(reader)
        if reader.lease or not self._requested:  # otherwise, `answer` schedules the turn
            self._wake()
        return reader.future

    def _request(self, readers: list[_Reader], *, lease: bool) -> None:
        if not readers:
            return
        self._last_request += 1
        try:
            if self._raft.can_ask_leader:
                self._raft.ask_leader(self._last_request)
                self._stats.read_index_requests += 1
            else:
                self._raft.read_index(self._last_request, lease=lease)
        except NotLeading:
            self._fail(readers)
        else:
            self._requested[self._last_request] = readers

    def _confirm(self, state: ReadState) -> None:
        log_time_ms = self._now_ms() if state.log_time_ms is None else state.log_time_ms
        for request in state.requests:
            confirmed = _Confirmed(state.index, log_time_ms)
            if isinstance(request, FollowerRequest):
                confirmed.follower = request
            elif request in self._requested:
                confirmed.readers = self._requested.pop(request)
                if self._timer is not None:
                    now = asyncio.get_running_loop().time()
                    for reader in confirmed.readers:
                        reader.confirmed_at = now
            else:
                continue  # its reads have failed
            self._wait_for_index(confirmed)

    def _wait_for_index(self, confirmed: _Confirmed) -> None:
        insort(self.confirmed, confirmed, key=lambda other: other.index)

    def _answer_follower(self, request: FollowerRequest, log_time_ms: int) -> None:
        raft, machine = self._raft, self._machine
        raft.answer_follower(request, log_time_ms)
        # An entry in progress advances log time too. Otherwise, each request would add an entry.
        if machine.applied == raft.log.last_index and machine.has_expiring(log_time_ms):
            self._request_time_entry()

    def _request_time_entry(self) -> None:
        self.needs_time_entry = True
        self._wake()

    @property
    def _patience_seconds(self) -> float:
        return self._raft.settings.follower_read_ticks * self._tick_seconds

    def _refusal_time(self, reader: _Reader, now: float) -> float:
        """When a follower gives up the read, if the load of the leader stays as it is."""
        if now >= self._is_busy_until:
            return reader.arrived_at + self._patience_seconds
        election_seconds = self._raft.settings.election_ticks * self._tick_seconds
        heard_at = self._raft.heard_by_leader_at * self._tick_seconds
        return min(
            max(reader.arrived_at, heard_at) + election_seconds,
            reader.confirmed_at + election_seconds,
            reader.arrived_at + _MAX_ELECTION_TIMEOUTS * election_seconds,
        )

    def _check_at(self, due: float) -> None:
        self._timer = asyncio.get_running_loop().call_at(due, self._check_waiting, due)

    def _check_waiting(self, due: float) -> None:
        """Give up if a read on a follower has waited for too long at the time `due`."""
        self._timer = None
        if self._is_leader_busy():
            self._is_busy_until = due + _BUSY_SECONDS
        first = min((self._refusal_time(one, due) for one in self._readers()), default=math.inf)
        if first <= due:
            self._gave_up_at = due
            self._stats.follower_read_timeouts += 1
            self.fail_all()
        elif first < math.inf:
            self._check_at(min(first, due + self._patience_seconds))

    def _is_behind(self) -> bool:
        """Whether the state may lack entries that were committed before this follower gave up."""
        if self._gave_up_at is None:
            return False
        as_of = self._raft.freshness.as_of
        return as_of is None or as_of * self._tick_seconds < self._gave_up_at

    def _fail(self, readers: Sequence[_Reader]) -> None:
        for reader in readers:
            if not reader.future.done():
                reader.future.set_exception(self._not_leader())

    def _readers(self) -> list[_Reader]:
        return [
            *self.queued,
            *self._before_time_entry,
            *(reader for readers in self._requested.values() for reader in readers),
            *(reader for confirmed in self.confirmed for reader in confirmed.readers),
        ]
