"""Finds out whether a call is made by the body of a transaction.

A body belongs to the task or thread that runs it. Other tasks and threads can inherit its context,
but are no part of it. Neither is a signal handler that interrupts it. A coroutine that the body
waits for in `LoopThread.call` or `asyncio.gather` is a part of it.

Outside of a body, a call only reads one context variable.
"""

import asyncio
import inspect
from collections.abc import Coroutine, Iterable, Iterator
from contextvars import ContextVar
from itertools import takewhile
from types import FrameType
from typing import Any, Final

from kvorum._base.platform.gathering import gathered_by
from kvorum._base.platform.greenlets import caller_id
from kvorum._base.platform.primitives import running_loop
from kvorum._base.platform.signals import is_signal_handler

open_bodies: Final[ContextVar[tuple[Body, ...]]] = ContextVar("open_bodies", default=())


class Body:
    """A `with` block, and the calls within it."""

    def __init__(self, scope: object, exempt: tuple[str, ...]) -> None:
        """Calls below a function whose qualified name begins with one of `exempt` do not count."""
        self.scope: Final = scope
        self._exempt = exempt
        self._callers: list[object] = []
        self._task: asyncio.Task[Any] | None = None
        self._frame: FrameType | None = None
        """The function with the block. The functions that have called it exempt nothing."""

    def __enter__(self) -> None:
        here = inspect.currentframe()
        self._callers, self._frame = [_caller()], here and here.f_back
        del here  # The frame would refer to itself.
        self._task = _current_task()
        self._outer = open_bodies.get()
        open_bodies.set((*self._outer, self))

    def __exit__(self, *_: object) -> None:
        self._callers, self._task, self._frame = [], None, None
        if self in open_bodies.get():  # The garbage collector closes a coroutine in any context.
            open_bodies.set(self._outer)

    def is_calling(self) -> bool:
        """Whether the current call is made by this body."""
        if _caller() in self._callers:
            return not (
                self._is_exempt(self._stack()) or any(map(is_signal_handler, self._stack()))
            )
        own, task = self._task, _current_task()
        if own is None or task is None or self._is_exempt(self._stack()):
            return False
        return self._gathers(own, task)

    def _gathers(self, waiting: object, task: asyncio.Task[Any]) -> bool:
        """Whether `waiting` waits for the task in `gather`, and not below an exempt function."""
        children, frames = gathered_by(waiting)
        if self._is_exempt(takewhile(lambda one: one is not self._frame, reversed(frames))):
            return False
        return task in children or any(self._gathers(child, task) for child in children)

    def _is_exempt(self, frames: Iterable[FrameType]) -> bool:
        names = (f"{one.f_globals.get('__name__')}.{one.f_code.co_qualname}" for one in frames)
        return any(name.startswith(self._exempt) for name in names)

    def _stack(self) -> Iterator[FrameType]:
        frame = inspect.currentframe()
        while frame is not None and frame is not self._frame:
            yield frame
            frame = frame.f_back


def act_for_caller(coroutine: Coroutine[Any, Any, Any]) -> None:
    """Let the task that will run the coroutine be a part of the caller's bodies."""
    for body in open_bodies.get():
        if body.is_calling():
            body._callers.append(coroutine)  # noqa: SLF001 - of this module


def _caller() -> object:
    task = _current_task()
    return caller_id() if task is None else task.get_coro()


def _current_task() -> asyncio.Task[Any] | None:
    return None if running_loop() is None else asyncio.current_task()
