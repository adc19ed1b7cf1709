"""A line of coroutines that run one after another, in any thread or event loop.

`asyncio.Lock` belongs to one event loop. Here, only a coroutine that has to wait needs a loop.
There is no mutex, because each change of the line is a single operation of a deque.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf

from kvorum._base.platform.clocks import monotonic
from kvorum._base.threads.caller import enter_event_loop


class _Place:
    wake: Callable[[], object] | None = None

    def __init__(self, ends_at: float) -> None:
        self.ends_at = ends_at


class Line:
    def __init__(self) -> None:
        self._places = deque[_Place]()
        """The first place has the turn."""

    @asynccontextmanager
    async def turn(
        self, wait_seconds: float | None = None, most_seconds: float = inf
    ) -> AsyncIterator[None]:
        """Begin the block when all earlier blocks have ended, or after `wait_seconds`.

        Callers that arrive after `most_seconds` do not wait for this block. It may be stuck in a
        function that blocks its thread, which no timeout can interrupt.
        """
        mine = _Place(monotonic() + most_seconds)
        try:
            self._places.append(mine)
            while (first := self._ahead_of(mine)) and first.ends_at < monotonic():
                self._remove(first)
            if first:
                await enter_event_loop()
                is_first = asyncio.Event()
                mine.wake = partial(asyncio.get_running_loop().call_soon_threadsafe, is_first.set)
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_seconds):
                        if self._ahead_of(mine):  # The turn can have come before `wake` was set.
                            await is_first.wait()
            yield
        finally:
            self._remove(mine)

    def _ahead_of(self, place: _Place) -> _Place | None:
        """The place that has the turn, if it is another one."""
        try:
            first = self._places[0]
        except IndexError:  # The place has been removed, because its time is over.
            return None
        return None if first is place else first

    def _remove(self, place: _Place) -> None:
        # The place can be gone, the line can be empty, or the next event loop can be closed.
        with suppress(ValueError, IndexError, RuntimeError):
            self._places.remove(place)
            if wake := self._places[0].wake:
                wake()
