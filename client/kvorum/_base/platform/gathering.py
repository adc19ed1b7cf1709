"""What a task waits for in `asyncio.gather`. asyncio has no public way to ask this."""

import asyncio
import inspect
from collections.abc import Sequence
from types import FrameType
from typing import Any


def gathered_by(waiting: object) -> tuple[Sequence[object], list[FrameType]]:
    """Return the futures that a task waits for in `asyncio.gather`, and the task's frames.

    The outermost frame is first. Both are empty if the task waits for something else, or if some
    of its frames are hidden, for example by an asynchronous generator.
    """
    future: Any = getattr(waiting, "_fut_waiter", None)
    children = getattr(future, "_children", ())
    if not (children and isinstance(waiting, asyncio.Task)):
        return (), []
    frames: list[FrameType] = []
    awaited: Any = waiting.get_coro()
    while inspect.iscoroutine(awaited) and awaited.cr_frame is not None:
        frames.append(awaited.cr_frame)
        awaited = awaited.cr_await
    return (children, frames) if type(awaited) is type(future.__await__()) else ((), [])
