"""The writes that wait while their group is overloaded.

A write in the log cannot be dropped, and everything after it has to wait for it. The log therefore
gets only the work of a fraction of a second. Further writes wait here, before they have cost much.
They start in the order of their arrival, unless they are too late by then (message.py).
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from typing import Final

from kvorum_node.machine.steps import Steps
from kvorum_node.pacing import Pacer
from kvorum_node.requests.message import Answer, Message
from kvorumpb.v1.kv_pb2 import Call

MIN_RUNNING_WRITES: Final = 256
"""So many writes may always be unanswered, so that a slow disk or network still gets batches."""
TARGET_SECONDS: Final = 0.1
"""Beyond that number, no write starts while an earlier one has been unanswered for this time."""


class Backlog:
    """The waiting and the running writes of one group."""

    def __init__(self, pacer: Pacer, start: Callable[[list[Call], Message], Steps[None]]) -> None:
        """`start` gets the writes that have waited, and runs in the `pacer`."""
        self._pacer, self._start = pacer, start
        self._waiting = deque[tuple[list[Call], Message]]()
        self._began_at = OrderedDict[object, float]()
        """One item for each message with running writes."""
        self._running_writes = 0
        self._is_scheduled = self._is_closed = False

    @property
    def must_wait(self) -> bool:
        """Whether a new write has to join the backlog."""
        return bool(self._waiting) or not self._has_room()

    def add(self, calls: list[Call], message: Message) -> None:
        self._waiting.append((calls, message))
        self._schedule()

    def running(self, count: int, message: Message) -> Message:
        """Count writes as running until the returned message has emitted their replies."""
        key, left = object(), count
        self._began_at[key] = asyncio.get_running_loop().time()
        self._running_writes += count

        def emit(answers: Iterable[Answer]) -> None:
            nonlocal left
            replies = list(answers)
            left -= len(replies)
            self._running_writes -= len(replies)
            if not left:
                del self._began_at[key]
            message.emit(replies)
            self._schedule()

        running = message.copy()
        running.emit = emit
        return running

    def close(self) -> None:
        """Start all writes, so that a replica that stops can refuse them."""
        self._is_closed = True
        self._schedule()

    def _has_room(self) -> bool:
        if self._running_writes < MIN_RUNNING_WRITES or self._is_closed:
            return True
        oldest = next(iter(self._began_at.values()))
        return asyncio.get_running_loop().time() < oldest + TARGET_SECONDS

    def _schedule(self) -> None:
        if self._waiting and not self._is_scheduled and self._has_room():
            self._is_scheduled = True
            self._pacer.run(self._start_waiting())

    def _start_waiting(self) -> Steps[None]:
        try:
            while self._waiting and self._has_room():
                yield from self._start(*self._waiting.popleft())
                yield
        finally:
            self._is_scheduled = False
