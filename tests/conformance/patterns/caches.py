"""The cache with tags, and the near cache."""

import threading
from functools import partial
from uuid import UUID

import pytest

from kvorum import KV, Conflict
from kvorum.patterns import Cache, CacheStatistics, NearCache
from tests.conformance.helpers import HOUR, SPREAD, A, T, present, until
from tests.conformance.with_tasks import concurrently

PAGES = f"{T}pages"


async def test_values_and_tags(kv: KV) -> None:
    pages, other = Cache(kv, PAGES, ttl=300), Cache(kv, PAGES, ttl=300)
    assert (await pages.get("a"), await pages.get("a", "none")) == (None, "none")
    assert await pages.set("null", None) is True
    assert await pages.get("null", "none") is None
    assert (await pages.delete("null"), await pages.delete("null")) == (True, False)
    assert await pages.get("null", "none") == "none"
    assert pages.statistics == CacheStatistics(hits=1, misses=3)

    for name, tags in {"a": ["t1"], "b": ["t1", "t2"], "c": ["t2"], "d": []}.items():
        assert await pages.set(name, name, tags=tags)
    assert await other.get("a") == "a"
    await pages.invalidate("t1")
    assert [await other.get(name) for name in "abcd"] == [None, None, "c", "d"]
    assert await pages.set("a", "anew", tags=["t1"])
    pages.invalidate_in(refused := kv.atomic().check(A, exists=True), "t1")
    with pytest.raises(Conflict):
        await refused.commit()
    assert await other.get("a") == "anew"
    pages.invalidate_in(atomic := kv.atomic().put(A, 1), "t1", "t2")
    await atomic.commit()
    assert [await other.get(name) for name in "acd"] == [None, None, "d"]


async def test_a_value_is_computed_once_in_the_thread_of_a_caller(kv: KV) -> None:
    computed = []

    async with Cache(kv, PAGES, ttl=60) as pages, Cache(kv, PAGES, ttl=60) as other:

        @pages.cached(key=lambda depth: f"level:{depth}", tags=["t"])
        async def level(depth: int) -> int:
            computed.append(threading.get_ident())
            return await level(depth - 1) + 1 if depth else 0

        assert (await level(1), await level(1), await pages.get("level:0")) == (1, 1, 0)
        await pages.invalidate("t")
        assert await level(0) == 0
        assert computed == [threading.get_ident()] * 3

        async def compute() -> int:
            computed.append(0)
            return 7

        callers = [pages, other] * 3
        assert await concurrently(lambda one: one.get_or_compute("a", compute), callers) == [7] * 6
        assert len(computed) == 4


async def test_entries_are_forgotten_and_cleared(kv: KV) -> None:
    computed, user = [], UUID(int=1)
    pages, other = Cache(kv, PAGES, ttl=60), Cache(kv, f"{PAGES}2", ttl=60, type=list[UUID])

    @pages.cached(ignore=["computed"], tags=lambda number: [number])
    async def double(number: int) -> int:
        computed.append(number)
        return 2 * number

    assert await concurrently(double, [1, 2] * 3) == [2, 4] * 3
    assert (await double.forget(number=1), await double.forget(1)) == (True, False)
    assert (await double(1), await double(2), computed[2:]) == (2, 4, [1])
    await pages.invalidate("2")
    assert (await double(1), await double(2), computed[3:]) == (2, 4, [2])
    await other.set(42, [user])
    await other.set(str(user), [])
    await concurrently(lambda one: one.clear(), [pages] * 2)
    assert [entry.key for entry in await kv.list(f"cache:{PAGES}:")] == [f"cache:{PAGES}:t:2"]
    assert (await other.get("42"), await other.get(user)) == ([user], [])
    assert await other.delete(user)


async def test_many_entries_and_ignored_arguments(kv: KV) -> None:
    pages, other = Cache(kv, PAGES, ttl=60), Cache(kv, PAGES, ttl=60)
    assert await pages.set_many({1: "a", 2: None, 3: "c"}, tags=lambda key: [f"t{key}"])
    await other.invalidate("t3")
    assert await other.get_many([2, 4, 3, 1]) == {2: None, 1: "a"}

    @pages.cached(ignore=["session"])
    async def fields(order: dict[str, int], session: object) -> tuple[str, ...]:
        return tuple(order)

    for _ in range(2):
        assert await fields({"b": 1, "a": 1}, object()) == ("b", "a")
    assert (pages.statistics.hits, await fields.forget({"b": 1, "a": 1})) == (1, True)


async def test_forget_deletes_only_the_entry_of_its_call(kv: KV) -> None:
    pages, computed = Cache(kv, PAGES, ttl=60), []

    class Shop:
        @pages.cached(ignore=["self", "computed"])
        async def titles(self, page: int = 1) -> list[int]:
            computed.append(page)
            return [page]

    shop, forget = Shop(), vars(Shop)["titles"].forget
    assert (await shop.titles(), await shop.titles(2)) == ([1], [2])
    assert (await forget(2), await forget(shop, 2), await forget(page=2)) == (True, False, False)
    assert (await shop.titles(), await shop.titles(2), computed) == ([1], [2], [1, 2, 2])


async def test_forget_reaches_another_function_with_the_same_name(kv: KV) -> None:
    pages, readers = Cache(kv, PAGES, ttl=60), []
    for table in ("books", "films"):

        @pages.cached(ignore=["source"])
        async def read(source: str = table) -> str:
            return source

        readers.append(read)
        assert await read() == await read() == table
    assert (pages.statistics.hits, await readers[0].forget()) == (2, True)
    assert (await readers[1](), pages.statistics.hits) == ("films", 2)


async def test_a_near_cache_keeps_a_copy_until_it_changes(kv: KV) -> None:
    await kv.put("a", {"tags": []}, metadata=b"m", ttl=HOUR)
    async with NearCache(kv, "", max_staleness=HOUR) as near:
        for _ in range(3):
            entry = present(await near.get("a"))
            assert entry == await kv.get("a")
            entry.value["tags"].append("only for this caller")
            assert await near.get(b"c") is near.peek("c") is None
        statistics = near.statistics
        assert (statistics.misses, statistics.keys) == (2, 2)
        assert statistics.hits >= 4
        await near.delete("a")
        assert await near.get("a") is None
        for key in SPREAD:  # Each partition has its own watch.
            assert await near.get(key) is None
            await kv.put(key, 1)
            assert await until(partial(near.get, key)) == await kv.get(key)
            near.forget(key)
            with pytest.raises(KeyError):
                near.peek(key)


async def test_a_cache_with_a_near_cache(kv: KV) -> None:
    async with Cache(kv, PAGES, ttl=HOUR, near_cache={"max_staleness": HOUR}) as pages:
        await pages.set("home", 1, tags=["t"])
        assert await pages.get("home") == await pages.get("home") == 1
        await Cache(kv, PAGES, ttl=HOUR).invalidate("t")
        await until(lambda: pages.get("home"), lambda value: value is None)
