"""Runs the coroutine of a waiting thread as a task, and brings its outcome back."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from typing import Any


class Request[T]:
    """A coroutine of another thread. `ended` is called in the event loop, with this object."""

    __slots__ = ("_ended", "_task", "coroutine")

    def __init__(
        self, coroutine: Coroutine[Any, Any, T], ended: Callable[[Request[T]], None]
    ) -> None:
        self.coroutine = coroutine
        self._ended = ended
        self._task: asyncio.Task[T] | None = None

    def begin(self, loop: asyncio.AbstractEventLoop) -> None:
        self._task = loop.create_task(self.coroutine)
        self._task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        if self._task is None:  # The caller was interrupted before it has sent the request.
            self.coroutine.close()
        else:
            self._task.cancel()

    def result(self) -> T:
        """Return or raise the result of a request that has ended. Any thread may ask."""
        task, self._task = self._task, None
        if task is None or task.cancelled():
            raise CancelledError
        try:
            return task.result()
        finally:
            del task  # An error refers to this frame, and would be in a cycle with its task.

    def _on_done(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            task.exception()  # Otherwise asyncio logs the error if the caller has left.
        self._ended(self)
