"""Decides who computes a missing or stale value, and which callers get the result.

Rules of this file:

- Only the order of events decides which callers share a computed value. A caller gets a value that
  may be older than its call only if an entry that was read after the call began shows that the
  value is valid.
- Every caller gets a copy of the encoded value, also the one that has computed it, so that a miss
  and a hit cannot differ. Only a value that cannot be stored is returned as it is.
- Whatever a call returns or raises, the computation around it inherits the tags on which this
  outcome depends. A flight passes its inputs on by itself.
"""

import asyncio
import logging
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from itertools import count
from math import inf
from typing import Any, Final, Literal

from kvorum.errors import Conflict, InvalidArgument
from kvorum.patterns.cache.metadata import Tag
from kvorum.patterns.cache.reader import Lookup, Reader
from kvorum.patterns.cache.records import Encoded, Plan, Records, Slot
from kvorum.patterns.cache.result_types import decode_result, encode_result
from kvorum.patterns.cache.writer import MAX_LEASES, Writer
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.shared.releasing import NO_ANSWER
from kvorum.patterns.shared.single_flight import Flight, Flights, Work, enclosing_flights
from kvorum.toolkit import DECLINED, enter_event_loop
from kvorum.toolkit._fallback import StoreIsAway

_logger: Final = logging.getLogger("kvorum.patterns")

_MAX_FUTILE_WAITS: Final = 2
"""After so many computations of others that gave it no value, a caller stops waiting for the lease.
With 1, a single invalidation or crash would let all waiting processes compute at once."""
_OUTAGE_CHECK_SECONDS: Final = 1.0
"""With a guard, a caller that waits for another process reads the store this often. Its watch would
not end in an outage."""

type Guard = Callable[[], AbstractContextManager[None]]
"""Returns the block around calls of the store that a computation can do without."""


@dataclass(frozen=True, slots=True)
class _Request:
    """A call of `get_or_compute` that has found no fresh value."""

    plan: Plan
    function: Callable[[], Awaitable[Any]]
    timeout: float | None

    def flight(self, seen: Lookup, *, may_wait: bool = True) -> str:
        """Calls share a computation only if this name is equal.

        A caller that has stopped waiting for other processes cannot join a flight that still waits.
        """
        return repr((*seen.slot, self.plan.call, may_wait))


@dataclass(frozen=True, slots=True)
class _Computed:
    """A value that this process has computed."""

    plan: Plan
    """The plan of the call whose function has computed the value. No other call gets `value`."""
    value: Any
    encoded: Encoded | None
    """What the callers decode, as for a hit. None if a copy could not replace the value."""
    started_at: int
    """The moment at which the computation began."""
    valid_at: int = 0
    """A later moment until which none of its tags was invalidated. 0 if none is known."""

    def serves(self, began: int, tags: Iterable[Tag]) -> bool:
        """Whether a call with these tags that began at this moment may get the value.

        No earlier invalidation affects a computation that began after the call.
        """
        return began < self.started_at or (began < self.valid_at and {*tags} <= {*self.plan.tags})


