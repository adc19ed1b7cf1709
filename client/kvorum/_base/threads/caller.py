"""The caller of a coroutine: a task, or a thread that has called `SyncKV.run`.

A coroutine can begin in such a thread. It moves to the event loop when it suspends for the first
time. Calls of the store do not suspend there (_transport/connection.py), so it may never have to
move.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextvars import ContextVar
from typing import Any, Final, cast
from weakref import ref

from kvorum._base.platform.greenlets import Mailbox
from kvorum.errors import Closed

_served: Final[ContextVar[tuple[ref[asyncio.Task[Any]], int] | None]] = ContextVar(
    "_served", default=None
)
"""The task that runs for a thread, and the ID of this thread. Tasks that the task creates inherit
the value, so the task has to be compared. Timers inherit it too, and keep it when they are
cancelled. The reference is therefore weak: the result of the task can refer to the store."""

_is_in_caller: Final = ContextVar("_is_in_caller", default=False)

_mailbox: Final[ContextVar[Callable[[], Mailbox | None]]] = ContextVar(
    "_mailbox", default=lambda: None
)
"""A weak reference to the mailbox of the thread that waits for the current task."""


def waits_at(box: Mailbox) -> None:
    """Announce that this thread waits for the next coroutine that it sends to an event loop."""
    _mailbox.set(ref(box))


def run_in_caller(function: Callable[[], None]) -> None:
    """Let the thread that waits for the current task run the function. Without one, run it now."""
    if (box := _mailbox.get()()) is None:
        function()
    else:
        box.put(function)


def start_in_caller[T](work: Awaitable[T], run_in_loop: Callable[[Awaitable[T]], T]) -> T:
    """Run the work in this thread until it awaits `enter_event_loop`, and the rest in the loop.

    If the event loop has ended, `enter_event_loop` raises `Closed`, and the work continues here.
    """
    steps, was_in_caller = work.__await__(), _is_in_caller.get()
    try:
        _is_in_caller.set(True)
        next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        _is_in_caller.set(was_in_caller)
    rest = _Rest(steps)
    try:
        return run_in_loop(rest)
    except Closed as error:
        if not rest.is_awaited:
            try:
                steps.throw(error)
            except StopIteration as end:
                return cast("T", end.value)
        raise


async def enter_event_loop() -> None:
    """Continue in the event loop of the store, if `start_here` has begun the work in a thread."""
    if _is_in_caller.get():
        await asyncio.sleep(0)


class _Rest[T]:
    """A coroutine that has begun. `await` refuses the coroutine itself."""

    def __init__(self, steps: Generator[Any, Any, T]) -> None:
        self._steps = steps
        self.is_awaited = False

    def __await__(self) -> Generator[Any, Any, T]:
        self.is_awaited = True
        return self._steps


async def run_for[T](thread: int, work: Callable[[], Awaitable[T]]) -> T:
    """Remember that the current task runs for this thread, and do the work."""
    task = asyncio.current_task()
    assert task is not None  # noqa: S101 - a coroutine that runs has one
    _served.set((ref(task), thread))
    return await work()


def current_caller() -> asyncio.Task[object] | int:
    """Return the thread for which the current task runs, or else the task itself.

    The start and the end of a `with` block run in different tasks, but for the same thread.
    """
    task, served = asyncio.current_task(), _served.get()
    assert task is not None  # noqa: S101 - a coroutine that runs has one
    return served[1] if served is not None and served[0]() is task else task
