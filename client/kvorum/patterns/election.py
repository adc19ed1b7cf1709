"""One leader among several processes.

    election:NAME:CANDIDATE    exists as long as the candidate renews it

The first candidate leads. It then adds metadata to its record: a candidate that comes first because
the leader has left may have died. How candidates wait and renew is in shared/wait_queue.py.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Final, Self

from kvorum import keys
from kvorum.atomic import Atomic, SyncAtomic
from kvorum.durations import Duration, to_milliseconds
from kvorum.entry import Entry
from kvorum.errors import Compacted, DeadlineExceeded, OutcomeUnknown, QuotaExceeded, Unavailable
from kvorum.kv import KV
from kvorum.patterns.shared.arguments import Id, check_atomic, check_id
from kvorum.patterns.shared.late_expiry import next_change, read_time_after
from kvorum.patterns.shared.wait_queue import LEADS, LockPartition, Ticket, owner_of, read_callers
from kvorum.toolkit import check_one_partition

_logger: Final = logging.getLogger("kvorum.patterns")

_RETRY_SECONDS: Final = 1.0
"""The pause after one of the errors in `_TRANSIENT`."""
_TRANSIENT: Final = (Unavailable, DeadlineExceeded, OutcomeUnknown, QuotaExceeded)


class Term:
    """The time during which a candidate leads.

    `async with term:` cancels its block when the term ends, and ends the term after the block.
    """

    def __init__(self, place: Ticket) -> None:
        self._ticket = place
        self._block: AbstractAsyncContextManager[None] | None = None

    @property
    def fencing_token(self) -> int:
        """A number that is higher than the token of every earlier term."""
        return self._ticket.token

    @property
    def is_current(self) -> bool:
        """Whether the candidate still leads, as far as this process knows."""
        return self._ticket.is_held

    def check[A: (Atomic, SyncAtomic)](self, atomic: A) -> A:
        """Make the transaction fail with `Conflict` if the term has ended, and return it."""
        return self._ticket.check(check_atomic(atomic))

    async def __aenter__(self) -> Self:
        self._block = self._ticket.lease.until_lost()
        await self._block.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        assert self._block is not None  # noqa: S101 - __aenter__ has set it
        try:
            return await self._block.__aexit__(kind, error, traceback)
        finally:
            await self._ticket.leave()


class Election:
    """Elects one of several candidates, and another one when that one fails.

        async for term in Election(kv, "scheduler", candidate="web-1"):
            async with term:
                await run_scheduler()

    Each pass of the loop is a term. A term ends with the block of `async with`, with its pass of
    the loop, or when it could not be renewed for `ttl` (seconds, or a timedelta); this cancels
    the block. The candidate then waits for its next term, until the program leaves the loop.
    Temporary errors, such as an unreachable store, do not end the loop. If the process exits,
    or SIGTERM ends it without a handler, the next candidate leads one second later. For SIGTERM,
    the candidate must run in the main thread.

    Guarantee: at most one candidate leads, by the clock of the store. A process that was paused can
    notice the end of its term too late. Protect writes with `Term.check`.

    A process that restarts with the same `candidate` within the `ttl` leads again at once. Names
    must be unique: if two processes have the same one, the second takes the place of the first,
    which can notice that after a third of the `ttl`. Without a `candidate`, a process is shown by
    its host and process number, and cannot resume its place. An int or a UUID as `name` or
    `candidate` means the same as its text, which `leader` returns.

    Cost: two round trips for a term without other candidates, and one to resign. Limits: 1,000
    candidates.
    """

    def __init__(
        self, kv: KV, name: Id, *, candidate: Id | None = None, ttl: Duration = 10
    ) -> None:
        name = check_id("name", name)
        candidate = None if candidate is None else check_id("candidate", candidate)
        self._kv = check_one_partition(kv, name, "the election")
        self._name = name
        self._prefix = keys.prefix("election", keys.escape(name))
        self._candidate = candidate
        self._key = None if candidate is None else keys.escape(candidate)
        self._ttl_ms = to_milliseconds("ttl", ttl)

    async def __aiter__(self) -> AsyncIterator[Term]:
        key, home = self._key, LockPartition(self._kv)
        while True:
            ticket = Ticket(
                home, self._prefix, key, owner=self._candidate, permits=1, ttl_ms=self._ttl_ms
            )
            try:
                if await self._wins(ticket):
                    yield Term(ticket)
            finally:
                if ticket.is_held:
                    await ticket.leave()
                ticket.lease.forget()
            if ticket.lease.is_replaced:
                _logger.warning("another process has become the candidate %r", self._candidate)
                key = None

    async def leader(self, *, timeout: float | None = None) -> str | None:
        """Read which candidate leads. None if there is no leader.

        A candidate counts only after it has begun its term, so one that died while it waited is
        never reported.
        """
        return _leader_among(await read_callers(self._kv, self._prefix, timeout))

    async def observe(self) -> AsyncIterator[str | None]:
        """Yield the leader, and again whenever it changes. None: there is no leader.

        Nothing is yielded while the store cannot be reached.
        """
        known: str | None = ""
        while True:
            try:
                async with self._kv.watch(self._prefix, keys_only=True) as changes:
                    while True:
                        candidates = await read_callers(self._kv, self._prefix, None)
                        if (leader := _leader_among(candidates)) != known:
                            known = leader
                            yield leader
                        ttl = None if leader is None else await self._kv.ttl(candidates[0].key)
                        await next_change(changes, None if ttl is None else read_time_after(ttl))
            except (Compacted, *_TRANSIENT) as error:
                await self._pause(error)

    async def _wins(self, ticket: Ticket) -> bool:
        """Wait for a term. False if an error has ended the wait, or the ticket was lost."""
        try:
            return await ticket.take(None) and await ticket.mark(LEADS)
        except _TRANSIENT as error:
            await self._pause(error)
            return False

    async def _pause(self, error: Exception) -> None:
        _logger.warning("%r tries again in %g s: %s", self, _RETRY_SECONDS, error)
        await asyncio.sleep(_RETRY_SECONDS)

    def __repr__(self) -> str:
        return f"<Election {self._name!r}>"


def _leader_among(candidates: list[Entry[bytes]]) -> str | None:
    return owner_of(candidates[0]) if candidates and candidates[0].metadata == LEADS else None
