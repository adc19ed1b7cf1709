"""Reads for a method without `await` that is called in the event loop of its own store.

Such a method blocks the event loop, so an ordinary call of the store would never be answered.

- If another process could open the store, a thread opens it once more, and reads from there.
- Otherwise the store is embedded, and answers short reads without its event loop.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from typing import Any

from kvorum._base.platform.os_threads import OSThread
from kvorum._base.platform.primitives import Empty, SimpleQueue
from kvorum.kv import KV
from kvorum.sync import SyncKV


def runs_in_this_loop(kv: KV) -> bool:
    """Whether the store can make no progress while the caller blocks."""
    return kv._backend.connection.runs_in_this_loop  # noqa: SLF001 - only patterns need this


def is_exclusive(kv: KV) -> bool:
    """Whether the store is a directory for which `read_without_loop` can make only short reads."""
    connection = kv._backend.connection  # noqa: SLF001 - as above
    return connection.reopen is None and not connection.is_in_memory


def read_without_loop[T](
    kv: KV, read: Callable[[KV], Coroutine[Any, Any, T]], seconds: float
) -> T | None:
    """Block until `read` has ended, and return or raise its result. None if it takes too long."""
    backend = kv._backend  # noqa: SLF001 - as above
    if (reopen := backend.connection.reopen) is None:
        task = asyncio.create_task(read(kv), context=Context(), eager_start=True)
        return None if task.cancel() else task.result()
    outcomes: SimpleQueue[T | Exception] = SimpleQueue()

    def read_again() -> None:
        try:
            with SyncKV.open(reopen(namespace=backend.reference)) as other:
                key = backend.partition_key
                result = (other if key is None else other.partition(key)).run(read)
        except Exception as error:  # noqa: BLE001 - the caller raises it
            outcomes.put(error)
        else:
            outcomes.put(result)

    OSThread(read_again, "kvorum reading").start()
    outcome = None
    with suppress(Empty):
        outcome = outcomes.get(timeout=seconds)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome
