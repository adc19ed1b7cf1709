"""A line of coroutines that run one after another, in any thread or event loop.

`asyncio.Lock` belongs to one event loop. Here, only a coroutine that has to wait needs a loop.
There is no mutex, because each change of the line is a single operation of a deque.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

from kvorum._base.threads.caller import enter_event_loop


class _Place:
    wake: Callable[[], object] | None = None


class Line:
    def __init__(self) -> None:
        self._places = deque[_Place]()
        """The first place has the turn."""

    @asynccontextmanager
    async def turn(self, wait_seconds: float | None = None) -> AsyncIterator[None]:
        """Begin the block when all earlier blocks have ended, or after this time."""
        places, mine = self._places, _Place()
        try:
            places.append(mine)
            if places[0] is not mine:
                await enter_event_loop()
                is_first = asyncio.Event()
                mine.wake = partial(asyncio.get_running_loop().call_soon_threadsafe, is_first.set)
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_seconds):
                        if places[0] is not mine:  # The turn can have come before `wake` was set.
                            await is_first.wait()
            yield
        finally:
            # The line can be empty, or the event loop of the next place can be closed.
            with suppress(ValueError, IndexError, RuntimeError):
                places.remove(mine)
                if wake := places[0].wake:
                    wake()
