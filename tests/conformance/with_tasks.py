"""What scenarios use in place of asyncio. Their translations get with_threads.py instead."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

import kvorum

IS_BLOCKING: bool = False
Barrier = asyncio.Barrier
Event = asyncio.Event
open_store = kvorum.open
sleep = asyncio.sleep


async def concurrently[T](work: Callable[[Any], Awaitable[T]], arguments: Iterable[Any]) -> list[T]:
    """Call the function with all arguments at the same time, and return the results."""
    return await asyncio.gather(*map(work, arguments))


@asynccontextmanager
async def meanwhile[T](work: Callable[[], Awaitable[T]]) -> AsyncIterator[asyncio.Future[T]]:
    """Run the function during the block. The end of the block waits for its outcome."""
    future = asyncio.ensure_future(work())
    try:
        await asyncio.sleep(0)
        yield future
        await future
    finally:
        future.cancel()
