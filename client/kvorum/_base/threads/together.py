"""Runs several blocking functions in one thread, and sends their calls to the event loop at once.

A function that is about to wait for the event loop leaves its coroutine in a batch, and calls the
next function instead. The last function runs the batch. Then the functions return, from the last
to the first:

    first function      limiter.check(user)     adds its coroutine to the batch
      second function   cache.get("page")       adds its coroutine
        third function  views.add()             adds its coroutine, and waits for all three

Each function runs exactly once and gets real results, without further threads.

Rules of this file:

- No coroutine begins before its batch is complete, and a batch ends before any of its functions
  continues. A function therefore never waits for work that another function has only begun.
- Only the first call of a function can join a batch. After that call, the function may hold a lock
  that the next function needs.
- A call that runs callbacks in the calling thread never joins a batch. Later functions would still
  be inside their `with` blocks, and a callback would see their values in a `threading.local`. Such
  a call begins in the calling thread if it can, so that its first read joins the batch.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import Any, Final

from kvorum._base.platform.greenlets import Mailbox, caller_id, mailbox
from kvorum._base.threads.caller import waits_at
from kvorum.errors import KvorumError

type Wait = Callable[[Coroutine[Any, Any, None], Mailbox], None]
"""`LoopThread.call` of one event loop."""

_BATCH_CALLS: Final = 32
"""Each call of a batch keeps about ten frames on the stack, and Python allows 1,000."""

_current: Final[ContextVar[Together | None]] = ContextVar("_current", default=None)


def joinable(wait: Wait) -> Together | None:
    """Return the object whose batch the caller's next call of this event loop can join."""
    together = _current.get()
    return together if together is not None and together.is_open_for(wait) else None


def is_in_together() -> bool:
    return _current.get() is not None


def stay_alone() -> None:
    """Keep the remaining calls of the caller's function out of the batch."""
    if (together := _current.get()) is not None:
        together.close_for_caller()


class Together:
    """One call of `SyncKV.together`."""

    def __init__(self, functions: Sequence[Callable[[], object]], wait: Wait) -> None:
        self._wait = wait
        self._caller = caller_id()
        self._context = copy_context()
        self._not_begun = deque(enumerate(functions))
        self._results: list[Any] = [None] * len(functions)
        self._errors: dict[int, Exception] = {}
        self._interruption: BaseException | None = None
        """The exception that has ended the wait for a batch, or that is no `Exception`."""
        self._batch = _Batch()
        self._is_open = False
        """Whether the function that has begun last is running, and has made no call yet."""

    def run(self) -> tuple[Any, ...]:
        """Run all functions. Return their results, or raise the error of the first that fails."""
        stay_alone()
        while self._not_begun:
            self._run_next()
        if self._interruption is not None:
            raise self._interruption
        if self._errors:
            (_, first), *others = sorted(self._errors.items())
            for index, other in others:
                first.add_note(f"Function {index + 1} of together() has also failed: {other!r}")
            raise first
        return tuple(self._results)

    def is_open_for(self, wait: Wait) -> bool:
        # Tasks and other threads can inherit `_current`, so the caller has to be compared.
        return self._is_open and wait == self._wait and caller_id() == self._caller

    def close_for_caller(self) -> None:
        if caller_id() == self._caller:
            self._is_open = False

    def call[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Like `LoopThread.call`, but run the next functions before the coroutine begins."""
        self._is_open = False
        batch = self._batch
        call = batch.add(coroutine)
        try:
            while batch is self._batch and self._not_begun and len(batch.calls) < _BATCH_CALLS:
                self._run_next()
            if not batch.has_ended:
                self._batch = _Batch()
                batch.run(self._wait)
        except KvorumError as error:  # The event loop has refused the batch.
            batch.fail(error)
        except BaseException as error:  # noqa: BLE001 - each call of the batch raises it
            self._interrupt(error)
            batch.fail(error)
        result: T = call.result(batch.error)
        return result

    def _run_next(self) -> None:
        index, function = self._not_begun.popleft()
        context = self._context.copy()
        context.run(_current.set, self)
        try:
            self._is_open = True
            self._results[index] = context.run(function)
        except Exception as error:  # noqa: BLE001 - raised after all functions have ended
            self._errors[index] = error
        except BaseException as error:
            self._interrupt(error)
            raise
        finally:
            self._is_open = False

    def _interrupt(self, error: BaseException) -> None:
        self._interruption = error
        self._not_begun.clear()


class _Call:
    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.coroutine: Final = coroutine
        self.context: Final = copy_context()
        self.task: asyncio.Task[Any] | None = None

    def result(self, error_of_batch: BaseException | None) -> Any:
        if error_of_batch is not None:
            raise error_of_batch
        if self.task is None or self.task.cancelled():
            raise CancelledError
        return self.task.result()


class _Batch:
    """Coroutines that begin in one iteration of the event loop, so that they share a message."""

    def __init__(self) -> None:
        self.calls: Final[list[_Call]] = []
        self.has_ended = False
        self.error: BaseException | None = None
        """Why the batch as a whole has failed."""
        self._unclaimed = [self.calls]
        """The event loop takes the calls to start them, or else the caller to close them."""

    def add(self, coroutine: Coroutine[Any, Any, Any]) -> _Call:
        self.calls.append(call := _Call(coroutine))
        return call

    def run(self, wait: Wait) -> None:
        box = mailbox()
        for call in self.calls:
            call.context.run(waits_at, box)
        wait(self._gather(), box)
        self.has_ended = True

    def fail(self, error: BaseException) -> None:
        self.has_ended, self.error = True, error
        for call in self._claim():
            call.coroutine.close()

    async def _gather(self) -> None:
        tasks = []
        for call in self._claim():
            call.task = asyncio.create_task(call.coroutine, context=call.context)
            tasks.append(call.task)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _claim(self) -> list[_Call]:
        with suppress(IndexError):
            return self._unclaimed.pop()
        return []
