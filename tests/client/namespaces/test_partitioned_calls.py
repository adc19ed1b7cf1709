"""How a store finds its partitions. The conformance suite tests the calls on them."""

from pathlib import Path
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, CrossPartition, SyncKV
from kvorum.patterns import Lock, Queue
from kvorum.transaction import Transaction
from tests.support.client import partitioned

pytestmark = pytest.mark.slow

kv = partitioned.kv
sync_kv = partitioned.sync_kv


async def read_both(kv: KV) -> None:
    async def body(txn: Transaction) -> None:
        await txn.get("a")
        await txn.get("c")

    await kv.transaction().run(body)


async def test_an_ordinary_namespace_is_its_only_partition() -> None:
    kv = kvorum.open("memory:")
    partition = kv.partition("a")  # before the store is open
    async with kv:
        await partition.put("c", 1)
        assert await kv.exists("c")
        assert await kv.partitions() == [kv]


async def test_the_partitions_stay_with_the_namespace_that_was_counted(kv: KV) -> None:
    """Four stores would silently miss a partition of the new namespace."""
    stores = await kv.partitions()
    await kv.namespaces.drop("cache")
    await kv.namespaces.create("cache", partitions=5)
    with pytest.raises(kvorum.NamespaceNotFound, match="was dropped"):
        await stores[0].list()


async def test_a_new_store_does_not_rely_on_the_partitions_of_a_dropped_namespace(
    tmp_path: Path,
) -> None:
    async with kvorum.open(tmp_path) as root, kvorum.open(tmp_path) as other:

        async def replaced(before: int, after: int, reference: str = "cache") -> KV:
            """A new store, after another client has changed the number of partitions."""
            await root.namespaces.drop("cache")
            await root.namespaces.create("cache", partitions=before)
            await root.namespace("cache").get("a")
            await other.namespaces.drop("cache")
            await other.namespaces.create("cache", partitions=after)
            return root.namespace(reference)

        await root.namespaces.create("cache")
        await Queue(await replaced(2, 0), "mails").put(1)
        await (await replaced(2, 0)).atomic().put("a", 1).add("c").commit()
        async with (await replaced(2, 0)).watch("a"):
            pass
        await (await replaced(0, 2, "cache/1")).put("a", 1)
        assert len(await (await replaced(2, 3)).partitions()) == 3
        async with Lock(await replaced(0, 0), "a"):
            pass
        with pytest.raises(kvorum.NamespaceNotFound, match="get a new store"):
            await read_both(await replaced(0, 4))
        with pytest.raises(CrossPartition):
            await read_both(root.namespace("cache"))


def test_blocking_calls_stay_in_the_calling_thread(sync_kv: SyncKV) -> None:
    for key in "fgac":
        sync_kv.put(key, key)
    assert [entry.key for entry in sync_kv.scan(page_size=3)] == sorted("fgac")
    assert [one.list().entries[0].key for one in sync_kv.partitions()] == list("fgac")
    with patch.object(sync_kv._thread, "call", side_effect=AssertionError):
        assert all(sync_kv.get(key) and sync_kv.exists(key) for key in "fgac")
        with pytest.raises(CrossPartition):
            sync_kv.delete_range("a")
