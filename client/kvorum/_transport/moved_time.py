"""What the client knows of `kvorum.testing.advance`, which moves the time of a store in memory."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final
from weakref import WeakMethod

from kvorum._base.platform.system import steady_ns

_ZERO: Final = timedelta()

type Listener = Callable[[], asyncio.Task[None] | None]
"""A bound method. It may return a task, for which `advance` waits."""


class MovedTime:
    """The time that a test has added to one store, and the objects that have to learn of it."""

    def __init__(self, *, can_move: bool) -> None:
        self.seconds = 0.0
        """The sum of all steps."""
        self.epoch_ns: int | None = None
        """The time of the store when `steady_ns` was 0. None until the first step."""
        self._can_move = can_move
        self._listeners: set[WeakMethod[Listener]] = set()

    def ahead(self) -> timedelta:
        """How far the store is ahead of `datetime.now`. Zero if its time was never moved."""
        if self.epoch_ns is None:
            return _ZERO
        return datetime.fromtimestamp((self.epoch_ns + steady_ns()) / 1e9, UTC) - datetime.now(UTC)

    def add_listener(self, listener: Listener) -> None:
        """Call the method after each step, as long as its object exists."""
        if self._can_move:
            self._listeners.add(WeakMethod(listener, self._listeners.discard))

    async def notify(self, seconds: float, epoch_ns: int) -> None:
        """Record a step that the store has made, and call the listeners."""
        self.seconds, self.epoch_ns = self.seconds + seconds, epoch_ns
        listeners = filter(None, (listener() for listener in self._listeners.copy()))
        if tasks := [task for listener in listeners if (task := listener()) is not None]:
            await asyncio.wait(tasks)
