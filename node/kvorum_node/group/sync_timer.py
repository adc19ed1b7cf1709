"""Measures a sync that runs in a thread, without blaming the disk for a busy process.

The clock gives only an upper bound, because the thread needs the GIL to read it after the sync. On
a leader that sends large values, this takes hundreds of milliseconds, as it would on the next one.

For a lower bound, the event loop counts the pauses that it completes during the sync. A call that
holds the GIL stops this count too, and each pause offers the GIL to the thread.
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
