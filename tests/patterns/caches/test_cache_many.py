"""`get_many` and `set_many` have the results of single calls, in as many round trips as one."""

import random
from typing import Any
from unittest.mock import patch

import pytest

from kvorum import KV, InvalidArgument
from kvorum.patterns import Cache, CacheStatistics
from kvorum.patterns.cache.writer import Writer
from tests.support.client.caches import SHORT_SECONDS, Source, eventually_true, keys_of
from tests.support.client.round_trips import counting
from tests.support.seeds import seeds

WEEK = 7 * 86_400


def tags_of(key: int) -> list[str]:
    return ["all", f"own:{key}"]


@seeds(5)
@pytest.mark.parametrize("kind", ["plain", "near", "long", "evicting"])
async def test_the_results_are_those_of_a_dict(memory: KV, kind: str, seed: int) -> None:
    kv, chance = memory, random.Random(seed)
    if kind == "evicting":
        await memory.namespaces.create("small", quota=2**24, evict=True)
        kv = memory.namespace("small")
    ttl, model = WEEK if kind == "long" else 60, dict[int, int]()
    async with Cache(kv, "pages", ttl=ttl, near_cache=kind == "near") as cache:
        for step in range(40):
            keys = chance.sample(range(8), chance.randrange(5))
            match chance.choice(["many", "many", "one", "delete", "invalidate"]):
                case "many":
                    assert await cache.set_many(dict.fromkeys(keys, step), tags=tags_of)
                    model |= dict.fromkeys(keys, step)
                case "one":
                    model |= {key: step for key in keys if await cache.set(key, step, tags=["all"])}
                case "delete":
                    for key in keys:
                        await cache.delete(key)
                        model.pop(key, None)
                case _:
                    await cache.invalidate("all")
                    model.clear()
            wanted = chance.sample(range(8), 6)
            expected = [(key, model[key]) for key in wanted if key in model]
            for reader in (cache, Cache(kv, "pages", ttl=ttl)):
                assert list((await reader.get_many(wanted)).items()) == expected
            assert await cache.get(wanted[0]) == model.get(wanted[0])


@pytest.mark.parametrize("number", [1, 100])
async def test_round_trips(memory: KV, number: int) -> None:
    values = {key: key for key in range(number)}
    cache = Cache(memory, "pages", ttl=60)
    await cache.get("learns that the namespace does not evict")
    with counting(memory) as trips:
        await cache.set_many(values)
        assert (await cache.get_many(values), trips.count) == (values, 2)
        await cache.set_many(values, tags=tags_of)
        assert trips.count == 4
        assert (await cache.get_many(values), trips.count) == (values, 6)
        assert (await cache.get_many(values), trips.count) == (values, 7)
        assert (await cache.get_many([]), await cache.set_many({}), trips.count) == ({}, True, 7)


async def test_hits_of_a_near_cache_need_no_round_trip_unless_tags_are_elsewhere(
    memory: KV,
) -> None:
    users, values = Cache(memory, "users", ttl=60), {"a": 1, "b": 2}
    await users.set("name", "Ann", tags=["user"])
    async with Cache(memory, "pages", ttl=60, near_cache={"max_staleness": 600}) as pages:
        await pages.set_many(values, tags=["all"])

        async def home() -> Any:
            return await pages.get_or_compute("home", lambda: users.get("name"), tags=["all"])

        async def has_least_round_trips() -> bool:
            with counting(memory) as trips:
                assert await home() == "Ann"
                assert await pages.get_many(values) == values
                return trips.count == 1

        await eventually_true(has_least_round_trips)
        assert await pages.get_many(["a", "home"]) == {"a": 1, "home": "Ann"}
        await users.invalidate("user")
        assert await pages.get_many(["a", "home"]) == {"a": 1}


async def test_more_entries_than_one_transaction_has(memory: KV) -> None:
    values = {key: key for key in range(600)}
    cache = Cache(memory, "pages", ttl=WEEK)
    assert await cache.set_many(values, tags=tags_of)
    await cache.invalidate("own:599")
    assert await cache.get_many(values) == {key: key for key in range(599)}
    assert cache.statistics == CacheStatistics(hits=599, misses=1)


async def test_an_invalidation_during_the_call_leaves_no_old_value(memory: KV) -> None:
    cache, capture = Cache(memory, "pages", ttl=60), Writer._capture
    await cache.set_many({1: "old", 2: "old"})

    async def capture_and_invalidate(*arguments: Any) -> Any:
        read = await capture(*arguments)
        await cache.invalidate("own:1")
        return read

    with patch.object(Writer, "_capture", capture_and_invalidate):
        assert not await cache.set_many({1: "new", 2: "new"}, tags=tags_of)
    assert await cache.get_many([1, 2]) == {}
    assert cache.statistics.refused == 2


async def test_a_running_computation_does_not_replace_the_value(memory: KV) -> None:
    cache = Cache(memory, "pages", ttl=60)

    async def compute() -> str:
        await cache.set_many({"a": "set", "b": "set"})
        return "computed"

    await cache.get_or_compute("b", compute)
    assert await cache.get_many(["b"]) == {"b": "set"}


async def test_a_stale_entry_is_a_miss(memory: KV) -> None:
    cache = Cache(memory, "pages", ttl=SHORT_SECONDS)
    await cache.get_or_compute("a", Source().compute, stale_while_revalidate=600)

    async def is_missing() -> bool:
        return not await cache.get_many(["a"])

    await eventually_true(is_missing)
    assert await keys_of(memory) == ["cache:pages:e:a"]


async def test_keys_and_invalid_arguments(memory: KV) -> None:
    cache: Any = Cache(memory, "pages", ttl=60)
    for values in ({**dict.fromkeys(range(300), 1), 300: object()}, {1: 1, None: 1}, [(1, 1)]):
        with pytest.raises(InvalidArgument):
            await cache.set_many(values)
    with pytest.raises(InvalidArgument, match="must be a list"):
        await cache.get_many("ab")
    assert await keys_of(memory) == []
    await cache.set_many({7: "first", "7": "last"}, tags=iter(["t"]), ttl=600)
    assert await cache.get_many(iter([7, "7", 7])) == {7: "last", "7": "last"}
    assert (await memory.ttl("cache:pages:e:7") or 0) > 60
