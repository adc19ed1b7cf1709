"""Decides whether a disk is slow, by comparing its syncs with those of the peers. It does no I/O.

A disk becomes slow if its *shortest* recent measurement is far above the *second longest* one of a
peer. A few slow syncs therefore change nothing. If all disks become slow together, the peers report
that after two measurements, which is before this node has made all MEASUREMENTS.
"""

from collections import deque
from typing import Final

MEASUREMENTS: Final = 5
RECOVERY_MEASUREMENTS: Final = 10
"""A slow disk has recovered when it has not been clearly slower this many times in a row."""

MIN_SLOW_SECONDS: Final = 0.05
"""Shorter syncs are never slow."""
_SLOW_FACTOR: Final = 4


def is_clearly_slower(seconds: float, other_seconds: float) -> bool:
    return seconds > max(MIN_SLOW_SECONDS, _SLOW_FACTOR * other_seconds)


class SyncTimes:
    def __init__(self) -> None:
        self.seconds: float | None = None
        """The second longest recent measurement; None until there are two."""
        self._recent = deque[float](maxlen=MEASUREMENTS)
        self._until_recovery = 0

    @property
    def is_slow(self) -> bool:
        return self._until_recovery > 0

    def add(self, seconds: float, *, fastest_peer: float) -> None:
        """Take a measurement. `fastest_peer` is the lowest `seconds` of a peer, or infinite."""
        self._recent.append(seconds)
        ordered = sorted(self._recent)
        self.seconds = ordered[-2] if len(ordered) > 1 else None
        if len(ordered) < MEASUREMENTS:
            return
        if is_clearly_slower(ordered[-2] if self.is_slow else ordered[0], fastest_peer):
            self._until_recovery = RECOVERY_MEASUREMENTS
        elif self.is_slow:
            self._until_recovery -= 1
