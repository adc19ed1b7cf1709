"""Flights: callers, cancellation, and leases."""

import asyncio

import pytest

from kvorum import KV, Conflict
from kvorum.codecs import JSON
from kvorum.patterns.cache.reader import Reader
from kvorum.patterns.cache.records import Encoded, Plan, Records
from kvorum.patterns.cache.writer import Writer
from kvorum.patterns.shared.single_flight import Flight, Flights


async def test_a_flight_cancelled_before_its_breakable_part_does_not_run_it() -> None:
    asked, answered, done = asyncio.Event(), asyncio.Event(), []

    async def part() -> None:
        done.append("part")

    async def work(flight: Flight[None]) -> None:
        asked.set()
        await answered.wait()  # like a call of the store, which is not cancelled
        await flight.breakable(part())

    sharing = asyncio.create_task(Flights[None]().share("a", work))
    await asked.wait()
    sharing.cancel()
    await asyncio.sleep(0)
    answered.set()
    await asyncio.wait([sharing])
    assert sharing.cancelled()
    assert done == []


async def test_a_kept_flight_continues_without_callers() -> None:
    flights, go, done = Flights[int](), asyncio.Event(), asyncio.Event()

    async def part() -> int:
        await go.wait()
        done.set()
        return 1

    async def work(flight: Flight[int]) -> int:
        return await flight.breakable(part())

    flights.keep("a", work)
    joined = asyncio.create_task(flights.share("a", work))
    await asyncio.sleep(0)
    joined.cancel()
    await asyncio.wait([joined])
    assert joined.cancelled()
    assert flights.is_under_way("a")
    go.set()
    await done.wait()
    await flights.close()


async def test_a_lease_is_not_acquired_after_an_outdated_read(memory: KV) -> None:
    """Another caller may have computed the value between the read and the lease. It is not computed
    again."""
    records = Records(memory, "pages", 60_000, None)
    writer, plan = Writer(records, 60_000), Plan("a", (), ttl_ms=60_000, stale_ms=0, codec=JSON)
    seen = (await Reader(records, JSON, "lease").read(["a"], plan, None))["a"]
    await writer.set({plan: Encoded(b"1")}, None)
    with pytest.raises(Conflict, match="cache:pages:e:a"):
        await writer.acquire(plan, seen, "token", None)
