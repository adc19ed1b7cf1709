"""Flags that ask a worker to stop, and the flag that SIGTERM and Ctrl-C set.

A flag is polled. So it can be any kind of event, and any thread or signal handler can set it.
"""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Protocol, runtime_checkable

from kvorum.patterns.shared.arguments import check_type
from kvorum.toolkit import set_signal_handler, steady_ns

POLL_SECONDS: Final = 0.05
_ECHO_NS: Final = 50_000_000
"""Signals within this time count once. Programs such as `timeout` send one signal to the process,
and the same one to its process group."""
_EXIT_SECONDS: Final = 3.0
"""How long a stopped worker has to close its stores, and for its `atexit` functions."""


@runtime_checkable
class StopFlag(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`, or any object with this method."""

    def is_set(self) -> bool: ...


def check_stop(stop: StopFlag | None) -> None:
    if stop is not None:
        check_type("stop", stop, StopFlag, "an object with is_set(), such as an Event")


async def unless_stopped[T](work: Awaitable[T], stop: StopFlag | None) -> T | None:
    """Return the result of the work. If the flag is set first, cancel it and return None."""
    if stop is None:
        return await work
    loop, block = asyncio.get_running_loop(), asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def poll() -> None:
        nonlocal timer
        if stop.is_set():
            block.reschedule(loop.time())
        else:
            timer = loop.call_later(POLL_SECONDS, poll)

    timer = loop.call_later(POLL_SECONDS, poll)
    try:
        async with block:
            return await work
    except TimeoutError:
        if not block.expired():
            raise
        return None
    finally:
        timer.cancel()


class _Signals:
    """The flag of all workers that run in the main thread. The second signal ends the process."""

    def __init__(self) -> None:
        self.workers = 0
        self._received_ns: int | None = None
        self._replaced: dict[int, Any] = {}

    def is_set(self) -> bool:
        return self._received_ns is not None

    def install(self) -> None:
        self._received_ns = None
        for number in (signal.SIGTERM, signal.SIGINT):
            # A shell lets its background jobs ignore Ctrl-C. None is a handler outside of Python.
            if signal.getsignal(number) not in (signal.SIG_IGN, None):
                self._replaced[number] = set_signal_handler(number, self._receive)

    def restore(self) -> None:
        while self._replaced:
            signal.signal(*self._replaced.popitem())

    def _receive(self, number: int, _: object) -> None:
        if self._received_ns is None:
            self._received_ns = steady_ns()
        elif steady_ns() - self._received_ns > _ECHO_NS:
            os._exit(128 + number)


_signals: Final = _Signals()


@contextmanager
def stop_or_signals(stop: StopFlag | None) -> Iterator[StopFlag]:
    """Yield `stop`. Without it, yield a flag that SIGTERM and SIGINT set during the block.

    Only the main thread can handle signals. In other threads, this flag is never set.
    """
    check_stop(stop)
    if stop is not None or not _is_main_thread():
        yield asyncio.Event() if stop is None else stop
        return
    _signals.workers += 1
    try:
        if _signals.workers == 1:
            _signals.install()
        yield _signals
    finally:
        _signals.workers -= 1
        if not _signals.workers:
            _signals.restore()


def limit_exit() -> None:
    """If a signal has stopped the worker of a command, end the process soon, with status 0.

    Python would wait for what the handlers of released jobs have left: threads, such as those of
    `asyncio.to_thread`, and tasks that ignore their cancellation.
    """
    if not _signals.is_set():
        return
    timer = threading.Timer(_EXIT_SECONDS, os._exit, [0])
    timer.daemon = True
    timer.start()
    with suppress(OSError, ValueError):
        sys.stdout.flush()


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
