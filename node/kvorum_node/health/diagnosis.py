"""Decides once a second whether the disk is slow or hangs. It does no I/O.

A *probe* is the sync of a small file (probe.py). A *stall* measures the slowest syncs of a few
seconds (sync_times.py). A disk is slow if the disk of a peer is clearly faster in one of these
comparisons:

- The duration of the last probes. If the disk hangs, the time of waiting counts instead.
- The stalls of the probes. They reveal a disk that is usually fast, but pauses repeatedly.
- The stalls of the log. Only these reveal a volume that has reached its throughput limit. They
  depend on the load, so the peer must have written at least half as much.

This module counts its checks instead of reading a clock. Time in which the process was suspended is
therefore not mistaken for a slow disk.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum_node.group.sync_timer import Measurement
from kvorum_node.health.sync_times import WINDOW_SECONDS, LastSyncs, Stalls, is_clearly_slower
from kvorumpb.v1.namespace_pb2 import DiskReport

HANG_SECONDS: Final = 5
"""A disk counts as hanging once a sync has taken this long, and until a later sync is faster."""

_RECOVERY_SECONDS: Final = 10
"""A slow disk has recovered when it has not been clearly slower for this time. Each relapse doubles
the time, because it delays writes until the leadership is transferred again."""
_MIN_RELAPSE_RECOVERY_SECONDS: Final = 80
"""Longer than WINDOW_SECONDS, so that a node does not get its groups back between two stalls."""
_MAX_RECOVERY_SECONDS: Final = 640
_RELAPSE_SECONDS: Final = 3600
"""A disk has a relapse if it becomes slow within this time after its recovery. A second long
stall also counts as one, even if the first has not made the disk slow."""


@dataclass(slots=True)
class Check:
    """What the disk has done in one second."""

    probe: Measurement | None = None
    log_syncs: list[Measurement] = field(default_factory=list)
    written_bytes: int = 0
    is_waiting: bool = False
    """Whether the driver or a probe has waited for the whole second."""


class Diagnosis:
    def __init__(self) -> None:
        self._last_probes = LastSyncs()
        self._probe_stalls = Stalls()
        self._log_stalls = Stalls()
        self._written_bytes = deque[int](maxlen=WINDOW_SECONDS)
        self._waited_seconds = 0
        """For how long the driver or a probe has been waiting, while no sync has ended."""
        self._hangs = False
        self._now = 0
        self._slow_until = -math.inf
        self._recovery_seconds = _RECOVERY_SECONDS

    def report(self) -> DiskReport:
        seconds, waited = self._last_probes.at_most, self._waited_seconds
        stalls = (self._probe_stalls.at_most, self._log_stalls.at_most)
        return DiskReport(
            sync_seconds=max(seconds or 0.0, waited) if waited else seconds,
            stall_seconds=max((one for one in stalls if one is not None), default=None),
            written_bytes=sum(self._written_bytes),
            is_slow=self._now < self._slow_until,
            hangs=self._hangs,
        )

    def add(self, check: Check, peers: Sequence[DiskReport]) -> None:
        """Take the next check, and compare the disk with those of the running peers."""
        was_slow = self._now < self._slow_until
        self._now += 1
        self._record(check)
        has_relapsed = self._stalls_more(
            self._probe_stalls.repeated, self._log_stalls.repeated, peers
        )
        if has_relapsed or self._is_certainly_slower(peers):
            if self._now - self._slow_until > _RELAPSE_SECONDS:
                self._recovery_seconds = _RECOVERY_SECONDS
            elif not was_slow:
                self._recovery_seconds = min(2 * self._recovery_seconds, _MAX_RECOVERY_SECONDS)
                has_relapsed = True
            if has_relapsed:
                self._recovery_seconds = max(self._recovery_seconds, _MIN_RELAPSE_RECOVERY_SECONDS)
            self._slow_until = self._now + self._recovery_seconds
        elif was_slow and _has_slower_syncs(self._last_probes.at_most or 0.0, peers):
            # The upper bound says that the disk may still be slow. This is not certain, so the disk
            # stays degraded only for the shortest recovery time, not for a doubled one.
            self._slow_until = max(self._slow_until, self._now + _RECOVERY_SECONDS)

    def _record(self, check: Check) -> None:
        probes = []
        if check.probe is not None:
            probes.append(check.probe)
            self._last_probes.add(check.probe)
        self._probe_stalls.add_second(probes)
        self._log_stalls.add_second(check.log_syncs)
        self._written_bytes.append(check.written_bytes)
        if check.is_waiting and not check.log_syncs:
            self._waited_seconds += 1
            self._hangs |= self._waited_seconds >= HANG_SECONDS
        else:
            self._waited_seconds = 0
            self._hangs &= any(one.at_most >= HANG_SECONDS for one in probes + check.log_syncs[-1:])

    def _is_certainly_slower(self, peers: Sequence[DiskReport]) -> bool:
        return (
            _has_slower_syncs(self._last_probes.at_least, peers)
            or (self._waited_seconds >= HANG_SECONDS and _has_slower_syncs(HANG_SECONDS, peers))
            or self._stalls_more(self._probe_stalls.at_least, self._log_stalls.at_least, peers)
        )

    def _stalls_more(
        self, probe_stall: float, log_stall: float, peers: Sequence[DiskReport]
    ) -> bool:
        written_bytes = sum(self._written_bytes)
        equally_busy = [peer for peer in peers if 2 * peer.written_bytes >= written_bytes]
        return _has_longer_stalls(probe_stall, peers) or _has_longer_stalls(log_stall, equally_busy)


def is_slower(disk: DiskReport, other: DiskReport) -> bool:
    """Whether a group would clearly gain from a leader with the other disk."""
    peers = [other]
    return _has_slower_syncs(disk.sync_seconds, peers) or _has_longer_stalls(
        disk.stall_seconds, peers
    )


def _has_slower_syncs(seconds: float, peers: Iterable[DiskReport]) -> bool:
    return any(
        peer.HasField("sync_seconds") and is_clearly_slower(seconds, peer.sync_seconds)
        for peer in peers
    )


def _has_longer_stalls(seconds: float, peers: Iterable[DiskReport]) -> bool:
    # Only `sync_seconds` shows a sync that has not ended yet.
    return any(
        peer.HasField("stall_seconds")
        and is_clearly_slower(seconds, max(peer.stall_seconds, peer.sync_seconds))
        for peer in peers
    )
