"""Measures a sync that runs in a thread, without blaming the disk for a busy process.

The clock gives only an upper bound, because the thread needs the GIL to read it after the sync. On
a leader that sends large values, waiting for the GIL takes hundreds of milliseconds. A leadership
transfer would not help, because the next leader would have the same load.

For a lower bound, the event loop repeats a timer of 10 ms, a *pause*, and counts how often it fires
during the sync. While a long call holds the GIL, the timer cannot fire, so this time is not
counted. Each pause also offers the GIL to the thread, so the count ends soon after the sync.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum_node.stats import timed

_PAUSE_SECONDS: Final = 0.01


class Measurement(NamedTuple):
    """Bounds for the seconds that a sync has taken."""

    at_least: float
    at_most: float


class SyncTimer:
    """The event loop creates and stops a timer. In between, a thread calls `measure`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._pauses = 0
        self._pause = loop.call_later(_PAUSE_SECONDS, self._count_pause)

    def measure(self, sync: Callable[[], None]) -> Measurement:
        before = self._pauses
        seconds = timed(sync)
        return Measurement(min((self._pauses - before) * _PAUSE_SECONDS, seconds), seconds)

    def stop(self) -> None:
        self._pause.cancel()

    def _count_pause(self) -> None:
        self._pauses += 1
        self._pause = self._loop.call_later(_PAUSE_SECONDS, self._count_pause)
