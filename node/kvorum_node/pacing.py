"""Divides long work into slices, so that the event loop can serve heartbeats in between.

A slice is measured with the clock of the event loop. It therefore includes all costs, also those
that no counter shows: tombstones in RocksDB, a cold cache, a slow processor. A slice ends after the
step in which its time has passed, so each step must be short.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from heapq import heappop, heappush
from itertools import count
from typing import Final
from weakref import WeakKeyDictionary

from kvorum_node.load import scan_stalls, stalls

SLICE_SECONDS: Final = 0.01

_NEGLIGIBLE_SECONDS: Final = 0.001
"""If a Pacer has used less time than this, it counts this time towards later iterations instead of
resetting it, which saves a callback."""


_MAX_SLICES: Final = 4
"""The maximum number of full slices in one iteration of the event loop. If more pacers are busy, as
on a node with many groups, their slices become shorter."""


@dataclass(slots=True)
class _Crowd:
    """The pacers of one event loop."""

    busy_pacers: int = 0


_crowds: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _Crowd]] = WeakKeyDictionary()


def begin_slice(slices: float = 1) -> Callable[[], bool]:
    """Returns a function that tells whether the time of the slice, or of several, has passed."""
    now = asyncio.get_running_loop().time
    until = now() + slices * SLICE_SECONDS
    return lambda: now() >= until


async def run_in_slices(
    steps: Iterable[object], after_pause: Callable[[], None] = lambda: None
) -> None:
    """Run all steps of a scan, and let the event loop do other work after each slice."""
    remaining = iter(steps)
    while True:
        must_pause = begin_slice()
        with stalls, scan_stalls:
            if not any(must_pause() for _ in remaining):
                return
        await asyncio.sleep(0)
        after_pause()


class Pacer:
    """Lets any number of jobs share one slice per iteration of the event loop.

    A job is either an iterator of steps, which is passed to `run`, or a short block in a task:

        while pacer.is_spent:
            await asyncio.sleep(0)
        with pacer:
            ...

    A block that reads the state needs its own `with stalls:`, which costs two system calls.
    """

    def __init__(self) -> None:
        self._used_seconds = 0.0
        self._began = 0.0
        self._waiting: deque[Iterator[None]] = deque()
        self._is_scheduled = False

    @property
    def is_spent(self) -> bool:
        """Whether further jobs must wait for the next iteration."""
        return self._is_scheduled and self._used_seconds > self._slice_seconds()

    @property
    def is_idle(self) -> bool:
        """Whether all jobs of `run` are complete."""
        return not self._waiting

    def run(self, steps: Iterator[None]) -> None:
        """Run a job after all earlier ones: at once, as far as there is time."""
        waiting = self._waiting
        waiting.append(steps)
        if len(waiting) == 1 and not self.is_spent:
            self._work()

    def __enter__(self) -> None:
        self._began = self._now()

    def __exit__(self, *_: object) -> None:
        self._use(self._now() - self._began)

    @cached_property
    def _now(self) -> Callable[[], float]:
        """The clock of the loop. Looking up the loop for each job would cost a system call."""
        return asyncio.get_running_loop().time

    @cached_property
    def _crowd(self) -> _Crowd:
        return _crowds.setdefault(asyncio.get_running_loop(), _Crowd())

    def _slice_seconds(self) -> float:
        busy = self._crowd.busy_pacers
        return SLICE_SECONDS if busy <= _MAX_SLICES else SLICE_SECONDS * _MAX_SLICES / busy

    def _work(self) -> None:
        """Run jobs for one slice. A job that raises an exception has no further steps."""
        now, waiting = self._now, self._waiting
        began = now()
        until = began + self._slice_seconds()
        try:
            with stalls:
                while True:
                    for _ in waiting[0]:
                        if now() >= until:
                            return
                    waiting.popleft()
                    if not waiting or now() >= until:
                        return
        finally:
            self._use(now() - began)

    def _use(self, seconds: float) -> None:
        self._used_seconds += seconds
        used = self._used_seconds
        is_due = self._waiting or used > _NEGLIGIBLE_SECONDS or used > SLICE_SECONDS
        if is_due and not self._is_scheduled:
            self._is_scheduled = True
            self._crowd.busy_pacers += 1
            asyncio.get_running_loop().call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        self._is_scheduled, self._used_seconds = False, 0.0
        self._crowd.busy_pacers -= 1
        if self._waiting:
            self._work()


class Trickle:
    """Calls a few functions in each iteration of the event loop, and all that are overdue.

    This is for functions that only wake a task, so that a Pacer cannot measure their cost.
    """

    def __init__(self, per_iteration: int) -> None:
        self._per_iteration = per_iteration
        self._waiting: list[tuple[float, int, Callable[[], None]]] = []
        """A heap by deadline."""
        self._numbers = count()

    def add(self, function: Callable[[], None], *, within_seconds: float) -> None:
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._work)
        heappush(self._waiting, (loop.time() + within_seconds, next(self._numbers), function))

    def _work(self) -> None:
        loop, waiting, due = asyncio.get_running_loop(), self._waiting, list[Callable[[], None]]()
        while waiting and (len(due) < self._per_iteration or waiting[0][0] <= loop.time()):
            due.append(heappop(waiting)[2])
        if waiting:
            loop.call_soon(self._work)
        for function in due:
            function()
