"""Limits the memory for calls, replies and events, with one budget for all connections of a node.

The budget has three pools: calls, arriving unary requests, and replies with events. A pool grows
into free memory, but leaves a quarter of the budget to each other pool. Clients that do not read
their replies therefore cannot block the writes of others.

Replies and events are separate shares of their pool. Each can always use an eighth of the budget,
because a watch may stay unread for any time, and gRPC cannot take its last message back.

Open watches have memory of their own, but take a quarter of it from the budget.

A call that does not fit waits or is refused with `Overloaded`. The reply to a read and the event of
a watch wait until there is room, and are created then. Every reservation must be released.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager

from kvorum import limits
from kvorum.errors import Overloaded

DEFAULT_BUDGET_BYTES = 256 * limits.MIB

RETRY_DELAY_MS = 250
"""How long a refused client should wait before it retries. A value of 25 MiB takes about as long to
be committed."""

SMALL_BYTES = 16 * limits.KIB
"""A stream may always send a message of this size, which is less than gRPC needs for the stream."""

WATCH_STREAM_BYTES = 32 * limits.KIB
"""The memory of an idle stream of watches, in Python and in gRPC."""
WATCH_BYTES = limits.KIB
"""The memory of an idle watch on a stream, without its keys."""


class WatchMemory:
    """The memory of the open watches of all groups, and of their streams."""

    def __init__(self, maximum_bytes: int) -> None:
        self.maximum_bytes = maximum_bytes
        self.reserved_bytes = 0
        self.refusals = 0
        self.added_bytes = 0
        """The sum of all reservations, including those that have ended."""

    def reserve(self, size_bytes: int) -> None:
        """Count a new watch. Raises Overloaded if it does not fit."""
        if self.reserved_bytes + size_bytes > self.maximum_bytes:
            self.refusals += 1
            raise Overloaded(
                f"the watches of this node use all their memory ({self.maximum_bytes // limits.MIB}"
                " MiB): watch one prefix instead of many keys, close watches, or raise the setting"
                " memory_bytes of the nodes",
                limit="memory_bytes",
                maximum=self.maximum_bytes,
            )
        self._add(size_bytes)

    def _add(self, size_bytes: int) -> None:
        self.reserved_bytes += size_bytes
        self.added_bytes += size_bytes

    def release(self, size_bytes: int) -> None:
        self.reserved_bytes -= size_bytes

    @contextmanager
    def stream(self) -> Iterator[None]:
        """Count a stream. Only its watches are refused, so that others on it can continue."""
        self._add(WATCH_STREAM_BYTES)
        try:
            yield
        finally:
            self.release(WATCH_STREAM_BYTES)


class Budget:
    """The budget of one node."""

    def __init__(self, budget_bytes: int = DEFAULT_BUDGET_BYTES) -> None:
        shares: list[Share] = []
        self.watches = watches = WatchMemory(budget_bytes * 4 // 3)  # a third of memory_bytes
        self.calls = Share("MAX_CALL_BYTES_UNDER_WAY", budget_bytes, shares, watches)
        self.arrivals = Share("MAX_ARRIVAL_BYTES", budget_bytes, shares, watches)
        self.replies = Share("MAX_REPLY_BYTES_UNDER_WAY", budget_bytes, shares, watches)
        self.events = Share("MAX_REPLY_BYTES_UNDER_WAY", budget_bytes, shares, watches)


class Share:
    """A part of a budget, in which bytes can be reserved. For one event loop."""

    def __init__(
        self, limit: str, budget_bytes: int, shares: list[Share], watches: WatchMemory
    ) -> None:
        """Join the `shares` of a budget. `limit` names the most that this share may ever use.

        Shares with the same `limit` form a pool.
        """
        self.reserved_bytes = 0
        self.refusals = 0
        self._limit = limit
        self._limit_bytes: int = getattr(limits, limit)
        self._budget_bytes: int = budget_bytes
        self._least_bytes: int = min(self._limit_bytes, budget_bytes // 8)
        self._shares = shares
        self._watches = watches
        self._waiting: deque[tuple[int, asyncio.Future[Reservation]]] = deque()
        shares.append(self)

    @property
    def maximum_bytes(self) -> int:
        """The size of the share, which depends on how much the other shares use now."""
        budget_bytes = self._budget_bytes - self._watches.reserved_bytes // 4
        pools, quarter = Counter[str](), budget_bytes // 4
        for share in self._shares:
            pools[share._limit] += share.reserved_bytes  # noqa: SLF001 - an object of this class
        rest_of_pool = pools.pop(self._limit) - self.reserved_bytes
        left = budget_bytes - sum(max(used, quarter) for used in pools.values())
        return max(self._least_bytes, min(self._limit_bytes, max(left, quarter) - rest_of_pool))

    @property
    def is_exhausted(self) -> bool:
        reserved = self.reserved_bytes
        return reserved >= self._least_bytes and reserved >= self.maximum_bytes

    def has_room(self, size_bytes: int) -> bool:
        """Whether the bytes fit. Any size fits if nothing else is reserved.

        A request may exceed the share by up to a quarter: the smaller it is, the further. Large
        messages therefore cannot use up the memory for smaller ones.
        """
        if self.reserved_bytes + size_bytes <= self._least_bytes:
            return True
        reserved, maximum = self.reserved_bytes, self.maximum_bytes
        excess = max(0, maximum // 4 - 16 * size_bytes)
        return not reserved or reserved + size_bytes <= maximum + excess

    def reserve(self, size_bytes: int) -> Reservation:
        """Reserve bytes. Raises Overloaded if there is no room, or if they would delay others."""
        if (self._waiting and size_bytes > limits.MAX_BATCH_BYTES) or not self.has_room(size_bytes):
            raise self._overloaded()
        return self.take(size_bytes)

    def take(self, size_bytes: int) -> Reservation:
        """Reserve bytes that are already in memory, even beyond the budget."""
        self.reserved_bytes += size_bytes
        return Reservation(self, size_bytes)

    def wait(self, size_bytes: int, *, timeout_seconds: float) -> asyncio.Future[Reservation]:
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

    async def acquire(self, size_bytes: int, *, timeout_seconds: float) -> Reservation:
        """Like `wait`, for a task that may be cancelled."""
        request = self.wait(size_bytes, timeout_seconds=timeout_seconds)
        try:
            return await request
        except asyncio.CancelledError:
            give_up(request)
            raise

    def admit(self) -> None:
        """Give free bytes to the waiting requests of all shares."""
        for share in self._shares:
            while waiting := share._waiting:  # noqa: SLF001 - an object of this class
                size_bytes, future = waiting[0]
                if not future.done():
                    if not share.has_room(size_bytes):
                        break
                    future.set_result(share.take(size_bytes))
                waiting.popleft()

    def _expire(self, future: asyncio.Future[Reservation]) -> None:
        if not future.done():
            future.set_exception(self._overloaded())
        self.admit()

    def _overloaded(self) -> Overloaded:
        self.refusals += 1
        return Overloaded(
            "the node has reached its memory limit for calls and replies: retry later",
            limit=self._limit,
            maximum=self.maximum_bytes,
        )


class Reservation:
    """Reserved bytes of a share. Leaving the context releases them."""

    __slots__ = ("_share", "size_bytes")

    def __init__(self, share: Share, size_bytes: int) -> None:
        self._share = share
        self.size_bytes = size_bytes

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.release()

    def resize(self, size_bytes: int) -> None:
        """Change the number of reserved bytes. They are already in memory, so there is no limit."""
        growth, self.size_bytes = size_bytes - self.size_bytes, size_bytes
        self._share.reserved_bytes += growth
        if growth < 0:
            self._share.admit()

    def move_to(self, share: Share) -> None:
        """Count the bytes in another share of the same budget."""
        self._share.reserved_bytes -= self.size_bytes
        share.reserved_bytes += self.size_bytes
        self._share = share
        share.admit()

    def release(self) -> None:
        """Release the bytes. May be called several times."""
        self.resize(0)


def give_up(request: asyncio.Future[Reservation] | None) -> None:
    """End a `Share.wait`, and release its bytes if it has got them already."""
    if request and not (request.cancel() or request.cancelled() or request.exception()):
        request.result().release()
