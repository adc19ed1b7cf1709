"""Closes the backend and ends the thread of a connection to which nothing refers any more.

Every store, pattern, watch, lease and unfinished call refers to its connection, and keeps it open.
The backend does not. Rules of this file:

- A finalizer runs in any thread, and can interrupt code that holds a lock. It therefore only
  passes the work to the event loop of the backend, or to a new one if that has ended.
- The work has no context variables, and neither have the lasting tasks and timers of a backend. A
  variable of the program, such as Flask's `g`, could otherwise keep the store alive.
- A fork and the exit of the process wait for the stores that are ending in threads. Both could
  otherwise interrupt gRPC or RocksDB. A directory is opened after them too, because one of them
  may still own it.
- A forked process leaves the backend of its parent alone.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, override

from kvorum._base.platform import forks
from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.os_threads import after_exit_handlers, is_exiting
from kvorum._base.platform.primitives import sleep
from kvorum._base.platform.process_stamp import PerProcess, ProcessStamp
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._transport.resolver import Resolver
from kvorum.errors import KvorumError

type _Close = Callable[[], Awaitable[None]]

_WAIT_SECONDS: Final = 10.0
_LOOK_SECONDS: Final = 0.002

_ending_threads: Final = PerProcess(set[LoopThread])
_ending_tasks: Final = PerProcess(dict[asyncio.Task[None], Resolver])
"""The closings in event loops of the program, which have only weak references to their tasks."""


@dataclass(frozen=True, slots=True)
class Remains:
    """What a connection has to end. Nothing of it may refer to the connection."""

    resolver: Resolver | None
    thread: LoopThread | None
    loop: asyncio.AbstractEventLoop | None
    """The event loop of the backend, if there is no thread."""
    stamp: ProcessStamp = field(default_factory=ProcessStamp)

    def __post_init__(self) -> None:
        forks.prepare_with(_wait_for_threads)
        after_exit_handlers(_wait_for_threads)

    def end(self) -> None:
        """Begin to close the backend. This is the finalizer of the connection."""
        # Work in the background would keep gRPC running while uWSGI forks.
        if is_exiting() or forks.may_fork_unannounced():
            forks.keep(self)
        else:
            Context().run(self._end)

    def _end(self) -> None:
        resolver = self.resolver
        if self.stamp.is_inherited():
            forks.keep(self)
            resolver = None  # The thread may have started again in this process.
        if self.thread is not None:
            _end_thread(self.thread, None if resolver is None else resolver.close)
        elif resolver is not None and self.loop is not None:
            try:
                self.loop.call_soon_threadsafe(_start_closing, resolver)
            except RuntimeError:  # The event loop was closed.
                _abandon(resolver)


async def wait_for_dropped_stores() -> None:
    """Wait for the stores that are ending in threads or in this event loop, but not for ever."""
    await asyncio.sleep(0)  # A finalizer may just have asked this event loop to close a store.
    loop, end = asyncio.get_running_loop(), monotonic() + _WAIT_SECONDS
    threads = _ending_threads.get().copy()
    tasks = [task for task in _ending_tasks.get().copy() if task.get_loop() is loop]
    if tasks:
        await asyncio.wait(tasks, timeout=_WAIT_SECONDS)
    while not threads.isdisjoint(_ending_threads.get()) and monotonic() < end:  # noqa: ASYNC110 - they end in other threads
        await asyncio.sleep(_LOOK_SECONDS)


def _wait_for_threads() -> None:
    threads = {thread for thread in _ending_threads.get().copy() if not thread.is_current}
    end = monotonic() + _WAIT_SECONDS
    while not threads.isdisjoint(_ending_threads.get()) and monotonic() < end:
        sleep(_LOOK_SECONDS)


def _end_thread(thread: LoopThread, close: _Close | None) -> None:
    ending = _ending_threads.get()
    ending.add(thread)
    if close is not None:
        thread.post(_quietly(close))
    thread.stop_soon(partial(ending.discard, thread))


def _abandon(resolver: Resolver) -> None:
    with suppress(RuntimeError, OSError):  # The process can have no further thread or file.
        _end_thread(LoopThread(), resolver.root.abandon)


def _start_closing(resolver: Resolver) -> None:
    async def close() -> None:
        # If the event loop is just ending, `asyncio.run` cancels all other tasks meanwhile. It
        # would otherwise also cancel those that the backend starts in order to close.
        await asyncio.sleep(0)
        await resolver.close()

    ending = _ending_tasks.get()
    for earlier in ending.copy():  # `loop.close` may have cut off an earlier closing.
        if earlier.get_loop().is_closed() and (left := ending.pop(earlier, None)) is not None:
            _abandon(left)
    loop = asyncio.get_running_loop()
    task = _Closing(_quietly(close), loop=loop, name="kvorum dropped store", eager_start=True)
    ending[task] = resolver
    task.add_done_callback(ending.pop)


async def _quietly(close: _Close) -> None:
    with suppress(KvorumError):  # Nobody is left who could handle the error.
        await close()


class _Closing(asyncio.Task[None]):
    """A task that `asyncio.run` completes instead of cancelling it.

    The last reference to a store often ends with the main coroutine of its event loop.
    """

    @override
    def cancel(self, msg: Any | None = None) -> bool:
        """Only `asyncio.run` cancels tasks while their event loop has stopped."""
        return self.get_loop().is_running() and super().cancel(msg)

    @override
    def __del__(self) -> None:
        """Do not report that the task is pending. The program may never run its loop again."""
