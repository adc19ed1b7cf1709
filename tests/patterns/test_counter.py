"""Counters: exact sums, bounds, and what they cost."""

import asyncio
import copy
import pickle
from contextlib import nullcontext, suppress
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

import kvorum
from kvorum import KV, Conflict, IntegerOverflow, InvalidArgument, NotAnInteger, OutOfBounds, limits
from kvorum.patterns import Count, Counter, ShardedCounter
from tests.support.client.round_trips import RoundTrips, counting
from tests.support.client.targets import on_every_kind
from tests.support.eventually import DEADLINE_SECONDS


async def test_additions_are_added_up(kv: KV, round_trips: RoundTrips) -> None:
    views = Counter(kv, "views")
    assert await views.get() == 0
    round_trips.reset()
    assert [await views.add(), await views.add(5), await views.add(-2)] == [1, 6, 4]
    assert await views.get() == 4
    assert round_trips.count == 4


async def test_a_count_has_64_bits(kv: KV) -> None:
    counter = Counter(kv, "large")
    await counter.reset(limits.MAX_INTEGER)
    with pytest.raises(IntegerOverflow):
        await counter.add()
    assert await counter.get() == limits.MAX_INTEGER
    with pytest.raises(InvalidArgument):
        await counter.reset(limits.MAX_INTEGER + 1)
    with pytest.raises(InvalidArgument):
        await counter.add(limits.MAX_INTEGER + 1)


async def test_a_reset_returns_the_previous_count_in_one_round_trip(
    kv: KV, round_trips: RoundTrips
) -> None:
    counter = Counter(kv, "c")
    assert await counter.reset(7) == 0
    round_trips.reset()
    assert await counter.reset() == 7
    assert round_trips.count == 1
    assert await counter.get() == 0


@on_every_kind
async def test_no_addition_is_lost_during_a_reset(kv: KV) -> None:
    counter = Counter(kv, "c")

    async def reset() -> int:
        return await counter.reset()

    async def add() -> int:
        await counter.add()
        return 0

    collected = await asyncio.gather(*(add() if at % 5 else reset() for at in range(200)))
    assert sum(collected) + await counter.get() == 160


async def test_a_count_is_copied_with_its_time(kv: KV) -> None:
    await Counter(kv, "c").add()
    count = await Counter(kv, "c").get()
    for other in (copy.deepcopy(count), pickle.loads(pickle.dumps(count))):
        assert (type(other), other, other.updated_at) == (Count, count, count.updated_at)


async def test_a_failed_check_adds_nothing(kv: KV) -> None:
    counter = Counter(kv, "c")
    atomic = kv.atomic().check("a", exists=True)
    counter.add_to(atomic)
    with pytest.raises(Conflict):
        await atomic.commit()
    assert await counter.get() == 0


async def test_the_ttl_begins_with_the_first_addition(kv: KV) -> None:
    counter = Counter(kv, "today", ttl=timedelta(seconds=100))
    await counter.add()
    await kv.touch(counter.key, 50)
    await counter.add()
    ttl = await kv.ttl(counter.key)
    assert ttl is not None
    assert 0 < ttl <= 50
    await counter.reset()
    ttl = await kv.ttl(counter.key)
    assert ttl is not None
    assert 50 < ttl <= 100
    short = Counter(kv, "short", ttl=0.02)
    await short.add(5)
    async with asyncio.timeout(DEADLINE_SECONDS):
        while await short.get():  # noqa: ASYNC110 - log time sets no event
            await asyncio.sleep(0.005)
    assert await short.add() == 1


async def test_counters_of_different_objects_have_different_keys(kv: KV) -> None:
    page = Counter(kv, "views", of="https://a.example/%")
    assert page.key == "counter:views:https%3A//a.example/%25"
    await page.add()
    await Counter(kv, "views").add(5)
    assert (await page.get(), await Counter(kv, "views").get()) == (1, 5)


async def test_a_value_that_is_not_an_integer_is_an_error(kv: KV) -> None:
    counter = Counter(kv, "c")
    await kv.put(counter.key, "secret")
    with pytest.raises(NotAnInteger):
        await counter.add()
    with pytest.raises(NotAnInteger) as raised:
        await counter.get()
    assert "secret" not in str(raised.value)


