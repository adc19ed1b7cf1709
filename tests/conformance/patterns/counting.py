"""Counters and rate limiters."""

from datetime import timedelta
from typing import Any

import pytest

from kvorum import KV, CrossPartition, InvalidArgument, OutOfBounds
from kvorum.patterns import Counter, RateLimiter, RateStanding, ShardedCounter
from tests.conformance.helpers import A, T, present, unused
from tests.conformance.stores import Store
from tests.conformance.with_tasks import concurrently

YEAR = timedelta(days=365)


async def test_counter(kv: KV) -> None:
    stock = Counter(kv, "stock")
    empty = await stock.get()
    assert (empty, empty.updated_at) == (0, None)
    assert sorted(await concurrently(lambda _: stock.add(), range(8))) == list(range(1, 9))
    with pytest.raises(OutOfBounds) as raised:
        await stock.add(-9, min=0)
    assert raised.value.value == 8
    assert await stock.add(-8, min=0) == 0
    filled = await stock.add(50, max=20, saturate=True)
    assert (filled, filled.applied) == (20, 20)
    changed_at = present(await kv.get(stock.key)).updated_at
    for count in (await stock.get(), await stock.reset(7)):
        assert (count, count.updated_at) == (20, changed_at)
    assert await stock.get() == 7
    assert stock.key in repr(stock)


async def test_counters_in_transactions(kv: KV) -> None:
    async def order(key: str) -> tuple[object, ...]:
        atomic = kv.atomic().put(key, {})
        stock.add_to(atomic, -1, min=0)
        orders.add_to(atomic, 2)
        return (await atomic.commit()).results

    stock, orders = Counter(kv, "stock", of=T), ShardedCounter(kv, f"{T}orders", shards=4)
    await stock.reset(1)
    assert (await order(A))[1:] == (0, 2)
    with pytest.raises(OutOfBounds):
        await order(f"{T}refused")
    assert not await kv.exists(f"{T}refused")

    async def body(txn: Any) -> None:
        assert await txn.get(A)
        stock.add_to(txn, 10)
        orders.add_to(txn, 3)

    await kv.transaction().run(body)
    await orders.add()
    assert (await stock.get(), await orders.reset(1), await orders.get()) == (10, 6, 1)


async def test_rate_limiter(kv: KV) -> None:
    limiter = RateLimiter(kv, unused(""), limit=3, window=YEAR)
    decisions = await concurrently(limiter.check, ["f"] * 5)
    assert sorted(one.remaining for one in decisions if one) == [0, 1, 2]
    assert sum(one.retry_after > 0 for one in decisions) == 2
    assert (await limiter.check("g", cost=2)).remaining == 1
    standing = await limiter.peek("g")
    assert (type(standing), standing.limit, standing.remaining) == (RateStanding, 3, 1)
    await limiter.reset("f")
    assert await limiter.check("f", cost=3)
    assert not await limiter.check("g", cost=2)
    # The identifier selects the partition.
    assert (await kv.partition("g").rate_limit(limiter.rule("g", cost=0))).remaining == 1
    result = await kv.atomic().put("g", 1).rate_limit(limiter.rule("g")).commit()
    assert (result.results[1].allowed, result.results[1].remaining) == (True, 0)
    assert limiter.kv is kv


async def test_several_rate_limits_in_one_check(kv: KV, store: Store) -> None:
    minute, hour = (RateLimiter(kv, unused(""), limit=limit, window=YEAR) for limit in (1, 9))
    both = [(minute, "a", 1), (hour, "a", 1)]
    assert await RateLimiter.check_all(both)
    assert (await RateLimiter.check_all(both)).refused_by == (minute.name,)
    assert (await hour.peek("a")).remaining == 8
    apart = [(hour, "a", 1), (hour, "c", 1)]
    if store.combination.is_partitioned:
        with pytest.raises(CrossPartition, match="rate limits of 'a' and 'c'"):
            await RateLimiter.check_all(apart)
    else:
        assert await RateLimiter.check_all(apart)
    with pytest.raises(InvalidArgument):
        await RateLimiter.check_all([])
    tagged = RateLimiter(kv, unused(), limit=1, window=YEAR)
    assert await RateLimiter.check_all([(tagged, "a", 1), (tagged, "c", 1)])
