"""Keeps a frozen node from delaying a caller that waits for a watch.

An idle watch hears from its node only once per progress interval. If it has asked for progress, it
leaves a silent node as quickly as a call does.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from kvorum.errors import KvorumError
from kvorum.watching import Watch

_PAUSES_SECONDS: Final = (0.2, 0.2, 0.4, 0.8, 1.6, 3.2)
"""The pauses grow and then end, so that a long wait, such as that of a standby, costs nothing."""


@asynccontextmanager
async def supervised(watch: Watch[Any]) -> AsyncIterator[None]:
    """Ask the watch for progress a few times, while the block waits for its changes."""
    asking = asyncio.create_task(_ask(watch), name="kvorum watch supervision")
    try:
        yield
    finally:
        asking.cancel()
        await asyncio.wait([asking])


async def _ask(watch: Watch[Any]) -> None:
    with suppress(KvorumError):  # The reader of the watch gets the error.
        for seconds in _PAUSES_SECONDS:
            await asyncio.sleep(seconds)
            await watch.request_progress(0)
