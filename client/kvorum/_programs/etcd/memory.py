"""The memory limit of a gateway. Requests, responses and watches reserve their part of it.

The sizes are estimates, because Python and gRPC do not tell what an object costs. The memory of the
process would be no better measure: it does not fall when the work has ended.

A range does not know its size in advance, so it reserves memory page by page. If there is none, it
is refused and frees its part. Ranges that waited instead could wait for each other forever.
"""

import asyncio
import math
from dataclasses import dataclass, field
from typing import Final, Self

from kvorum import limits
from kvorum._programs.etcd.errors import EtcdError, Known
from kvorum.errors import Code

WATCH_BYTES: Final = 40 * limits.KIB
"""The memory of an idle watch, with its tasks, and a reserve for its stream."""
_PROGRAM_BYTES: Final = 128 * limits.MIB
"""The memory that is set aside for the code, the connections and messages that are arriving."""
_RETRY_SECONDS: Final = 0.02


class Budget:
    """The shares of one gateway. Their ceilings differ, so that small calls are refused last."""

    def __init__(self, memory_bytes: int = limits.DEFAULT_ETCD_MEMORY_BYTES) -> None:
        self.used_bytes = 0
        room = memory_bytes - _PROGRAM_BYTES
        large = room * 7 // 8
        self.requests: Final = Share(
            self,
            copies=5,
            ceiling=large,
            small_ceiling=room,
            most_bytes=limits.MAX_ETCD_RUNNING_BYTES,
        )
        self.responses: Final = Share(self, copies=7, ceiling=large, small_ceiling=math.inf)
        """The reservation of a call has room for a small response."""
        self.events: Final = Share(self, copies=7, ceiling=room * 13 // 16, small_ceiling=math.inf)
        """A stream that is not read keeps its events, so they must leave room for large calls."""
        self.watches: Final = Share(self, copies=1, ceiling=room * 3 // 4)
        self.waiting: Final = Share(self, copies=1, ceiling=room * 15 // 16, most_bytes=room // 16)
        """For the changes that watches have received while they cannot send."""


@dataclass(slots=True)
class Share:
    """The part of the memory budget for one kind of work, such as requests or watches."""

    budget: Budget
    copies: int
    """How many bytes of memory one byte of a message needs at most, while it is converted."""
    ceiling: int
    """A reservation is refused if the whole budget would use more than this."""
    small_ceiling: float = 0
    """A higher ceiling for reservations of up to `MIN_ETCD_CALL_BYTES`."""
    most_bytes: float = math.inf
    """The limit for `size_bytes`."""
    size_bytes: int = 0
    """The sum of the reservations, without the copies."""
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def largest_bytes(self) -> int:
        """The largest reservation in an idle gateway."""
        return int(min(self.ceiling // self.copies, self.most_bytes))

    def reserve(self, size_bytes: int) -> Reservation:
        """Reserve memory for this many bytes. Raise `EtcdError` if there is no room."""
        reservation = Reservation(self)
        reservation.resize(size_bytes)
        return reservation


class Reservation:
    """The memory of one request, response or watch. Leaving the context releases it."""

    __slots__ = ("_share", "size_bytes")

    def __init__(self, share: Share, size_bytes: int = 0) -> None:
        """Reserve `size_bytes` even if this exceeds the limit.

        A complete response must not be refused, because it may report a write.
        """
        self._share = share
        self.size_bytes = 0
        self.force(size_bytes)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def fits(self, size_bytes: int) -> bool:
        share, growth = self._share, size_bytes - self.size_bytes
        is_small = size_bytes <= limits.MIN_ETCD_CALL_BYTES
        ceiling = max(share.ceiling, share.small_ceiling if is_small else 0)
        return growth <= 0 or (
            share.size_bytes + growth <= share.most_bytes
            and share.budget.used_bytes + growth * share.copies <= ceiling
        )

    def check_size(self, size_bytes: int) -> None:
        """Raise `EtcdError` if a message of this size would not fit even in an idle gateway."""
        if size_bytes > (largest := min(self._share.largest_bytes, limits.MAX_ETCD_RANGE_BYTES)):
            raise EtcdError(
                Code.RESOURCE_EXHAUSTED,
                f"kvorum: the message has more than {largest:,} bytes: read it in pages, with a"
                " limit, or give the gateway more with --memory-bytes",
            )

    def resize(self, size_bytes: int) -> None:
        """Change the size of the reservation. Raise `EtcdError` if there is no room."""
        self.check_size(size_bytes)
        if not self.fits(size_bytes):
            raise Known.TOO_MANY_REQUESTS.error()
        self.force(size_bytes)

    async def resize_when_possible(self, size_bytes: int) -> None:
        """Wait until this much memory is free, and reserve it. The reservation must be empty.

        Callers are served in the order of their arrival.
        """
        async with self._share.turn:
            while not self.fits(size_bytes):  # noqa: ASYNC110 - an event would cost every call
                await asyncio.sleep(_RETRY_SECONDS)
            self.force(size_bytes)

    def force(self, size_bytes: int) -> None:
        """Count memory that is in use already."""
        share, growth = self._share, size_bytes - self.size_bytes
        share.size_bytes += growth
        share.budget.used_bytes += growth * share.copies
        self.size_bytes = size_bytes

    def release(self) -> None:
        self.force(0)
