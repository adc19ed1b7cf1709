"""Functions and tasks that wait for one kind of event."""

import asyncio
from collections.abc import Callable
from contextlib import suppress


class Listeners:
    def __init__(self) -> None:
        # A dict keeps the order, so that a simulation can be replayed.
        self._functions: dict[Callable[[], None], None] = {}

    def add(self, function: Callable[[], None]) -> Callable[[], None]:
        """Call the function at each event. Returns a function that removes it."""
        self._functions[function] = None
        return lambda: self._functions.pop(function, None)

    def notify(self) -> None:
        for function in tuple(self._functions):
            function()

    async def wait(self, seconds: float | None = None) -> None:
        """Return after the next event, or after this time."""
        happened = asyncio.Event()
        remove = self.add(happened.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await happened.wait()
        finally:
            remove()

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Return when the condition holds, or after this time. It is checked after each event."""
        now = asyncio.get_running_loop().time
        until = now() + seconds
        while not condition() and now() < until:
            await self.wait(until - now())
