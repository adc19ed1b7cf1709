"""Calls with one key whose results can differ have their own entries, and end together."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from kvorum import KV, SyncKV
from kvorum.patterns import Cache, sync
from tests.support.client.caches import Source, keys_of
from tests.support.client.round_trips import counting
from tests.support.seeds import seeds


def release(cache: Any, number: int, read: Callable[[], Any], **options: Any) -> Any:
    """Return `shop.page` with the code of a release."""
    words = ("async ", "await ") if isinstance(cache, Cache) else ("", "")
    names = {"__name__": "shop", "cached": cache.cached(**options), "read": read}
    source = "@cached\n{}def page(*a, **k): return {}read(), {number}, repr((a, k))"
    exec(source.format(*words, number=number), names)
    return names["page"]


@seeds(2)
@pytest.mark.parametrize("near_cache", [False, True])
def test_each_variant_is_computed_once_for_each_change(
    sync_kv: SyncKV, seed: int, near_cache: bool
) -> None:
    """The model is a version of the data, and the set of calls since its last change."""
    chance, data, called = random.Random(seed), Counter[str](), set[object]()
    calls: list[Any] = [([1], {"a": 1, "b": 2}), ((1,), {"a": 1, "b": 2}), ([1], {"b": 2, "a": 1})]
    with sync.Cache(sync_kv, "shop", ttl=600, near_cache=near_cache) as cache:
        pages = [release(cache, n, lambda: data["version"], tags=["t", n % 2]) for n in range(3)]
        pages[2] = release(cache, 1, lambda: data["version"], tags=["t", "renamed"])
        changes = [
            lambda: cache.invalidate("t"),
            lambda: chance.choice(pages).forget([1], a=1, b=2),
            cache.clear,
        ]
        for _ in range(120):
            if chance.random() < 0.1:
                data["version"] += 1
                chance.choice(changes)()
                called.clear()
            number, (value, named) = chance.randrange(3), chance.choice(calls)
            call, before = repr(((value,), named)), cache.statistics.computations
            assert pages[number](value, **named) == (data["version"], min(number, 1), call)
            assert cache.statistics.computations - before == ((number, call) not in called)
            called.add((number, call))


async def test_a_hit_of_a_variant_is_one_call_and_forget_frees_its_space(memory: KV) -> None:
    cache = Cache(memory, "shop", ttl=600)
    pages = [release(cache, number, Source().compute) for number in range(2)]
    results = [await page() for page in pages]
    with counting(memory) as trips:
        assert [await page() for page in pages * 2] == results * 2
        assert trips.count == 4
    assert await pages[1].forget()
    assert await keys_of(memory) == []


@pytest.mark.parametrize("change", ["delete", "set"])
async def test_a_variant_from_before_a_change_is_never_returned(memory: KV, change: str) -> None:
    cache, slow = Cache(memory, "shop", ttl=600), Source(open=False)
    first = release(cache, 0, Source().compute, key=lambda: "a")
    second = release(cache, 1, slow.compute, key=lambda: "a")
    await first()
    running = asyncio.create_task(second())
    await slow.begun.wait()
    await (cache.delete("a") if change == "delete" else cache.set("a", 0, tags=["t"]))
    await cache.invalidate("t")
    await first()
    slow.go.set()
    assert [(await one)[0] for one in (running, second())] == [1, 2]