async def test_a_count_is_stored_as_a_json_number() -> None:
    async with kvorum.open("memory:", type="bytes") as kv:
        counter = Counter(kv, "c")
        await counter.reset(3)
        assert await counter.add() == 4
        assert await counter.get() == 4
        sharded = ShardedCounter(kv, "s")
        await sharded.add(2)
        assert (await sharded.reset(5), await sharded.get()) == (2, 5)


@pytest.mark.parametrize("name", ["", "a:b", "a%b", "a\0b"])
def test_a_name_is_checked(memory: KV, name: str) -> None:
    for kind in (Counter, ShardedCounter):
        with pytest.raises(InvalidArgument):
            kind(memory, name)


def test_invalid_arguments_are_refused(memory: KV) -> None:
    for ttl in (0, -1, float("nan")):
        with pytest.raises(InvalidArgument):
            Counter(memory, "c", ttl=ttl)
    for shards in (0, 1001, True):
        with pytest.raises(InvalidArgument):
            ShardedCounter(memory, "c", shards=shards)


async def test_an_invalid_amount_is_not_written(kv: KV) -> None:
    """JSON would store True as `true`, to which nothing can be added."""
    counter, sharded = Counter(kv, "c"), ShardedCounter(kv, "s")
    amounts: list[Any] = [True, 1.5, float("nan"), "1", None, 2**63]
    for amount in amounts:
        for call in (counter.add, counter.reset, sharded.add, sharded.reset):
            with pytest.raises(InvalidArgument):
                await call(amount)
    assert (await kv.list()).entries == ()


async def test_the_sum_of_all_shards_has_one_revision(kv: KV, round_trips: RoundTrips) -> None:
    sharded = ShardedCounter(kv, "s", shards=4)
    assert await sharded.get() == 0
    await asyncio.gather(*(sharded.add(at) for at in range(100)))
    round_trips.reset()
    total = await sharded.get()
    assert round_trips.requests == ["list"]
    assert total == sum(range(100))
    assert total.updated_at is not None
    entries = (await kv.list(sharded.prefix)).entries
    assert len(entries) == 4
    assert total.updated_at == max(entry.updated_at for entry in entries)


async def test_fewer_shards_than_before_lose_nothing(kv: KV) -> None:
    wide, narrow = ShardedCounter(kv, "s", shards=50), ShardedCounter(kv, "s", shards=1)
    await asyncio.gather(*(wide.add() for _ in range(200)))
    assert await narrow.get() == 200


async def test_shards_are_reset_together(kv: KV, round_trips: RoundTrips) -> None:
    sharded, other = ShardedCounter(kv, "s", shards=4), ShardedCounter(kv, "s2", shards=4)
    await asyncio.gather(*(one.add() for one in (sharded, other) for _ in range(20)))
    round_trips.reset()
    assert await sharded.reset(3) == 20
    assert round_trips.count == 1
    assert (await sharded.get(), await other.get()) == (3, 20)


@pytest.mark.parametrize("of", [0, UUID(int=42)])
async def test_an_id_has_the_counter_of_its_text(kv: KV, of: int | UUID) -> None:
    assert Counter(kv, "views", of=of).key == f"counter:views:{of}"


@pytest.mark.parametrize("bound", [10, 1])
@pytest.mark.parametrize("way", ["atomic", "otherwise", "body"])
async def test_add_to_gives_an_existing_counter_its_ttl(memory: KV, way: str, bound: int) -> None:
    await Counter(memory, "quota").add()
    quota = Counter(memory, "quota", ttl=600)

    async def add(writes: Any) -> Any:
        quota.add_to(writes, max=bound)
        return writes

    async def commit() -> None:
        if way == "body":
            await memory.transaction().run(add)
        else:
            atomic = memory.atomic().check("a", exists=way == "otherwise")
            await (await add(atomic.otherwise() if way == "otherwise" else atomic)).commit()

    with pytest.raises(OutOfBounds) if bound == 1 else nullcontext():
        await commit()
    assert 0 < (await memory.ttl(quota.key) or 0) <= 600
    with counting(memory) as trips, suppress(OutOfBounds):
        await commit()
    assert trips.count == 1
