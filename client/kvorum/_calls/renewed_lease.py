"""The renewal loop of `KeyLease`, and of the locks, elections and jobs in `kvorum.patterns`."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum.errors import KvorumError

_RENEWALS: Final = 3
"""How often a lease is renewed within its TTL, if the store answers."""
_SAFE_SHARE: Final = 0.99
"""The share of the TTL that the holder relies on. The rest allows for a slower clock."""
_RETRY_SECONDS: Final = 0.2
"""The pause after a failed renewal."""


class RenewedLease:
    """Renews a lease with a TTL of `seconds`, and tells its holder when the lease is lost.

    The holder counts the TTL from the moment at which it has sent the last successful write. It
    therefore considers the lease lost before the store does, if its clock is at most 1 % slower.
    The object belongs to the event loop that has created it.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._loop = asyncio.get_running_loop()
        self._process = ProcessStamp()
        self._expires = self._due = 0.0
        self._blocks: set[asyncio.Timeout] = set()
        self._is_uninterrupted = self._renews_after_expiry = False
        # This class uses timers and short tasks. One long task would block the closing of a
        # `SyncKV`, which waits for all tasks.
        self._pending: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._waiting: Callable[[float], Awaitable[bool]] | None = None
        """The function `renew`, while `_pending` is its timer."""

    @property
    def is_inherited(self) -> bool:
        """Whether the holder is the parent of this process."""
        return self._process.is_inherited()

    @property
    def seconds_left(self) -> float:
        """For how long the lease lasts if no further renewal succeeds. Any thread may ask."""
        return max(self._expires - self._loop.time(), 0.0)

    def count_from(self, sent: float) -> None:
        """Count the TTL from a write that was sent at this time of the event loop."""
        self._due = sent + self.seconds / _RENEWALS
        self._expire_at(sent + self.seconds * _SAFE_SHARE)

    def shorten(self, seconds: float) -> None:
        """Reduce the TTL, for the time that is left and for later renewals."""
        self.seconds = min(self.seconds, seconds)
        self._expire_at(min(self._expires, self._loop.time() + self.seconds * _SAFE_SHARE))

    def renew_with(
        self, renew: Callable[[float], Awaitable[bool]], *, after_expiry: bool = False
    ) -> None:
        """Call `renew` with a timeout three times per TTL, until it returns False or `stop`.

        After a `KvorumError`, it is called again as long as the lease lasts. With `after_expiry`,
        it is also called later, and the holder has the lease again if it returns True.
        """
        self._waiting, self._renews_after_expiry = renew, after_expiry
        self._pending = self._loop.call_at(self._due, self._begin_renewal, renew)

    def stop(self) -> None:
        """Stop renewing the lease."""
        self._waiting = None
        if self._pending is not None:
            self._pending.cancel()

    def end(self) -> bool:
        """Stop, and consider the lease lost. Returns whether it was held until now."""
        self.stop()
        was_held = self.seconds_left > 0
        self._expire_at(0)
        return was_held

    def finish(self) -> None:
        """Stop renewing without cancelling the blocks of `until_lost`, which need no lease now."""
        self.stop()
        self._cancel_blocks_at(None)

    @asynccontextmanager
    async def until_lost(self) -> AsyncIterator[None]:
        """Cancel the block when the lease is lost. The cancellation ends with the block."""
        block = asyncio.timeout_at(self._expires)
        self._blocks.add(block)
        try:
            async with block:
                yield
        except TimeoutError:
            if not block.expired():
                raise
        finally:
            self._blocks.discard(block)

    @contextmanager
    def uninterrupted(self) -> Iterator[None]:
        """Cancel no block of `until_lost` before the end of this block."""
        self._is_uninterrupted = True
        self._cancel_blocks_at(None)
        try:
            yield
        finally:
            self._is_uninterrupted = False
            self._cancel_blocks_at(self._expires)

    def _renew_early(self) -> asyncio.Task[None] | None:
        """Begin the next renewal now, because a test has moved the time of the store."""
        if (renew := self._waiting) is None or self._loop is not asyncio.get_running_loop():
            return None
        self.stop()
        return self._begin_renewal(renew)

    def _begin_renewal(self, renew: Callable[[float], Awaitable[bool]]) -> asyncio.Task[None]:
        self._waiting, self._pending = None, self._loop.create_task(self._renew_once(renew))
        return self._pending

    async def _renew_once(self, renew: Callable[[float], Awaitable[bool]]) -> None:
        sent, left = self._loop.time(), self.seconds_left
        if self._renews_after_expiry:
            left = left or self.seconds / _RENEWALS
        try:
            if not left or not await renew(left):
                return
            self.count_from(sent)
        except KvorumError:
            self._due = self._loop.time() + _RETRY_SECONDS
        self.renew_with(renew, after_expiry=self._renews_after_expiry)

    def _expire_at(self, when: float) -> None:
        self._expires = when
        if not self._is_uninterrupted:
            self._cancel_blocks_at(when)

    def _cancel_blocks_at(self, when: float | None) -> None:
        for block in self._blocks:
            if not block.expired():
                block.reschedule(when)
