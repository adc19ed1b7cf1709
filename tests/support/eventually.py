"""Waits for conditions and tasks, so that tests do not depend on how long something takes."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvorum import KvorumError

DEADLINE_SECONDS = 60.0
"""Much longer than anything takes on a busy machine. Only a failing test waits until then."""


async def eventually(condition: Callable[[], object], *, pause_seconds: float = 0.001) -> None:
    """Return as soon as the condition is true. Fail if it is still false after DEADLINE_SECONDS."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not condition():  # noqa: ASYNC110 - the condition has no event
            await asyncio.sleep(pause_seconds)


async def eventually_fails(call: Callable[[], Awaitable[object]], text: str) -> None:
    """Repeat a call until its error contains the text. Each attempt must fail."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            with pytest.raises(KvorumError) as caught:
                await call()
            if text in str(caught.value):
                return


async def cancel(task: asyncio.Task[object]) -> None:
    """Cancel the task, and check that the cancellation has ended it."""
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
