"""Times the calls of a worker, and records how they end.

The code of a worker is written once, as coroutines, for both APIs. The coroutines of a blocking
worker never suspend, so they run in a thread without an event loop, as in a WSGI server.
"""

import asyncio
import inspect
import logging
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from kvorum.errors import KvorumError, QuotaExceeded

SLOW_SECONDS: Final = 0.5
"""Longer calls are logged."""

log = logging.getLogger("drill")


@dataclass(slots=True)
class Call:
    """One call of the public API. Times are those of `time.monotonic`, which processes share."""

    name: str
    worker: str
    """The kind of worker and its namespace, such as "new blocking, shop"."""
    began: float
    ended: float = 0.0
    error: str = ""
    """The class of the error. The log has its message."""
    wrong: str = ""
    """Why the result is wrong. Empty if it is right."""

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    def __str__(self) -> str:
        return f"{self.name} ({self.worker})"


class CallFailedError(Exception):
    """Ends a step of a worker. The error of the call is already recorded."""


class Caller:
    """Makes the calls of one worker, one at a time, and appends them to `calls`."""

    def __init__(self, worker: str, calls: list[Call], *, blocks: bool) -> None:
        self._worker, self._calls, self.blocks = worker, calls, blocks

    async def call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        owner = f"{type(function.__self__).__name__}." if inspect.ismethod(function) else ""
        self._last = call = Call(owner + function.__name__, self._worker, time.monotonic())
        try:
            result = function(*arguments, **options)
            return await result if inspect.isawaitable(result) else result
        except KvorumError as error:
            call.error = type(error).__name__
            # A full store refuses thousands of calls, which would hide all other lines.
            level = logging.DEBUG if isinstance(error, QuotaExceeded) else logging.ERROR
            log.log(level, "failed call: %s: %s: %s", call, call.error, error)
            raise CallFailedError from error
        finally:
            call.ended = time.monotonic()
            self._calls.append(call)
            if call.seconds > SLOW_SECONDS:
                log.warning("slow call: %s ended after %.2f s", call, call.seconds)

    def expect(self, condition: bool, otherwise: str) -> None:
        """Mark the result of the last call as wrong, unless the condition is true."""
        if not condition:
            self._last.wrong = otherwise
            log.error("wrong result: %s: %s", self._last, otherwise)

    async def sleep(self, seconds: float) -> None:
        if self.blocks:
            time.sleep(seconds)  # noqa: ASYNC251 - this thread has no event loop
        else:
            await asyncio.sleep(seconds)

    def callback(self, function: Callable[[], Coroutine[Any, Any, object]]) -> Callable[[], object]:
        """Return the function in the form that the API of this worker expects."""
        return (lambda: _run_without_loop(function())) if self.blocks else function

    async def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run the code of the worker, in a thread if it blocks."""
        with suppress(CallFailedError):
            await (asyncio.to_thread(_run_without_loop, work) if self.blocks else work)


def _run_without_loop(work: Coroutine[Any, Any, object]) -> object:
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a blocking worker has used asyncio")
