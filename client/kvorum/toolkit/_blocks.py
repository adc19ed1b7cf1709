"""Runs the `with` block of a thread on an asynchronous context manager, such as a lock.

_base/threads/blocks.py explains how the block ends even if a signal handler interrupts the thread.
"""

from collections.abc import Awaitable
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, cast

from kvorum._base.threads.blocks import Block, enter
from kvorum.sync import SyncKV
from kvorum.toolkit._stores import thread_of


def enter_block[T](kv: SyncKV, manager: AbstractAsyncContextManager[T, Any]) -> T:
    """Enter an asynchronous context manager in the event loop. Call this in `__enter__`."""
    return enter(thread_of(kv), manager)


def leave_block[Suppresses: bool | None](
    kv: SyncKV, manager: AbstractAsyncContextManager[Any, Suppresses], *outcome: Any
) -> Suppresses:
    """Leave the context manager. Call this in `__exit__`, with its three arguments."""
    return cast("Suppresses", Block(thread_of(kv), manager).leave(*outcome))


class Acquirable[T](Protocol):
    def acquire(self) -> Awaitable[T | None]: ...

    def release(self, held: T) -> Awaitable[object]: ...


def acquire[T](kv: SyncKV, lock: Acquirable[T]) -> T | None:
    """Run `lock.acquire()` in the event loop. If the caller is interrupted, release the lock."""
    # Not `cast`: a signal handler can run at the beginning of each function.
    held: T | None = Block(thread_of(kv), _Acquisition(lock)).enter()
    return held


class _Acquisition[T]:
    def __init__(self, lock: Acquirable[T]) -> None:
        self._lock = lock
        self._held: T | None = None

    async def __aenter__(self) -> T | None:
        self._held = await self._lock.acquire()
        return self._held

    async def __aexit__(self, *_: object) -> None:
        if self._held is not None:
            await self._lock.release(self._held)
