"""Calls with one key whose results can differ have their own entries, and end together."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from kvorum import KV, SyncKV
from kvorum.patterns import Cache, sync
from kvorum.patterns.cache.writer import Writer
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


@pytest.mark.parametrize("near_cache", [False, True])
@pytest.mark.parametrize("options", [{}, {"stale_while_revalidate": 60, "tags": ["t"]}])
async def test_get_misses_a_key_that_two_releases_share(
    memory: KV, near_cache: bool, options: dict[str, Any]
) -> None:
    async with Cache(memory, "shop", ttl=600, near_cache=near_cache) as cache:
        old, new = (release(cache, n, Source().compute, key=lambda: "a", **options) for n in (0, 1))
        assert await old() == await cache.get("a")
        for _ in range(3):
            assert [(await page())[1] for page in (new, old)] == [1, 0]
            assert (await cache.get("a"), await cache.get_many(["a"])) == (None, {})
        assert cache.statistics.computations == 3
        assert 0 < (await memory.ttl("cache:shop:e:a") or 0) <= 660
        await memory.delete("cache:shop:e:a")  # like its expiry
        assert await new() == await cache.get("a")


async def test_a_hit_of_get_for_a_cached_function_is_one_call(memory: KV) -> None:
    result = await release(Cache(memory, "shop", ttl=600), 0, Source().compute, key=lambda: "a")()
    with counting(memory) as trips:
        assert await Cache(memory, "shop", ttl=600).get("a") == result
        assert trips.count == 1


async def test_get_or_compute_returns_no_result_of_the_previous_release(memory: KV) -> None:
    cache = Cache(memory, "shop", ttl=600)
    for number in range(2):
        await release(cache, number, Source().compute, key=lambda: "a")()
    assert await cache.get_or_compute("a", Source().compute, stale_while_revalidate=60) == 1


async def test_a_running_computation_of_the_previous_release_does_not_reach_get(memory: KV) -> None:
    cache, slow = Cache(memory, "shop", ttl=600), Source(open=False)
    await release(cache, 0, Source().compute, key=lambda: "a", tags=["t"])()
    await cache.invalidate("t")
    running = asyncio.create_task(release(cache, 0, slow.compute, key=lambda: "a", tags=["t"])())
    await slow.begun.wait()
    await release(cache, 1, Source().compute, key=lambda: "a", tags=["t"])()
    slow.go.set()
    await running
    assert await cache.get("a") is None


async def test_a_first_variant_does_not_undo_a_concurrent_set(memory: KV) -> None:
    cache, acquire = Cache(memory, "shop", ttl=600), Writer.acquire

    async def overtaken(*given: Any) -> Any:
        await cache.set("a", "newer")
        return await acquire(*given)

    await release(cache, 0, Source().compute, key=lambda: "a")()
    with patch.object(Writer, "acquire", overtaken):
        assert await release(cache, 1, Source().compute, key=lambda: "a")() == "newer"
    assert await cache.get("a") == "newer"
