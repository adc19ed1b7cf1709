"""Simulated time: a heap of planned events, which are executed one after the other.

Rules: the time is an integer in microseconds, and advances only when an event is executed. Events
with the same time are executed in the order in which they were planned. A run therefore depends
only on the actions of its events.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final

MILLISECOND: Final = 1_000
SECOND: Final = 1_000_000

type Action = Callable[..., None]


class Scheduler:
    def __init__(self) -> None:
        self.now_us = 0
        self.events = 0
        """The number of executed events."""
        self._planned: list[tuple[int, int, Action, tuple[Any, ...]]] = []
        self._sequence = 0

    def after(self, delay_us: int, action: Action, *arguments: Any) -> None:
        """Plan an action. A negative delay counts as 0."""
        self._sequence += 1
        heappush(self._planned, (self.now_us + max(0, delay_us), self._sequence, action, arguments))

    def take(self) -> Action:
        """Execute the next event, and return its action. There is always one: clocks tick."""
        self.now_us, _, action, arguments = heappop(self._planned)
        self.events += 1
        action(*arguments)
        return action
