"""Lets the callers of one store change a record one after another.

If many optimistic transactions change a record at once, one succeeds and all others start again, so
their cost grows with the square of their number. Turns avoid these conflicts within a process. They
guarantee nothing: the checks of the transaction still protect the record.
"""

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.process_stamp import PerProcess
from kvorum._base.threads.line import Line
from kvorum._base.threads.together import stay_alone
from kvorum._base.threads.transaction_guard import open_bodies, wait_for_bodies
from kvorum.kv import KV

_lines: Final = PerProcess(WeakValueDictionary[Hashable, Line])
"""A line exists while callers use it."""


@asynccontextmanager
async def take_turn(kv: KV, key: str, timeout: float | None) -> AsyncIterator[float]:
    """Wait for earlier blocks with this store and key. Yield the rest of the timeout in seconds.

        async with take_turn(kv, key, timeout) as seconds:
            await kv.transaction(timeout=seconds).run(change)

    After half of the timeout, the block begins without its turn. In a long queue, each caller would
    otherwise get its turn when it has no time left.
    """
    backend, seconds = kv._backend, kv._seconds(timeout)  # noqa: SLF001 - only patterns need this
    if open_bodies.get():  # A call that waits for the end of a body must not keep the turn.
        seconds = await wait_for_bodies(backend.scope, seconds)
    line = _lines.get().setdefault((backend.connection, backend.reference, key), Line())
    began = monotonic()
    stay_alone()  # In a batch, the block would keep its turn while later functions wait for it.
    async with line.turn(seconds / 2, seconds):
        # Error messages show the result, so it is rounded.
        yield seconds - min(round(monotonic() - began, 2), seconds / 2)
