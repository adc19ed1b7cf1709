"""Patterns in a namespace that evicts. The tests delete records themselves, as its leader would."""

import asyncio
from contextlib import AsyncExitStack
from itertools import chain, combinations

import pytest

import kvorum
from kvorum import InvalidArgument
from kvorum.patterns import (
    Cache,
    Collection,
    Election,
    FeatureFlags,
    Lock,
    Queue,
    Semaphore,
    SessionStore,
    ShardedCounter,
    Stream,
    chunked,
)


@pytest.fixture(params=[0, 2], ids=["one group", "partitions"])
async def kv(request):
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("pages", quota=10**9, evict=True, partitions=request.param)
        yield root.namespace("pages")


async def test_patterns_that_need_their_keys_refuse_it(kv):
    async def enter(block):
        async with AsyncExitStack() as blocks:
            await blocks.enter_async_context(block)

    async def put_in_transaction(transaction):
        Queue(kv, "{a}").put_to(transaction, 1)

    atomic = kv.atomic()
    Queue(kv, "{a}").put_to(atomic, 1)
    Cache(kv, "{a}", ttl=60).invalidate_in(atomic, "tag")
    for use in (
        Lock(kv, "a").acquire(),
        enter(Semaphore(kv, "a", permits=2)),
        anext(aiter(Election(kv, "{a}"))),
        Queue(kv, "{a}").put(1),
        atomic.commit(),
        kv.transaction().run(put_in_transaction),
        SessionStore(kv, name="{a}", ttl=60).create("ann"),
        Collection(kv, "{a}").put("key", {}),
        FeatureFlags(kv, "{a}").turn_on("sale"),
        ShardedCounter(kv, "{a}").add(),
        Stream(kv, "a").append(1),
        chunked.put(kv, "{a}", b"data"),
    ):
        with pytest.raises(InvalidArgument, match="'pages' is a cache that evicts"):
            await use
    assert not await kv.list()


@pytest.mark.parametrize("near_cache", [False, True])
async def test_no_eviction_revives_an_invalidated_entry(kv, near_cache):
    async def compute():
        return "old"

    names = ["t:a", "t:b", "f:computed"]
    subsets = chain.from_iterable(combinations(names, size) for size in range(4))
    for number, evicted in enumerate(subsets):
        async with Cache(kv, f"{{{number}}}", ttl=60, near_cache=near_cache) as cache:
            assert await cache.set("set", "old", tags=["a", "b"])
            await cache.get_or_compute("computed", compute, tags=["a"], stale_while_revalidate=60)
            assert (await cache.get("set"), await cache.get("computed")) == ("old", "old")
            await cache.invalidate("a")
            for name in evicted:
                assert await kv.delete(f"cache:{{{number}}}:{name}")
            assert (await cache.get("set"), await cache.get("computed")) == (None, None)
            assert await cache.set("other", "new", tags=["a", "b"])  # creates the tags again
            assert (await cache.get("set"), await cache.get("other")) == (None, "new")


async def test_an_evicted_invalidation_still_refuses_a_running_computation(kv):
    cache = Cache(kv, "{c}", ttl=60)

    async def compute():
        await cache.invalidate("tag")
        assert await kv.delete("cache:{c}:t:tag")
        return "old"

    await cache.get_or_compute("key", compute, tags=["tag"])
    assert (await cache.get("key"), cache.statistics.refused) == (None, 1)


async def test_writers_that_create_a_tag_together_do_not_invalidate_each_other(kv):
    cache, keys = Cache(kv, "{c}", ttl=60), [str(number) for number in range(10)]
    assert all(await asyncio.gather(*(cache.set(key, 1, tags=["all", key]) for key in keys)))
    assert [await cache.get(key) for key in keys] == [1] * 10
