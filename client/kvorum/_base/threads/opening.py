"""Opens an object in the event loop of another thread, and closes it if its caller is cancelled."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from kvorum._base.threads.loop_thread import LoopThread


async def open_in[T](thread: LoopThread, opener: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `opener`, which is None or has a coroutine method `close`.

    After an error, the caller has to stop the thread. That waits until a late result is closed.
    """
    results: list[Any] = []

    async def run() -> None:
        results.append(await opener())

    async def undo() -> None:
        for result in filter(None, results):  # The opener was faster than the cancellation.
            await result.close()

    running = thread.submit(run())
    try:
        await asyncio.wrap_future(running)
    except BaseException:
        running.cancel()
        thread.post(undo())
        raise
    opened: T = results[0]
    return opened
