"""Namespaces behave in the same way in memory, in a directory, for a guest, and on a cluster."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import (
    KV,
    Closed,
    InvalidArgument,
    InvalidTarget,
    LimitExceeded,
    NamespaceExists,
    NamespaceNotFound,
    SyncKV,
    toolkit,
)
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._transport.resolver import Resolver
from tests.support.node.node_group import NEWEST, NodeGroup

pytestmark = pytest.mark.slow

NODES = pytest.param("nodes", marks=pytest.mark.slow)


@pytest.fixture(scope="module")
def cluster_target() -> Iterator[str]:
    """Three nodes in a thread of their own, so that blocking stores can use them too."""
    thread, group = LoopThread(), NodeGroup(3, report=NEWEST)
    thread.call(group.__aenter__())
    yield "kvorum://" + ",".join(member.address for member in group.members.values())
    thread.call(group.__aexit__(None, None, None))
    thread.stop()


@pytest.fixture(params=["memory", "directory", "guest", NODES])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """A target without namespaces."""
    if request.param == "nodes":
        target: str = request.getfixturevalue("cluster_target")
        yield target
        with kvorum.open_sync(target) as kv:
            kv.delete_range(start="")
            for namespace in kv.namespaces.list():
                if namespace.name != "default":
                    kv.namespaces.drop(namespace.name)
    elif request.param == "guest":
        with kvorum.open_sync(tmp_path):
            yield str(tmp_path)
    else:
        yield "memory:" if request.param == "memory" else str(tmp_path)


@pytest.fixture
async def root(place: str) -> AsyncIterator[KV]:
    async with kvorum.open(place) as kv:
        await kv.namespaces.create("shop")
        yield kv


@pytest.fixture
def sync_root(place: str) -> Iterator[SyncKV]:
    with kvorum.open_sync(place) as kv:
        kv.namespaces.create("shop")
        yield kv


async def value(kv: KV, key: str = "k") -> Any:
    entry = await kv.get(key)
    return entry and entry.value


async def test_namespaces_are_created_changed_listed_and_dropped(root: KV) -> None:
    namespaces = root.namespaces
    made = await namespaces.create("cache", partitions=2, history=timedelta(minutes=1), quota=10**9)
    assert (made.replicas, made.partitions, made.history, made.quota) == (3, 2, 60, 10**9)
    assert [group.name for group in made.groups] == ["cache/0", "cache/1"]
    changed = await namespaces.set("cache", history=0)
    assert (changed.id, changed.history, changed.quota) == (made.id, None, 10**9)
    assert [one.name for one in await namespaces.list()] == ["cache", "default", "shop"]
    with pytest.raises(NamespaceExists):
        await namespaces.create("cache")

    await root.namespace("cache/1").put("k", 1)
    assert await root.namespace("cache/0").get("k") is None
    with pytest.raises(NamespaceNotFound, match="no partition 2"):
        await root.namespace("cache/2").get("k")

    await namespaces.pause_moves()
    assert (await namespaces.overview()).moves_paused
    await namespaces.resume_moves()
    assert not (await namespaces.overview()).moves_paused

    await namespaces.drop("cache")
    for refused in (namespaces.get, namespaces.drop, namespaces.set):
        with pytest.raises(NamespaceNotFound, match="no namespace 'cache'"):
            await refused("cache")


async def test_a_pattern_learns_whether_its_namespace_evicts(root: KV) -> None:
    made = await root.namespaces.create("pages", partitions=2, quota=10**9, evict=True)
    assert made.evict
    assert toolkit.known_evicts(root) is False
    for store in (root.namespace("pages"), root.namespace("pages/1")):
        assert toolkit.known_evicts(store) is None
        assert await toolkit.evicts(store)
        assert toolkit.known_evicts(store) is toolkit.known_evicts(store.partition("k")) is True
    with pytest.raises(InvalidArgument, match="needs a quota"):
        await root.namespaces.set("pages", quota=0)

    assert not await toolkit.evicts(root.namespace("shop"))
    unused = root.namespace("shop")
    assert toolkit.known_evicts(unused) is False
    await root.namespaces.drop("shop")
    await root.namespaces.create("shop", quota=10**9, evict=True)
    with pytest.raises(NamespaceNotFound, match="was dropped"):
        await unused.put("lock", 1)


async def test_a_store_never_uses_a_later_namespace_with_its_name(root: KV, place: str) -> None:
    async with kvorum.open(place) as second:
        other = root if place == "memory:" else second
        shop = root.namespace("shop")
        await shop.put("k", "old")
        async with shop.watch("") as watch:
            await other.namespaces.drop("shop")
            await other.namespaces.create("shop")
            with pytest.raises(NamespaceNotFound, match="'shop' of this store was dropped"):
                await anext(watch)
        for stale in (shop, shop, shop.partition("k")):
            with pytest.raises(NamespaceNotFound, match="'shop' of this store was dropped"):
                await stale.put("k", "lost")
        assert await root.namespace("shop").get("k") is None


@pytest.mark.parametrize("first", ["put", "watch"])
@pytest.mark.parametrize("place", ["directory", "guest", NODES], indirect=True)
async def test_a_new_store_finds_a_namespace_that_another_client_has_created_again(
    root: KV, place: str, first: str
) -> None:
    await root.namespace("shop").put("k", "old")
    async with kvorum.open(place) as other:
        await other.namespaces.drop("shop")
        await other.namespaces.create("shop")
        shop = root.namespace("shop")
        if first == "watch":
            async with shop.watch("") as watch:
                await other.namespace("shop").put("k", "new")
                assert (await anext(watch)).revision == 1
        else:
            assert await shop.put("k", "new") == 1
        assert await value(other.namespace("shop")) == "new"


def test_blocking_stores_stay_in_their_namespace(sync_root: SyncKV) -> None:
    shop = sync_root.namespace("shop")
    for number in range(70):  # enough for blocking sessions
        sync_root.put("k", -1)
        sync_root.namespace("shop").put("k", number)
        assert [entry and entry.value for entry in (shop.get("k"), sync_root.get("k"))] == [
            number,
            -1,
        ]
    sync_root.namespaces.drop("shop")
    sync_root.namespaces.create("shop")
    with pytest.raises(NamespaceNotFound):
        shop.get("k")
    with sync_root.namespace("shop") as fresh:
        assert fresh.get("k") is None
    with pytest.raises(Closed):
        fresh.get("k")
    assert sync_root.exists("k")


async def test_work_in_a_derived_store_keeps_the_opened_one_open() -> None:
    root = await kvorum.open("memory:", namespace="shop")
    derived = root.namespace("default")
    async with toolkit.keep_open(derived):
        await root.close()
        await derived.put("result", 1)
        with pytest.raises(Closed):
            toolkit.check_open(derived)
    with pytest.raises(Closed):
        await derived.get("result")


async def test_stores_for_each_request_resolve_once_and_leave_nothing() -> None:
    kv = kvorum.open("memory:")  # the first call opens it, in a thread
    await kv.namespaces.create("shop")
    with patch.object(Resolver, "_ask", autospec=True, side_effect=Resolver._ask) as ask:
        await asyncio.gather(*(kv.namespace("shop").add("n") for _ in range(20)))
        shop = kv.namespace("shop")
        assert await value(shop, "n") == 20
    assert ask.call_count == 1
    gc.disable()
    try:
        left = weakref.ref(shop._backend)
        del shop
        assert left() is None
    finally:
        gc.enable()
        await kv.close()


@pytest.mark.slow
async def test_open_names_the_namespace(cluster_target: str, tmp_path: Path) -> None:
    for kv in (kvorum.open(f"{cluster_target}/own"), kvorum.open(tmp_path, namespace="own")):
        async with kv:
            with pytest.raises(NamespaceNotFound, match="no namespace 'own'"):
                await kv.put("k", 1)
            await kv.namespaces.create("own")
            derived = kv.namespace("own")
            await derived.put("k", 1)
            assert (kv.namespace_name, await value(kv)) == ("own", 1)
            assert await kv.namespace("default").get("k") is None
        async with kv:  # Opening it again keeps the data, and resolves the name again.
            assert await value(derived) == 1
            await kv.namespaces.drop("own")
            await kv.namespaces.create("own")
        async with kv:
            assert await kv.get("k") is await derived.get("k") is None
            await kv.namespaces.drop("own")


async def test_wrong_arguments_are_refused_before_anything_is_sent() -> None:
    with pytest.raises(InvalidTarget, match="only one of them"):
        kvorum.open("kvorum://127.0.0.1:1/shop", namespace="billing")
    kv = kvorum.open("memory:")
    names: list[Any] = ["", "Shop", "@2", "cache/", "cache/-1", "cache/1/2", "a" * 64, b"shop", 7]
    for name in names:
        with pytest.raises(InvalidArgument):
            kv.namespace(name)
        with pytest.raises(InvalidArgument):
            kvorum.open("memory:", namespace=name)
    wrong: list[dict[str, Any]] = [
        {"quota": "2GiB"},
        {"quota": -1},
        {"quota": 10**9, "evict": "no"},
        {"history": 0.5},
        {"replicas": True},
        {"timeout": 0},
    ]
    for options in wrong:
        with pytest.raises(InvalidArgument):
            await kv.namespaces.create("shop", **options)
    with pytest.raises(LimitExceeded):
        await kv.namespaces.create("shop", partitions=2**40)
    assert kv._backend.connection.resolver_here() is None
