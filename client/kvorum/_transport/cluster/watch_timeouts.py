"""Ends the wait of a stream of watches for a silent node. watch_stream.py has the rules."""

import asyncio
import math
from collections.abc import Awaitable, Callable

from kvorum._base.network.cluster_view import ClusterView
from kvorum._base.platform.clocks import monotonic
from kvorum._transport.cluster.patience import SilenceTimer


class WatchTimeouts:
    """The timeouts of one stream. Only the time within `wait` counts."""

    def __init__(
        self, cluster: ClusterView, address: str, patience_seconds: Callable[[], float]
    ) -> None:
        self._cluster, self._address = cluster, address
        self._endpoint = cluster.endpoints[address]
        self._patience_seconds = patience_seconds
        self._asked_at = self._waiting_since = 0.0
        self._waiting: asyncio.Timeout | None = None
        self._timer: SilenceTimer | None = None
        """Runs while the node owes an answer, as it does to a request that begins a watch."""
        self.expect_answer()

    @property
    def waited_seconds(self) -> float:
        return monotonic() - self._waiting_since

    async def wait[T](self, operation: Awaitable[T], limit_seconds: float) -> T:
        """Raise TimeoutError after the limit, or earlier if an expected answer does not arrive."""
        self._waiting_since = monotonic()
        try:
            async with asyncio.timeout(limit_seconds) as self._waiting:
                return await operation
        finally:
            self._waiting = None

    def shorten(self, limit_seconds: float) -> None:
        """End the present wait after this time from now, unless it ends earlier."""
        if (waiting := self._waiting) is not None and not waiting.expired():
            deadline = asyncio.get_running_loop().time() + limit_seconds
            if deadline < (waiting.when() or math.inf):
                waiting.reschedule(deadline)

    def expect_answer(self) -> None:
        if self._timer is None:
            self._asked_at = monotonic()
            self._timer = SilenceTimer(self._seconds_left, self._interrupt)

    def note_answer(self) -> None:
        self._endpoint.note_answer()
        self.close()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _seconds_left(self) -> float:
        if self._waiting is None or not self._cluster.has_alternative(self._address):
            return math.inf
        # A node that answers on other streams is only busy.
        silent_since = max(self._asked_at, self._waiting_since, self._endpoint.heard_at)
        return silent_since + self._patience_seconds() - monotonic()

    def _interrupt(self) -> None:
        if self._waiting is not None and not self._waiting.expired():
            self._waiting.reschedule(0)
