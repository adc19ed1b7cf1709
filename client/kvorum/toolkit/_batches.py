"""Collects the items of an iterator in batches, because each switch between threads is expensive.

A producer fills a batch, and a consumer waits for it. Rules of this file:

- No item waits longer than `DELAY_SECONDS` for later items, even if the producer is blocked.
- The first batch has one item, and each further batch has at most twice as many. Little is
  therefore read in vain for a consumer that stops early.
- The consumer gets all items before an error, and then the error.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable
from typing import Final

from kvorum._base.platform.clocks import monotonic
from kvorum.limits import KIB

MAX_ITEMS: Final = 512
MAX_BYTES: Final = 256 * KIB
DELAY_SECONDS: Final = 0.01
"""Also limits the memory of items whose size is unknown."""


class Batch[T]:
    """Items on their way to the consumer. The producer can run in another thread."""

    def __init__(self, max_items: int) -> None:
        self._items: deque[T] = deque()
        self._free_items = max_items
        self._free_bytes = MAX_BYTES
        self._deadline = monotonic() + DELAY_SECONDS
        self._is_closed = False

    def add(self, item: T, size_bytes: int = 0) -> bool:
        """Add an item. Return whether the producer may add another one."""
        self._items.append(item)
        self._free_items -= 1
        self._free_bytes -= size_bytes
        has_room = self._free_items > 0 and self._free_bytes > 0
        return has_room and not self._is_closed and monotonic() < self._deadline

    def close(self) -> list[T]:
        """Take the items. A producer that is still running ends after its next item."""
        self._is_closed = True
        return [self._items.popleft() for _ in range(len(self._items))]


async def in_batches[T](
    fill: Callable[[Batch[T]], asyncio.Future[bool]],
) -> AsyncGenerator[list[T]]:
    """Yield the items of a producer.

    `fill` starts the producer for one batch. Its result says whether more items can follow.
    """
    max_items, has_more = 1, True
    while has_more:
        batch = Batch[T](max_items)
        filling = fill(batch)
        try:
            await asyncio.wait([filling], timeout=DELAY_SECONDS)
            if not filling.done():
                if items := batch.close():
                    yield items
                await asyncio.wait([filling])
            if items := batch.close():
                yield items
            has_more = filling.result()
        finally:
            batch.close()
            if filling.cancel():
                await asyncio.wait([filling])
        max_items = min(2 * max_items, MAX_ITEMS)
