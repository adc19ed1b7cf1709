"""Counters and histograms of a node since its process started.

observability/metrics.py and the RPC GetStatus report them.

Rules: only the event loop changes these numbers, so there are no locks. To keep the overhead low,
calls that share a message, an entry or a turn are counted together. No decision depends on
them. Values that the node has anyway, such as positions and sizes, are not stored here.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from operator import add
from time import perf_counter
from typing import Final

from kvorum.errors import Code
from kvorum_node.raft.types import GroupId, NodeId

clock: Final = perf_counter
"""In seconds. The event loop's clock may only have a resolution of milliseconds."""

SECONDS: Final = tuple(0.0001 * 2**step for step in range(18))
"""The bounds of histograms of durations: 0.1 ms, 0.2 ms, ... 13 s."""
SIZES: Final = tuple(float(2**step) for step in range(15))
"""The bounds of histograms of counts: 1, 2, 4, ... 16,384."""

NODE_FAILURES: Final = frozenset(
    {
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.RESOURCE_EXHAUSTED,
        Code.ABORTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
    }
)
"""Errors that the node or its limits have caused. All others are caused by the call."""


class Histogram:
    """Counts values by size. The bounds are fixed, so that two readings can be subtracted."""

    __slots__ = ("_counts", "bounds", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self.total = 0.0
        """The sum of all values."""

    def observe(self, value: float, times: int = 1) -> None:
        self._counts[bisect_left(self.bounds, value)] += times
        self.total += value * times

    def add(self, other: Histogram) -> None:
        """Include the values of a histogram with the same bounds."""
        self._counts = list(map(add, self._counts, other._counts, strict=False))
        self.total += other.total

    @property
    def counts(self) -> Sequence[int]:
        """For each bound, the number of values up to it and above the previous one.

        Only `count` includes the values above the last bound.
        """
        return self._counts[:-1]

    @property
    def count(self) -> int:
        return sum(self._counts)


class Calls:
    """The reads or the writes of clients. Each call in a session message is counted."""

    __slots__ = ("errors", "refused", "seconds")

    def __init__(self) -> None:
        self.seconds = Histogram(SECONDS)
        """The time from the arrival of each accepted call to its reply."""
        self.errors: defaultdict[int, int] = defaultdict(int)
        """The number of errors, by gRPC code."""
        self.refused = 0
        """The number of calls that were refused at once. They are in `errors`, but not in
        `seconds`."""

    @property
    def count(self) -> int:
        """The number of answered calls."""
        return self.seconds.count + self.refused

    @property
    def succeeded(self) -> int:
        return self.count - sum(self.errors.values())

    @property
    def node_failures(self) -> int:
        return sum(count for code, count in self.errors.items() if code in NODE_FAILURES)

    def refuse(self, code: int, count: int = 1) -> None:
        """Count calls that were refused at once."""
        self.errors[code] += count
        self.refused += count

    @classmethod
    def sum_of(cls, parts: Iterable[Calls]) -> Calls:
        total = cls()
        for part in parts:
            total.seconds.add(part.seconds)
            total.refused += part.refused
            for code, count in part.errors.items():
                total.errors[code] += count
        return total


class GroupStats:
    """The numbers of one replica, since it was opened."""

    __slots__ = ("leader_changes", "reads", "writes")

    def __init__(self) -> None:
        self.reads = Calls()
        self.writes = Calls()
        self.leader_changes = 0


class Rpc:
    """One gRPC method of the server."""

    __slots__ = ("handled", "seconds", "started")

    def __init__(self) -> None:
        self.started = 0
        self.handled: defaultdict[str, int] = defaultdict(int)
        """The number of finished calls, by the name of the gRPC code."""
        self.seconds = Histogram(SECONDS)
        """The duration of the calls. A stream counts from its start to its end."""


class Peer:
    """The traffic between this node and a peer."""

    __slots__ = ("received_bytes", "round_trip", "sent_bytes", "sent_failures")

    def __init__(self) -> None:
        self.sent_bytes = 0
        self.received_bytes = 0
        self.sent_failures = 0
        """Messages that were dropped, because there was no connection or the queue was full."""
        self.round_trip = Histogram(SECONDS)


class Slowest:
    """The slow calls, or the stalls, that are not in the log yet."""

    def __init__(self) -> None:
        self.count = 0
        self.seconds = 0.0
        self.details = ""

    def add(self, seconds: float, count: int = 1) -> bool:
        """Returns True if this is the longest duration. The caller then sets `details`."""
        self.count += count
        self.seconds = max(self.seconds, seconds)
        return seconds == self.seconds


class Stats:
    """All counters and histograms of a node."""

    def __init__(self) -> None:
        self.started = clock()

        self.groups: defaultdict[GroupId, GroupStats] = defaultdict(GroupStats)
        self._closed = GroupStats()
        """The calls of replicas that were closed. The sums of the node must never decrease."""
        self.slow_calls = Slowest()
        self.rpcs: dict[tuple[str, str], Rpc] = {}
        """By service and method."""
        self.peers: defaultdict[NodeId, Peer] = defaultdict(Peer)

        self.sync = Histogram(SECONDS)
        """The duration of each sync of the log."""
        self.apply = Histogram(SECONDS)
        """The time to apply the committed entries of one turn."""
        self.commands_per_entry = Histogram(SIZES)
        """For the entries that this node has proposed."""
        self.entries_per_sync = Histogram(SIZES)
        self.entries_per_apply = Histogram(SIZES)

        self.proposals_failed = 0
        """Entries that this node has proposed, or tried to propose, but has not seen applied."""

        self.read_index_requests = 0
        """Requests that this node has sent to the leader, each for all its waiting reads."""
        self.follower_read_timeouts = 0
        """How often this node has refused its waiting reads, because they took too long."""
        self.prefetched_rows = 0

        self.snapshots_sent = 0
        self.snapshots_send_failures = 0
        self.snapshots_received = 0
        self.snapshots_receive_failures = 0

        self.revisions_sent = 0
        """Revisions that were sent to watches, counted for each watch."""
        self.watches_behind = 0
        """How often a watch fell behind, because it had too many pending revisions."""
        self.watches_caught_up = 0
        """How often a watch caught up with the newest revision by reading the history."""

    @property
    def uptime_seconds(self) -> float:
        return clock() - self.started

    @property
    def reads(self) -> Calls:
        """A copy with the sum of all groups."""
        return Calls.sum_of(one.reads for one in (self._closed, *self.groups.values()))

    @property
    def writes(self) -> Calls:
        """A copy with the sum of all groups."""
        return Calls.sum_of(one.writes for one in (self._closed, *self.groups.values()))

    def close_group(self, group: GroupId) -> None:
        """Keep the calls of a closed replica only in the sums."""
        closed, last = self._closed, self.groups.pop(group, GroupStats())
        closed.reads = Calls.sum_of((closed.reads, last.reads))
        closed.writes = Calls.sum_of((closed.writes, last.writes))

    def rpc(self, service: str, method: str) -> Rpc:
        return self.rpcs.setdefault((service, method), Rpc())


def timed(work: Callable[[], None]) -> float:
    """Do the work, and return how many seconds it took. Can be used in any thread."""
    began = clock()
    work()
    return clock() - began
