"""Updates of one record take turns within a store, instead of conflicting."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvorum
from kvorum import KV, DeadlineExceeded
from kvorum.patterns import Collection, SessionStore, sync
from kvorum.toolkit import take_turn
from tests.support.client.round_trips import RoundTrips

FIELDS = {f"shop{number}": number for number in range(32)}


async def test_concurrent_updates_need_two_round_trips_each(
    kv: KV, round_trips: RoundTrips
) -> None:
    products, sessions = Collection(kv, "product"), SessionStore(kv, ttl=300)
    await products.create("tea", {})
    token, _ = await sessions.create("ann")
    for update, record in (products.update, "tea"), (sessions.update, token):
        round_trips.reset()
        await asyncio.gather(*(update(record, {name: FIELDS[name]}) for name in FIELDS))
        assert round_trips.count == 2 * len(FIELDS)
    assert (await products.get("tea")).value == (await sessions.get(token)).data == FIELDS


async def test_updates_that_get_no_turn_in_time_are_all_applied(memory: KV) -> None:
    numbers = Collection(memory, "number")
    await numbers.create("a", 0)
    async with take_turn(memory, numbers.key("a"), None):
        await asyncio.gather(*(numbers.update("a", lambda n: n + 1, timeout=3) for _ in range(3)))
    assert (await numbers.get("a")).value == 3


def test_a_function_that_blocks_loses_its_turn_at_its_timeout() -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    def block(number: int) -> int:
        has_begun.set()
        may_end.wait(60)
        return number

    with kvorum.open_sync("memory:") as kv, ThreadPoolExecutor() as pool:
        numbers = sync.Collection(kv, "number")
        numbers.create("a", 0)
        blocked = pool.submit(numbers.update, "a", block, timeout=0.5)
        assert has_begun.wait(60)
        time.sleep(0.55)
        numbers.update("a", lambda n: n + 1, timeout=600)
        assert not blocked.done()
        may_end.set()
        with pytest.raises(DeadlineExceeded):
            blocked.result()
