"""Computes rates and latencies of nodes from two consecutive readings.

Rules of this module: the time between two readings is the difference of the node's uptime.
Therefore, network delays do not change the rates. Rates are unknown if a node restarted between the
readings, or did not answer both times.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kvorum._programs.monitoring import node_status
from kvorum.errors import KvorumError, PermissionDenied

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import Status, Survey
    from kvorumpb.v1 import cluster_pb2

RATES: Final = ("reads", "writes", "changes_told", "failures")
"""Counters of the message Activity."""
LATENCIES: Final = ("read", "write", "sync", "apply")
"""Histograms of the message Activity, without the suffix `_latency`."""


@dataclass(frozen=True, slots=True)
class HistogramPair:
    """Two histograms of the same process."""

    now: cluster_pb2.Latencies
    before: cluster_pb2.Latencies

    def quantile_ms(self, share: float) -> float | None:
        """Return a quantile of the latencies between the two readings, in milliseconds.

        The latencies in a bucket are assumed to be evenly distributed. The result is infinite if
        the quantile is above the last bucket, and None if there were no calls.
        """
        count = self.now.count - self.before.count
        if count <= 0 or list(self.now.bounds_seconds) != list(self.before.bounds_seconds):
            return None
        wanted, below, lower = share * count, 0, 0.0
        counts = zip(self.now.counts, self.before.counts, strict=True)
        for bound, (now, before) in zip(self.now.bounds_seconds, counts, strict=True):
            here = now - before
            if here and below + here >= wanted:
                return 1000 * (lower + (bound - lower) * (wanted - below) / here)
            below, lower = below + here, bound
        return float("inf")


@dataclass(frozen=True, slots=True)
class Node:
    """The state of one node in a reading."""

    name: str
    """Empty if the name is unknown."""
    address: str
    status: Status | None
    problem: str | None
    """Why there is no status."""
    behind: int | None
    """The number of log entries by which the node lags behind the leader. None without a leader."""
    previous: Status | None
    """The status in the previous reading, if it is from the same process."""
    is_denied: bool = False
    """True if the node has answered that the user lacks a permission."""

    @property
    def to_apply(self) -> int | None:
        status = self.status
        return None if status is None else status.commit_index - status.applied_index

    def rate(self, counter: str) -> float | None:
        """Return the change per second of a counter in RATES."""
        if self.status is None or self.previous is None:
            return None
        now, before = self.status.activity, self.previous.activity
        seconds = (now.uptime_ms - before.uptime_ms) / 1000
        return float(getattr(now, counter) - getattr(before, counter)) / seconds

    def latency_ms(self, kind: str, share: float) -> float | None:
        """Return a quantile of a histogram in LATENCIES. 0.99 is the 99th percentile."""
        if self.status is None or self.previous is None:
            return None
        now: cluster_pb2.Latencies = getattr(self.status.activity, f"{kind}_latency")
        before: cluster_pb2.Latencies = getattr(self.previous.activity, f"{kind}_latency")
        return HistogramPair(now, before).quantile_ms(share)

    def describe(self) -> dict[str, Any]:
        """Return the node for JSON. Unknown values are None."""
        status = self.status
        latencies = {
            kind: {
                name: _finite(self.latency_ms(kind, share))
                for name, share in (("p50", 0.5), ("p99", 0.99))
            }
            for kind in LATENCIES
        }
        return {
            "name": self.name or None,
            "address": self.address,
            "role": node_status.role(status),
            **node_status.counters(status),
            "behind": self.behind,
            **{f"{counter}_per_second": self.rate(counter) for counter in RATES},
            "latency_ms": latencies,
            "watches": status.watches if status else None,
            "log_bytes": status.log_bytes if status else None,
            **node_status.space(status),
            "uptime_ms": status.activity.uptime_ms if status else None,
            "problem": self.problem,
        }


@dataclass(frozen=True, slots=True)
class Reading:
    """All nodes at one point in time, sorted by name."""

    nodes: tuple[Node, ...]
    leader: str | None
    """The name of the leader."""
    term: int | None

    @property
    def answers(self) -> list[Status]:
        return [node.status for node in self.nodes if node.status is not None]


def read(survey: Survey, before: Reading | None) -> Reading:
    """Convert the answers of all nodes to a reading. `before` is the previous reading."""
    leading, best = survey.led_view, survey.best
    names = {node.address: node.name for node in before.nodes} if before else {}
    behind: dict[str, int] = {}
    for status in survey.answers.values():
        names |= {member.address: member.name for member in status.members}
    if leading is not None:
        # The leader knows nothing about a member that never answered. Its match index is 0 then.
        known = [member for member in leading.members if member.match_index or member.active]
        behind = {member.name: node_status.lag(member, leading) for member in known}
    previous = {status.name: status for status in before.answers} if before else {}
    nodes = [
        _node(address, outcome, names, behind, previous)
        for address, outcome in survey.outcomes.items()
    ]
    return Reading(
        tuple(sorted(nodes, key=lambda node: (_natural(node.name), node.address))),
        leading.name if leading is not None else None,
        best.term if best is not None else None,
    )


def _node(
    address: str,
    outcome: Status | KvorumError,
    names: Mapping[str, str],
    behind: Mapping[str, int],
    previous: Mapping[str, Status],
) -> Node:
    if isinstance(outcome, KvorumError):
        name, is_denied = names.get(address, ""), isinstance(outcome, PermissionDenied)
        return Node(name, address, None, str(outcome), behind.get(name), None, is_denied)
    name = outcome.name
    return Node(name, address, outcome, None, behind.get(name), _previous_status(outcome, previous))


def _previous_status(status: Status, previous: Mapping[str, Status]) -> Status | None:
    """Return the previous status if it is from the same process and older."""
    before = previous.get(status.name)
    if before is None or before.cluster_id != status.cluster_id:
        return None
    return before if before.activity.uptime_ms < status.activity.uptime_ms else None


def _natural(name: str) -> tuple[int, str]:
    """Sort n2 before n10, and nodes without a name last."""
    digits = name.removeprefix("n")
    return (int(digits) if digits.isdecimal() else 1 << 62, name)


def _finite(value: float | None) -> float | None:
    """Replace infinity with None, because JSON does not support it."""
    return None if value is None or value == float("inf") else round(value, 3)


def problems(nodes: Iterable[Node]) -> list[str]:
    """Return the nodes that do not answer, and the reasons."""
    return [
        f"{node.name or node.address}: {node.problem}" for node in nodes if node.problem is not None
    ]
