"""Updates of one record take turns within a store, instead of conflicting."""

import asyncio

from kvorum import KV
from kvorum.patterns import Collection, SessionStore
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