class Computations:
    """The computations of one `Cache` object."""

    def __init__(
        self,
        records: Records,
        reader: Reader,
        writer: Writer,
        *,
        refresh: Literal["caller", "background"],
        guard: Guard | None,
    ) -> None:
        self.counts = defaultdict[str, int](int)
        """The fields of `CacheStatistics`. With a `Counter`, threads could lose counts."""
        self._records, self._reader, self._writer = records, reader, writer
        self._refresh_in = refresh
        self._guard: Guard = guard or nullcontext
        self._max_wait_seconds = inf if guard is None else _OUTAGE_CHECK_SECONDS
        self._flights: Flights[_Computed | None] = Flights()
        self._order = count()

    def hit(self, seen: Lookup, counter: str = "hits") -> Any:
        """Return the value of a valid entry to a caller. Every value from the store passes here."""
        self.counts[counter] += 1
        return self._use(seen)

    async def get_or_compute(
        self, plan: Plan, function: Callable[[], Awaitable[Any]], timeout: float | None
    ) -> Any:
        seen = None
        try:
            if self._records.near is not None:
                # A copy does not show that the store answers, so a guard must not see this hit.
                # Without a guard, `load` is better: it lets other tasks run in a loop of hits.
                is_guarded = self._guard is not nullcontext
                copy = self._reader.peek(plan.key, plan, timeout) if is_guarded else None
                if copy is None:
                    with self._guard():
                        copy = await self._reader.load(plan.key, plan, timeout)
                if copy is not None and copy.is_fresh:
                    return self.hit(copy)
            began = next(self._order)
            with self._guard():
                seen = (await self._reader.read([plan.key], plan, timeout))[plan.key]
                if seen.is_fresh:
                    return self.hit(seen)
                await enter_event_loop()
        except StoreIsAway:
            self.counts["misses"] += 1
        else:
            request = _Request(plan, function, timeout)
            if seen.value is not DECLINED and plan.stale_ms:
                self.counts["stale"] += 1
                computed = await self._refresh(request, seen)
                if computed is None:
                    return self._use(seen)
                return _copy(plan, computed.value, computed.encoded)
            self.counts["misses"] += 1
            with suppress(StoreIsAway):
                if (value := await self._share(request, seen, began)) is not DECLINED:
                    return value
        self.counts["refused"] += 1
        unknown = dict.fromkeys(plan.tags).items()
        self._records.bequeath(unknown if seen is None else seen.generations(plan.tags))
        value, encoded = await self._run(plan, function), None
        with suppress(InvalidArgument):  # Nothing is stored, so the caller can have any value.
            encoded = self._encode(plan, value)
        return _copy(plan, value, encoded)

    async def close(self) -> None:
        await self._flights.close()

    def _use(self, seen: Lookup) -> Any:
        if seen.metadata.captured:
            self._records.bequeath(seen.generations(seen.metadata.captured))
        return seen.value

    async def _share(self, request: _Request, seen: Lookup, began: int) -> Any:
        """Compute a missing value, or wait for it. Decline if the caller has to compute it alone.

        Once the function has run, this neither declines nor raises `StoreIsAway`.
        """
        plan = request.plan
        self.counts["waits"] += self._is_being_computed(request, seen)
        futile_waits = _MAX_FUTILE_WAITS if _has_lease_around(plan) else 0
        while True:
            may_wait = futile_waits < _MAX_FUTILE_WAITS
            work = self._work(request, seen, may_wait=may_wait)
            computed = await self._flights.share(request.flight(seen, may_wait=may_wait), work)
            if computed is None and not may_wait:
                return DECLINED  # Callers with little time could keep starting doomed computations.
            if computed is not None and computed.serves(began, plan.tags):
                if computed.plan is plan:
                    return _copy(plan, computed.value, computed.encoded)
                self._records.bequeath(seen.generations({*plan.tags} - {*computed.plan.tags}))
                if computed.encoded is None:
                    return DECLINED
                return decode_result(plan.key, computed.encoded, plan.codec)
            before = seen
            with self._guard():
                seen = (await self._reader.read([plan.key], plan, request.timeout))[plan.key]
            if seen.is_fresh:
                return self._use(seen)
            is_replaced = before.lease_revision not in (0, seen.lease_revision)
            if seen.slot == before.slot:
                futile_waits += seen.lease_seconds is None or is_replaced

    def _is_being_computed(self, request: _Request, seen: Lookup) -> bool:
        """Whether this or another process is computing the value."""
        return seen.lease_seconds is not None or self._flights.is_under_way(request.flight(seen))

    async def _refresh(self, request: _Request, seen: Lookup) -> _Computed | None:
        """Compute a stale value, unless a computation is already running.

        The result is None if the caller gets the old value.
        """
        if self._is_being_computed(request, seen):
            return None
        work = self._work(request, seen)
        message = f"a refresh of {request.plan.key!r} in the cache {self._records.name!r} failed"

        async def in_background(flight: Flight[_Computed | None]) -> _Computed | None:
            try:
                return await work(flight)
            except StoreIsAway:
                return None
            except Exception as error:
                self.counts["failed_refreshes"] += 1
                # There may be no caller to which the error can be raised, so the event loop reports
                # it.
                asyncio.get_running_loop().call_exception_handler(
                    {"message": message, "exception": error}
                )
                raise

        if self._refresh_in == "background":
            self._flights.keep(request.flight(seen), in_background)
            return None
        try:
            return await self._flights.share(request.flight(seen), work)
        except StoreIsAway:
            pass  # The log already shows the outage.
        except Exception:
            self.counts["failed_refreshes"] += 1
            _logger.exception("%s, so the old value is returned", message)
        return None

    def _work(
        self, request: _Request, seen: Lookup, *, may_wait: bool = True
    ) -> Work[_Computed | None]:
        """The work of a flight: wait for a computation in another process, or compute the value.

        The result is None if the caller has to read the store again. Without `may_wait`, the value
        is also computed if another caller has the lease. It is not stored then.
        """
        plan = request.plan

        async def work(flight: Flight[_Computed | None]) -> _Computed | None:
            flight.subject, computed = plan, None
            if seen.lease_seconds is None:
                computed = await self._compute_with_lease(request, seen, flight)
            elif may_wait:
                seconds = min(seen.lease_seconds, self._max_wait_seconds)
                with self._guard():
                    waiting = self._writer.await_release(seen.slot, seen.revision, seconds)
                    await flight.breakable(waiting)
            if computed is None and not may_wait:
                self._records.bequeath(seen.generations(plan.tags))
                started_at = next(self._order)
                value = await self._run_in(flight, request)
                self.counts["refused"] += 1
                computed = _Computed(plan, value, self._encode(plan, value), started_at)
            return computed

        return work

    async def _compute_with_lease(
        self, request: _Request, seen: Lookup, flight: Flight[Any]
    ) -> _Computed | None:
        """Compute and store the value. Return None if another caller was faster."""
        plan, timeout = request.plan, request.timeout
        writer, token = self._writer, secrets.token_hex(8)
        with self._guard():
            try:
                lease = await writer.acquire(plan, seen, token, timeout)
            except Conflict:
                return None
            except NO_ANSWER:
                writer.release_after_outage(seen.slot, token)
                raise
        must_release = True
        try:
            self._records.bequeath(lease.generations.items())
            started_at = next(self._order)
            with writer.renewing(plan, lease):
                value = await self._run_in(flight, request)
            computed_at = next(self._order)
            encoded, stored = self._encode(plan, value), None
            try:
                if encoded is not None:
                    inputs = flight.inputs.copy()  # Threads of the function may still be running.
                    with self._guard():
                        stored = await writer.fill(plan, encoded, lease, inputs, timeout)
            except (*NO_ANSWER, StoreIsAway) as error:
                must_release = False  # The caller should not wait for a second timeout.
                writer.release_after_outage(seen.slot, token)
                if not isinstance(error, StoreIsAway):
                    raise
            if stored is None:
                self.counts["refused"] += 1
                return _Computed(plan, value, encoded, started_at)
            must_release = False
            self._reader.expect(seen.slot, plan, stored)
            return _Computed(plan, value, encoded, started_at, computed_at)
        finally:
            if must_release and not await writer.release(lease, timeout):
                writer.release_after_outage(seen.slot, token)

    async def _run_in(self, flight: Flight[Any], request: _Request) -> Any:
        """Run the function. If it seems to hang, the other callers stop waiting for it."""

        def dismiss() -> None:
            flight.dismiss()
            message = (
                "a computation in the cache %r has lasted %s leases, so another caller takes over"
                " and its result is not stored: if it does not hang, increase the option `lease`"
            )
            warn_once(_logger, message, self._records.name, str(MAX_LEASES))

        timer = asyncio.get_running_loop().call_later(self._writer.max_seconds, dismiss)
        try:
            return await flight.breakable(self._run(request.plan, request.function))
        finally:
            timer.cancel()

    async def _run(self, plan: Plan, function: Callable[[], Awaitable[Any]]) -> Any:
        self.counts["computations"] += 1
        result: object = function()
        if not isinstance(result, Awaitable):
            raise InvalidArgument(
                f"the function that computes {plan.key!r} returned {result.__class__.__name__}, "
                "which cannot be awaited: a cache needs an async function"
            )
        return await result

    def _encode(self, plan: Plan, value: object) -> Encoded | None:
        return encode_result(
            self._records.entry_key(Slot(plan.key)), value, plan.codec, self._records.name
        )


def _copy(plan: Plan, value: object, encoded: Encoded | None) -> Any:
    """What the caller gets whose function has returned the value."""
    copy = DECLINED if encoded is None else decode_result(plan.key, encoded, plan.codec)
    return value if copy is DECLINED else copy


def _has_lease_around(plan: Plan) -> bool:
    """Whether the caller is a part of the computation of another call with its key.

    That computation has the lease, so waiting for the lease would be waiting for itself.
    """
    plans = (flight.subject for flight in enclosing_flights())
    return any(one is not None and one.key == plan.key and one.call != plan.call for one in plans)
