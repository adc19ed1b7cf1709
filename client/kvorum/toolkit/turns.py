"""Lets the callers of one store change a record one after another.

If many optimistic transactions change a record at once, one succeeds and all others start again, so
their cost grows with the square of their number. Turns avoid these conflicts within a process. They
guarantee nothing: the checks of the transaction still protect the record.
"""

import asyncio
from collections.abc import AsyncIterator, Hashable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final
from weakref import WeakValueDictionary

from kvorum.kv import KV

_locks: Final = WeakValueDictionary[Hashable, asyncio.Lock]()
"""A lock exists while callers use it. Each event loop, and thus each process, has its own locks."""


@asynccontextmanager
async def take_turn(kv: KV, key: str, timeout: float | None) -> AsyncIterator[float]:
    """Wait for earlier blocks with this store and key. Yield the rest of the timeout in seconds.

        async with take_turn(kv, key, timeout) as seconds:
            await kv.transaction(timeout=seconds).run(change)

    After half of the timeout, the block begins without its turn. In a long queue, each caller would
    otherwise get its turn when it has no time left.
    """
    backend, seconds = kv._backend, kv._seconds(timeout)  # noqa: SLF001 - only patterns need this
    loop = asyncio.get_running_loop()
    lock = _locks.setdefault((loop, backend.connection, backend.reference, key), asyncio.Lock())
    began = loop.time()
    async with AsyncExitStack() as turn:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds / 2):
                await turn.enter_async_context(lock)
        # Error messages show the result, so it is rounded.
        yield seconds - min(round(loop.time() - began, 2), seconds / 2)
