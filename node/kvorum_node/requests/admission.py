"""Limits the memory for large calls and replies, with a budget for each direction.

A call above limits.MAX_BATCH_BYTES is admitted by its size, before its data arrives. If it does not
fit into the budget, it is refused with `Overloaded`. A reply above this size waits until there is
room for it, and is created then. Every reservation must be released.

Smaller calls and replies are not counted: `limits.MAX_UNCOMMITTED_BYTES` limits small writes, and
small replies are created when they are sent.
"""

import asyncio
from collections import deque

from kvorum import limits
from kvorum.errors import Overloaded
from kvorum_node.requests.bulk import BulkQueue

RETRY_DELAY_MS = 250
"""How long a refused client should wait before it retries. A value of 25 MiB takes about as long to
be committed."""


class Admission:
    """The budgets of one node."""

    def __init__(self) -> None:
        self.calls = ByteBudget("MAX_CALL_BYTES_UNDER_WAY", limits.MAX_CALL_BYTES_UNDER_WAY)
        self.arrivals = ByteBudget("MAX_ARRIVAL_BYTES", limits.MAX_ARRIVAL_BYTES)
        self.replies = ByteBudget("MAX_REPLY_BYTES_UNDER_WAY", limits.MAX_REPLY_BYTES_UNDER_WAY)
        self.bulk = BulkQueue()
        self.long_reads = asyncio.Lock()
        """The long reads of all groups take turns, one in each iteration of the event loop."""


class ByteBudget:
    """A number of bytes that can be reserved, in the order of the requests. For one event loop.

    A request that is larger than the budget is admitted if nothing else is reserved.
    """

    def __init__(self, limit: str, maximum_bytes: int) -> None:
        """`limit` is the name of the maximum in kvorum.limits."""
        self.maximum_bytes = maximum_bytes
        self.reserved_bytes = 0
        self.refusals = 0
        self._limit = limit
        self._waiting: deque[tuple[int, asyncio.Future[Reservation]]] = deque()

    @property
    def is_exhausted(self) -> bool:
        """Whether no more bytes can be reserved."""
        return self.reserved_bytes >= self.maximum_bytes

    def reserve(self, size_bytes: int) -> "Reservation":
        """Reserve bytes. Raises Overloaded if there is no room, or if others are waiting for it."""
        if self._waiting or not self._has_room(size_bytes):
            raise self._overloaded()
        return self.take(size_bytes)

    def take(self, size_bytes: int) -> "Reservation":
        """Reserve bytes that are already in memory, even beyond the budget."""
        self.reserved_bytes += size_bytes
        return Reservation(self, size_bytes)

    def wait(self, size_bytes: int, *, timeout_seconds: float) -> "asyncio.Future[Reservation]":
        """Reserve bytes as soon as there is room, in the order of the requests.

        The future fails with Overloaded after the timeout. It may be cancelled.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Reservation] = loop.create_future()
        self._waiting.append((size_bytes, future))
        timer = loop.call_later(timeout_seconds, self._expire, future)
        future.add_done_callback(lambda _: timer.cancel())
        self.admit()
        return future

    def admit(self) -> None:
        """Give free bytes to waiting requests."""
        while self._waiting:
            size_bytes, future = self._waiting[0]
            if not future.done():
                if not self._has_room(size_bytes):
                    return
                future.set_result(self.take(size_bytes))
            self._waiting.popleft()

    def _expire(self, future: "asyncio.Future[Reservation]") -> None:
        if not future.done():
            future.set_exception(self._overloaded())
        self.admit()

    def _has_room(self, size_bytes: int) -> bool:
        reserved = self.reserved_bytes
        return not reserved or reserved + size_bytes <= self.maximum_bytes

    def _overloaded(self) -> Overloaded:
        self.refusals += 1
        return Overloaded(
            "the node has reached its limit for large calls and replies: retry later",
            limit=self._limit,
            maximum=self.maximum_bytes,
        )


class Reservation:
    """Reserved bytes of a budget. Leaving the context releases them."""

    __slots__ = ("_budget", "size_bytes")

    def __init__(self, budget: ByteBudget, size_bytes: int) -> None:
        self._budget = budget
        self.size_bytes = size_bytes

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.release()

    def resize(self, size_bytes: int) -> None:
        """Change the number of reserved bytes. They are already in memory, so there is no limit."""
        self._budget.reserved_bytes += size_bytes - self.size_bytes
        self.size_bytes = size_bytes

    def release(self) -> None:
        """Release the bytes. May be called several times."""
        self.resize(0)
        self._budget.admit()
