"""Summarizes recent syncs in two ways, so that a node can compare its disk with those of its peers.

Each summary has a lower bound, by which a node judges its own disk, and an upper bound, which it
reports to its peers. If a process is too busy to measure exactly, its bounds are far apart, so the
inexact measurement causes no leadership transfer. The upper bound also rises sooner. If all disks
become slow together, the peers have reported that before a node finds its own disk slow.
"""

from collections import deque
from collections.abc import Iterable
from itertools import dropwhile
from typing import Final

from kvorum_node.group.sync_timer import Measurement

WINDOW_SECONDS: Final = 60
"""For how long `Stalls` remembers a sync."""

_MIN_SLOW_SECONDS: Final = 0.05
"""Shorter syncs are never slow."""
_SLOW_FACTOR: Final = 4
_LAST_SYNCS: Final = 5
_PERIOD_SECONDS: Final = 4
_STALLED_SECONDS: Final = 0.15 * _PERIOD_SECONDS
_STALLED_PERIODS: Final = 4
_LONG_STALL_SECONDS: Final = 1.0


def is_clearly_slower(seconds: float, other_seconds: float) -> bool:
    return seconds > max(_MIN_SLOW_SECONDS, _SLOW_FACTOR * other_seconds)


class LastSyncs:
    """The durations of the last few syncs. They quickly reveal a disk on which all are slow."""

    def __init__(self) -> None:
        self._syncs = deque[Measurement](maxlen=_LAST_SYNCS)

    @property
    def at_least(self) -> float:
        """The shortest sync; 0 until there are enough of them."""
        return min(one.at_least for one in self._syncs) if len(self._syncs) == _LAST_SYNCS else 0.0

    @property
    def at_most(self) -> float | None:
        """The second longest sync; None until there are two."""
        return sorted(one.at_most for one in self._syncs)[-2] if len(self._syncs) > 1 else None

    def add(self, sync: Measurement) -> None:
        self._syncs.append(sync)


class Stalls:
    """Shows that slow syncs repeatedly take a large share of the time, even if most syncs are fast.

    The time is divided into periods. The *stall* of a period is a percentile by time: syncs of this
    duration or longer have together taken _STALLED_SECONDS. A percentile by number would miss one
    sync of a second among a thousand fast ones, although it delays all writes of that second.
    """

    def __init__(self) -> None:
        self._stalls = deque[Measurement](maxlen=WINDOW_SECONDS // _PERIOD_SECONDS)
        self._syncs: list[Measurement] = []
        """The syncs of the current period that are long enough to affect a comparison."""
        self._seconds = 0

    @property
    def at_least(self) -> float:
        """The stall that _STALLED_PERIODS periods have reached, including the last one."""
        stalls = [one.at_least for one in self._stalls]
        if len(stalls) < _STALLED_PERIODS:
            return 0.0
        return min(stalls[-1], sorted(stalls)[-_STALLED_PERIODS])

    @property
    def repeated(self) -> float:
        """The long stall that the last period and an earlier episode have reached; otherwise 0."""
        stalls = [one.at_least for one in reversed(self._stalls)]
        earlier = dropwhile(lambda seconds: seconds >= _LONG_STALL_SECONDS, stalls)
        seconds = min([*stalls[:1], max(earlier, default=0.0)])
        return seconds if seconds >= _LONG_STALL_SECONDS else 0.0

    @property
    def at_most(self) -> float | None:
        """The longest stall, or None shortly after the start of the node.

        The first periods may all lie between two stalls, and would make the disk look healthy.
        """
        if len(self._stalls) <= _STALLED_PERIODS:
            return None
        return max(one.at_most for one in self._stalls)

    def add_second(self, syncs: Iterable[Measurement]) -> None:
        """Take the syncs that have ended in one second."""
        self._syncs += (one for one in syncs if one.at_most > _MIN_SLOW_SECONDS / _SLOW_FACTOR)
        self._seconds += 1
        if self._seconds % _PERIOD_SECONDS == 0:
            at_least = _stall((one.at_least for one in self._syncs), _STALLED_SECONDS)
            # The upper bound uses a lower total. Otherwise, a disk that is only a little faster
            # could stay below the total, report no stall, and so look much faster than its peers.
            at_most = _stall((one.at_most for one in self._syncs), _STALLED_SECONDS / _SLOW_FACTOR)
            self._stalls.append(Measurement(at_least, at_most))
            self._syncs.clear()


def _stall(durations: Iterable[float], total_seconds: float) -> float:
    """Add up the longest durations, and return the one that reaches the total; 0 if none does."""
    for seconds in sorted(durations, reverse=True):
        total_seconds -= seconds
        if total_seconds <= 0:
            return seconds
    return 0.0
