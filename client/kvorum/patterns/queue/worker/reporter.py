"""A thread that makes the calls of a worker that can block: its log and a blocking `on_outcome`.

Both usually write to stdout or stderr, whose reader can be slow or stopped. The event loop must not
wait for it, because it renews the leases.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final, Self

from kvorum.toolkit import OSThread, ProcessStamp, SimpleQueue

_LOGGERS: Final = tuple(
    logging.getLogger(f"kvorum.{name}") for name in ("patterns", "client", "node")
)
_BEHIND_CALLS: Final = 1000
_MAX_WAITING_CALLS: Final = 10_000
"""Beyond this number, records of the log are dropped."""
_FLUSH_SECONDS: Final = 2.0


class Reporter:
    """Runs the blocking calls of a worker in a thread, during one `async with`.

    The records that kvorum logs in any event loop are also handled in this thread.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._stamp = ProcessStamp()

    @property
    def is_behind(self) -> bool:
        """Whether so many calls are waiting that the worker should take no more jobs."""
        return self._calls.qsize() >= _BEHIND_CALLS

    def post(self, function: Callable[[], object]) -> None:
        """Call the function after all earlier ones. It has to handle its errors."""
        self._calls.put(function)

    async def flush(self, seconds: float | None) -> None:
        """Wait for all earlier calls, but not longer than this."""
        loop, is_done = asyncio.get_running_loop(), asyncio.Event()
        self.post(partial(loop.call_soon_threadsafe, is_done.set))
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await is_done.wait()

    async def __aenter__(self) -> Self:
        OSThread(self._run, "kvorum reporter").start()
        for logger in _LOGGERS:
            # Each call of a logger iterates over this list, also in other threads.
            logger.filters = [self._divert, *logger.filters]
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self.flush(_FLUSH_SECONDS)
        finally:
            for logger in _LOGGERS:
                logger.filters = [one for one in logger.filters if one != self._divert]
            self._calls.put(None)

    def _divert(self, record: Any) -> bool:
        """Return whether the logger should handle the record in the calling thread."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return True
        if self._stamp.is_inherited():
            return True
        if self._calls.qsize() < _MAX_WAITING_CALLS:
            handle = logging.getLogger(record.name).handle
            self.post(partial(copy_context().run, handle, record))
        return False

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            with suppress(BaseException):  # Even `sys.exit` in a call must not end the thread.
                call()
