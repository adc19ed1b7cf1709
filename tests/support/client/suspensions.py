"""Cancels a program at a chosen moment, so that a test can try all moments one after another.

There is a moment at each suspension of the program, and of the tasks that it has started. There is
another one when a wait of the program has ended, but the program has not continued yet.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from typing import Any, Literal

import anyio

type Means = Literal["task", "scope"]
"""`Task.cancel` interrupts one `await`. A scope of anyio also interrupts every further one."""

type Program = Coroutine[Any, Any, object]

_on_moment: ContextVar[Callable[[], None] | None] = ContextVar("_on_moment", default=None)


async def cancel_at(moment: int, means: Means, program: Program) -> bool:
    """Run the program, and cancel it at this moment. Return False if it has ended before."""
    loop, scope, moments = asyncio.get_running_loop(), anyio.CancelScope(), 0
    has_ended = was_cancelled = False

    def count() -> None:
        nonlocal moments, was_cancelled
        moments += 1
        if moments == moment and not has_ended:
            was_cancelled = True
            (task if means == "task" else scope).cancel()

    async def run() -> None:
        nonlocal has_ended
        _on_moment.set(count)
        with scope:
            try:
                await _Observed(program, count, also_after_waits=True)
            finally:
                has_ended = True

    task = asyncio.create_task(run())
    loop.set_task_factory(_create_task)
    try:
        await asyncio.wait([task])
    finally:
        loop.set_task_factory(None)
    try:
        task.result()  # After this, the task no longer refers to the frames of the program.
    except asyncio.CancelledError:
        assert was_cancelled
    return was_cancelled


def _create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    if (count := _on_moment.get()) is not None:
        work = _Observed(work, count)
    return asyncio.Task(work, loop=loop, **options)


class _Observed(Coroutine[Any, Any, Any]):
    """A coroutine that reports its suspensions."""

    def __init__(
        self, work: Program, report: Callable[[], None], *, also_after_waits: bool = False
    ) -> None:
        self._work = work
        self._report = report
        self._also_after_waits = also_after_waits

    def send(self, value: Any = None) -> Any:
        return self._suspend(self._work.send(value))

    def throw(self, *error: Any) -> Any:
        try:
            return self._suspend(self._work.throw(*error))
        finally:
            del error  # Its traceback refers to this frame, and would keep the program alive.

    __next__ = send

    def __await__(self) -> Generator[Any, Any, Any]:
        return self

    def __repr__(self) -> str:
        return repr(self._work)

    def _suspend(self, awaited: asyncio.Future[Any] | None) -> Any:
        self._report()
        if self._also_after_waits and awaited is not None:
            report = self._report
            awaited.add_done_callback(lambda _: report())
        return awaited
