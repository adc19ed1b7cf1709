"""The timer with which the event loop supervises the blocking sessions of a store.

A regular timer would cost a worker with few requests more than the sessions save. This one fires
only when a check is due. A thread wakes the event loop only if its call needs an earlier check than
the one that is planned, which is rare while calls keep coming.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Final

from kvorum._base.platform.clocks import monotonic


class BlockingTimer:
    """Runs all checks together. Times are those of `monotonic`."""

    def __init__(self) -> None:
        self.checks: Final[set[Callable[[], float]]] = set()
        """Each one returns when it is due again."""
        self._loop = asyncio.get_running_loop()
        self._due = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def check_by(self, due: float) -> None:
        """Ensure a check by this time. Any thread may call this, after it has changed the state."""
        if due < self._due:
            with suppress(RuntimeError):  # the event loop was closed
                self._loop.call_soon_threadsafe(self.check, context=Context())

    def check(self) -> None:
        """Run the checks now, and plan the next ones."""
        # Set this first. A call that begins after its check must not rely on the old plan.
        self._due = math.inf
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        due = min((check() for check in tuple(self.checks)), default=math.inf)
        if due < math.inf:
            self._timer = self._loop.call_later(due - monotonic(), self.check, context=Context())
            self._due = due
