"""Several stores for the same data, and the end of a store or of its namespace."""

from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from kvorum import KV, Closed, InvalidArgument, NamespaceNotFound
from kvorum.errors import DataDirectoryInUse
from kvorum.patterns import Lock
from tests.conformance.helpers import HOUR, SPREAD, A, T, present, value_of
from tests.conformance.stores import TIMEOUT_SECONDS, Store
from tests.conformance.with_tasks import IS_BLOCKING, meanwhile, open_store
from tests.support.platforms import IS_WINDOWS


def all_routes(kv: KV) -> list[Callable[[], Awaitable[object]]]:
    return [
        *(partial(kv.get, key) for key in SPREAD),
        lambda: kv.put(A, "lost"),
        lambda: kv.get(A, consistency="stale"),
        lambda: kv.exists(A),
        lambda: kv.add("n"),
        kv.list,
        lambda: anext(kv.scan()),
        lambda: kv.atomic().put(A, "lost").commit(),
        lambda: kv.transaction().run(lambda txn: txn.get(A)),
        lambda: kv.partition(T).put(A, "lost"),
        lambda: kv.partition(T).leases.grant(HOUR),
        lambda: kv.watch(T).begin(),
    ]


async def test_another_store_of_the_target_has_the_same_data(kv: KV, store: Store) -> None:
    await kv.put("a", "first", type="text")
    name = kv.namespace_name
    if IS_WINDOWS and store.combination.kind == "owner":
        with pytest.raises(DataDirectoryInUse, match="use the store that is open already"):
            await open_store(store.target)
        return
    async with open_store(store.target, namespace=name, type="text", timeout=30) as other:
        assert (other.namespace_name, other.timeout) == (name, TIMEOUT_SECONDS)
        found = await value_of(other, "a")
        await other.put("a", "2")
    if store.combination.kind == "memory":
        assert (found, await kv.exists("a")) == (None, True)
    else:
        assert (found, await value_of(kv, "a")) == ("first", 2)


async def test_closing_a_derived_store_ends_only_itself(kv: KV) -> None:
    derived = kv.namespace(kv.namespace_name)
    async with derived.watch(T) as ended, kv.watch(T) as watch:
        await derived.put(A, 1)
        await anext(ended)
        await derived.close()
        for call in (lambda: anext(ended), lambda: derived.get(A), lambda: derived.put(A, 3)):
            with pytest.raises(Closed):
                await call()
        await kv.put(A, 2)
        assert [(await anext(watch)).kind for _ in range(2)] == ["put", "put"]
    assert await value_of(kv, A) == 2


async def test_a_namespace_has_its_own_keys_and_locks(kv: KV, store: Store) -> None:
    await kv.put("mine", 1)
    is_default = store.combination.namespace == "default"
    for default in (store.root, kv.namespace("default")):
        assert await default.exists("mine") is is_default
        assert await value_of(default, "mine") == (1 if is_default else None)
    assert await value_of(store.root.namespace(kv.namespace_name), "mine") == 1
    async with Lock(kv, "mine"):
        lock = Lock(store.root, "mine", wait=0)
        held = await lock.acquire()
        assert held is None if is_default else await lock.release(present(held))
    for call in (kv.namespace("unknown").get, kv.namespaces.get, kv.namespaces.drop):
        with pytest.raises(NamespaceNotFound, match="no namespace 'unknown'"):
            await call("unknown")


async def test_use_after_close(own: Store) -> None:
    async def read() -> None:
        with pytest.raises(Closed, match="the store was closed"):
            await anext(watch)

    kv = own.kv
    await kv.put(A, 1)
    watch, partition = kv.watch(T), kv.partition(T)
    await watch.begin()
    name = "" if kv is own.root else f" namespace={kv.namespace_name}"
    description = f"<{'SyncKV' if IS_BLOCKING else 'KV'} {own.target}{name}"
    assert repr(kv) == f"{description} open>"
    async with meanwhile(read):
        await own.root.close()
    await own.root.close()
    assert repr(kv) == f"{description} closed>"
    others = [lambda: partition.get(A), lambda: kv.namespace("unknown").get(A), kv.namespaces.list]
    for call in (*all_routes(kv), *others, lambda: anext(watch)):
        with pytest.raises(Closed):
            await call()


async def test_use_after_a_drop(kv: KV, store: Store) -> None:
    """A store never uses a later namespace with the name of its own."""
    if store.combination.namespace == "default":
        with pytest.raises(InvalidArgument, match="default"):
            await kv.namespaces.drop("default")
        return
    partitions = (await kv.namespaces.get(kv.namespace_name)).partitions
    await kv.namespaces.create("dropped", partitions=partitions)
    old = kv.namespace("dropped")
    for key in SPREAD * 2:  # The fast paths are in use, because `kv` has prepared them.
        await old.put(key, "old")
    async with old.watch(T) as watch:
        await kv.namespaces.drop("dropped")
        await kv.namespaces.create("dropped", partitions=partitions)
        for call in (lambda: anext(watch), *all_routes(old)):
            with pytest.raises(NamespaceNotFound, match="'dropped' of this store was dropped"):
                await call()
    new = kv.namespace("dropped")
    assert not await new.list()
    assert await new.put(A, "new") == 1
    await kv.namespaces.drop("dropped")
