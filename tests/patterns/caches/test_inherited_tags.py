"""An entry inherits the tags of the cached values that its computation has used."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any
from uuid import UUID

import pytest

import kvorum
from kvorum import KV
from kvorum.patterns import Cache, sync
from kvorum.patterns.shared.mistakes import warn_once
from tests.support.client.caches import Source, keys_of
from tests.support.client.round_trips import counting
from tests.support.eventually import eventually
from tests.support.seeds import seeds

DAY = 86_400
TENANTS = "acme", "globex"
tenant = ContextVar("tenant", default="nobody")


class Program:
    """Functions in two caches. Each reads the data of its tags, and calls earlier ones."""

    def __init__(self, seed: int) -> None:
        self.chance = chance = random.Random(seed)
        self.data = Counter[str]()
        self.tags = [chance.sample("abcdef", chance.randrange(3)) for _ in range(8)]
        self.callees = [
            chance.sample(range(one), min(one, chance.randint(1, 2))) for one in range(8)
        ]
        self.cache_of = [chance.randrange(2) for _ in range(8)]
        self.options = [
            {
                "key": partial(self.key, number),
                "tags": partial(self.tags_of, number),
                "ttl": chance.choice([3600, 3600, 2 * DAY]),
                "stale_while_revalidate": chance.choice([None, 3600]),
            }
            for number in range(8)
        ]

    def key(self, number: int) -> str:
        return f"{tenant.get()}-{number}"

    def tags_of(self, number: int) -> list[str]:
        return [f"{tenant.get()}-{tag}" for tag in self.tags[number]]

    def own_part(self, number: int) -> list[Any]:
        return [tenant.get(), *(self.data[tag] for tag in self.tags_of(number))]

    def uncached(self, number: int) -> list[Any]:
        return [self.own_part(number), *map(self.uncached, self.callees[number])]

    def steps(self) -> Any:
        """Yield the kind of each step, and its function, tag or record."""
        for _ in range(100):
            tenant.set(self.chance.choice(TENANTS))
            number = self.chance.randrange(8)
            [kind] = self.chance.choices(["call", "change", "age"], [6, 1, 2])
            if kind == "change":
                self.data[tag := f"{tenant.get()}-{self.chance.choice('abcdef')}"] += 1
                yield kind, tag
            elif kind == "age":
                yield kind, f"cache:c{self.cache_of[number]}:f:{self.key(number)}"
            else:
                yield kind, number


@seeds(4)
@pytest.mark.parametrize("evicts", [False, True])
async def test_nested_async_functions_give_the_uncached_results(
    memory: KV, seed: int, evicts: bool
) -> None:
    await memory.namespaces.create("shop", quota=1 << 24, evict=evicts)
    kv, program = memory.namespace("shop"), Program(seed)
    caches = [Cache(kv, name, ttl=60, max_ttl=3 * DAY) for name in ("c0", "c1")]

    async def compute(number: int) -> list[Any]:
        inner = await asyncio.gather(*(functions[one]() for one in program.callees[number]))
        return [program.own_part(number), *inner]

    functions: list[Callable[[], Any]] = [
        caches[program.cache_of[number]].cached(**options)(partial(compute, number))
        for number, options in enumerate(program.options)
    ]
    for kind, subject in program.steps():
        if kind == "change":
            await asyncio.gather(*(cache.invalidate(subject) for cache in caches))
        elif kind == "age":
            await kv.delete(subject)
        else:
            numbers = subject, program.chance.randrange(8)
            results = await asyncio.gather(*(functions[one]() for one in numbers))
            assert results == list(map(program.uncached, numbers))
    assert sum(cache.statistics.hits for cache in caches) > 50


@seeds(4)
def test_nested_blocking_functions_give_the_uncached_results(
    sync_kv: kvorum.SyncKV, seed: int
) -> None:
    program, near_cache = Program(seed), seed % 2 == 1
    with (
        sync.Cache(sync_kv, "c0", ttl=60, max_ttl=3 * DAY, near_cache=near_cache) as first,
        sync.Cache(sync_kv, "c1", ttl=60, max_ttl=3 * DAY, near_cache=near_cache) as second,
    ):

        def compute(number: int) -> list[Any]:
            inner = sync_kv.together(*(functions[one] for one in program.callees[number]))
            return [program.own_part(number), *inner]

        functions: list[Callable[[], Any]] = [
            (first, second)[program.cache_of[number]].cached(**options)(partial(compute, number))
            for number, options in enumerate(program.options)
        ]
        for kind, subject in program.steps():
            if kind == "change":
                first.invalidate(subject), second.invalidate(subject)
            elif kind == "age":
                sync_kv.delete(subject)
            else:
                assert functions[subject]() == program.uncached(subject)
        assert first.statistics.hits + second.statistics.hits > 20


async def fail() -> None:
    raise LookupError


USES: dict[str, Callable[[Cache[Any]], Any]] = {
    "miss": lambda cache: cache.get_or_compute("new", Source().compute, tags=["t"]),
    "hit": lambda cache: cache.get_or_compute("stored", fail),
    "error": lambda cache: cache.get_or_compute("new", fail, tags=["t"]),
    "get": lambda cache: cache.get("stored"),
    "get_many": lambda cache: cache.get_many(["stored", "absent"]),
    "set_many": lambda cache: cache.set_many({"new": 1}, tags=["t"]),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("name", ["pages", "users"])
async def test_each_use_of_an_entry_passes_on_its_tags(memory: KV, use: str, name: str) -> None:
    pages, inner = Cache(memory, "pages", ttl=60), Cache(memory, name, ttl=60)
    await inner.set("stored", 1, tags=["t"])

    async def page() -> str:
        with suppress(LookupError):
            await USES[use](inner)
        return "page"

    with counting(memory) as trips:
        await pages.get_or_compute("home", page)
        before = trips.count
        assert await pages.get_or_compute("home", fail) == "page"
        assert trips.count == before + 1
    await Cache(memory, "unrelated", ttl=60).invalidate("t")
    assert await pages.get("home") == "page"
    await inner.invalidate("t")
    assert await pages.get("home") is None


@pytest.mark.parametrize("is_before_use", [False, True])
async def test_an_invalidation_during_the_computation_counts_if_it_follows_the_use(
    memory: KV, is_before_use: bool
) -> None:
    pages = Cache(memory, "pages", ttl=60)

    async def page() -> int:
        await asyncio.sleep(0.002)  # The tag is newer than the lease.
        await pages.invalidate("t" if is_before_use else "other")
        name = await pages.get_or_compute("name", Source().compute, tags=["t"])
        await pages.invalidate("other" if is_before_use else "t")
        return name

    assert await pages.get_or_compute("home", page) == 1
    assert await pages.get("home") == (1 if is_before_use else None)


async def test_all_who_share_a_computation_inherit_its_tags(memory: KV) -> None:
    pages, source = Cache(memory, "pages", ttl=60), Source(open=False)
    name = partial(pages.get_or_compute, "name", source.compute, tags=["t"])
    menu = partial(pages.get_or_compute, "menu", name)
    calls = asyncio.gather(*(pages.get_or_compute(key, menu) for key in "ab"))
    await eventually(lambda: pages.statistics.misses == 5)
    source.go.set()
    assert (await calls, await pages.get_many(["a", "b"])) == ([1, 1], {"a": 1, "b": 1})
    await pages.invalidate("t")
    assert await pages.get_many(["a", "b"]) == {}


@pytest.mark.slow
@pytest.mark.parametrize(("count", "ttl", "calls"), [(1000, DAY, 1), (1100, 2 * DAY, 2)])
async def test_a_page_of_many_parts_is_stored(memory: KV, count: int, ttl: int, calls: int) -> None:
    cache, parts = Cache(memory, "shop", ttl=ttl), [UUID(int=n) for n in range(count)]
    store = partial(cache.set_many, tags=lambda part: [f"product:{part}"], ttl=60)
    await store(dict.fromkeys(parts, 1))

    async def total() -> int:
        return sum((await cache.get_many(parts)).values())

    assert await cache.get_or_compute("page", total) == count
    with counting(memory) as trips:
        assert await cache.get_or_compute("page", fail) == count
        assert trips.count == calls
    await cache.invalidate("unrelated")
    assert await Cache(memory, "shop", ttl=ttl).get("page") == count
    if ttl == DAY:  # An invalidation just before the entry was stored must outlive it.
        assert (await memory.ttl("cache:shop:e:page") or DAY) <= DAY - 30
    await cache.invalidate(f"product:{parts[-1]}")
    assert await cache.get("page") is None

    async def overtaken() -> int:
        found = await cache.get_many(parts)
        await store(dict.fromkeys(parts[:600], 1))
        await cache.invalidate(f"product:{parts[550]}")
        return len(found)

    await cache.get_or_compute("overtaken", overtaken)
    assert not await memory.exists("cache:shop:e:overtaken")


@pytest.mark.parametrize("ttl", [60, 2 * DAY])
@pytest.mark.parametrize("where", ["namespace", "evicting", "hash tag", "partition"])
async def test_an_entry_inherits_tags_from_anywhere_in_the_store(
    memory: KV, where: str, ttl: int
) -> None:
    await memory.namespaces.create("shop", partitions=4)
    await memory.namespaces.create("small", quota=1 << 24, evict=True)
    kv = memory.namespace("shop")
    inner = {
        "namespace": [Cache(memory, "{pages}", ttl=60)],
        "evicting": [Cache(memory.namespace("small"), "users", ttl=60)],
        "hash tag": [Cache(kv, f"{{{name}}}", ttl=60) for name in "abcd"],
        "partition": [Cache(kv.partition(name), f"users-{name}", ttl=60) for name in "abcd"],
    }[where]
    pages, site = Cache(kv, "{pages}", ttl=ttl), Cache(memory, "site", ttl=60)

    async def page() -> int:
        for cache in inner:
            await cache.get_or_compute("name", Source().compute, tags=["t"])
        return 1

    stored = partial(pages.get_or_compute, "home", page)
    for cache in inner:
        await stored()  # A long entry creates the records of its tags, which changes them.
        await site.get_or_compute("all", stored, stale_while_revalidate=60)
        await pages.invalidate("t")
        assert [await Cache(kv, "{pages}", ttl=ttl).get("home"), await site.get("all")] == [1, 1]
        await cache.invalidate("t")
        assert [await pages.get("home"), await site.get("all")] == [None, None]


@pytest.mark.parametrize("loss", ["eviction", "drop"])
async def test_an_entry_is_a_miss_if_another_namespace_has_lost_its_tag(
    memory: KV, loss: str
) -> None:
    await memory.namespaces.create("small", quota=1 << 24, evict=True)
    pages, small = Cache(memory, "pages", ttl=60), memory.namespace("small")
    name = partial(Cache(small, "users", ttl=60).get_or_compute, "a", Source().compute, tags=["t"])
    assert await pages.get_or_compute("home", name) == await pages.get("home") == 1
    await (memory.namespaces.drop("small") if loss == "drop" else small.delete("cache:users:t:t"))
    assert await pages.get("home") is None


async def test_an_entry_with_a_tag_of_another_store_is_not_stored(
    memory: KV, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    pages = Cache(memory, "pages", ttl=60)
    async with kvorum.open("memory:") as other:
        name = partial(Cache(other, "pages", ttl=60).get_or_compute, "a", Source().compute)
        assert await pages.get_or_compute("home", partial(name, tags=["t"])) == 1
        assert await keys_of(memory) == []
        [warning] = caplog.messages
        assert "another store" in warning
        await other.delete("cache:pages:e:a")
        assert await pages.get_or_compute("home", name) == await pages.get("home")
