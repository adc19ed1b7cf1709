"""Finds out whether a call is made by the body of a transaction.

A body belongs to the task or thread that runs it. Other tasks and threads can inherit its context,
but are no part of it. A coroutine that the body waits for in `LoopThread.call` is a part of it.

Outside of a body, a call only reads one context variable.
"""

import asyncio
import inspect
from collections.abc import Coroutine, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final

from kvorum._platform.greenlets import caller_id
from kvorum._platform.primitives import running_loop

open_bodies: Final[ContextVar[tuple["Body", ...]]] = ContextVar("open_bodies", default=())


class Body:
    """A `with` block, and the calls within it."""

    def __init__(self, scope: object, exempt: tuple[str, ...]) -> None:
        """Calls below a function whose qualified name begins with one of `exempt` do not count."""
        self.scope: Final = scope
        self._exempt = exempt
        self._callers: list[object] = []
        self._frame: FrameType | None = None
        """The function with the block. The functions that have called it exempt nothing."""

    def __enter__(self) -> None:
        here = inspect.currentframe()
        self._callers, self._frame = [_caller()], here and here.f_back
        del here  # The frame would refer to itself.
        self._outer = open_bodies.get()
        open_bodies.set((*self._outer, self))

    def __exit__(self, *_: object) -> None:
        self._callers, self._frame = [], None
        if self in open_bodies.get():  # The garbage collector closes a coroutine in any context.
            open_bodies.set(self._outer)

    def is_calling(self) -> bool:
        """Whether the current call is made by this body."""
        return _caller() in self._callers and not any(
            name.startswith(self._exempt) for name in self._functions()
        )

    def _functions(self) -> Iterator[str]:
        frame = inspect.currentframe()
        while frame is not None and frame is not self._frame:
            yield f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"
            frame = frame.f_back


def act_for_caller(coroutine: Coroutine[Any, Any, Any]) -> None:
    """Let the task that will run the coroutine be a part of the caller's bodies."""
    for body in open_bodies.get():
        if body.is_calling():
            body._callers.append(coroutine)  # noqa: SLF001 - of this module


def _caller() -> object:
    task = None if running_loop() is None else asyncio.current_task()
    return caller_id() if task is None else task.get_coro()
