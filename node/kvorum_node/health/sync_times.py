"""Decides whether a disk is slow, by comparing its syncs with those of the peers. It does no I/O.

A disk becomes slow if its *shortest* recent measurement is far above the *second longest* one of a
peer. A few slow syncs therefore change nothing. If all disks become slow together, the peers report
that after two measurements, which is before this node has made all MEASUREMENTS.

Only lower bounds make a disk slow. Its recovery and the reports to the peers use upper bounds. If a
process is too busy to measure exactly, no leader therefore moves.
"""

from collections import deque
from typing import Final, NamedTuple

MEASUREMENTS: Final = 5
RECOVERY_MEASUREMENTS: Final = 10
"""A slow disk has recovered when it has not been clearly slower this many times in a row."""

_MIN_SLOW_SECONDS: Final = 0.05
"""Shorter syncs are never slow."""
_SLOW_FACTOR: Final = 4


class Measurement(NamedTuple):
    """Bounds for the seconds that a sync has taken."""

    at_least: float
    at_most: float


def is_clearly_slower(seconds: float, other_seconds: float) -> bool:
    return seconds > max(_MIN_SLOW_SECONDS, _SLOW_FACTOR * other_seconds)


class SyncTimes:
    def __init__(self) -> None:
        self.seconds: float | None = None
        """The second longest recent measurement; None until there are two."""
        self._recent = deque[Measurement](maxlen=MEASUREMENTS)
        self._until_recovery = 0

    @property
    def is_slow(self) -> bool:
        return self._until_recovery > 0

    def add(self, measurement: Measurement, *, fastest_peer: float) -> None:
        """Take a measurement. `fastest_peer` is the lowest `seconds` of a peer, or infinite."""
        self._recent.append(measurement)
        ordered = sorted(one.at_most for one in self._recent)
        self.seconds = ordered[-2] if len(ordered) > 1 else None
        if len(ordered) < MEASUREMENTS:
            return
        shortest = min(one.at_least for one in self._recent)
        if is_clearly_slower(ordered[-2] if self.is_slow else shortest, fastest_peer):
            self._until_recovery = RECOVERY_MEASUREMENTS
        elif self.is_slow:
            self._until_recovery -= 1
