"""Patterns that need all their keys in one partition (docs/namespaces.md)."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvorum import KV, CrossPartition
from kvorum.patterns import (
    Cache,
    Collection,
    Election,
    FeatureFlags,
    Queue,
    SessionStore,
    ShardedCounter,
    chunked,
)
from tests.conformance.stores import Store


async def lead(kv: KV) -> None:
    async for term in Election(kv, "name"):
        async with term:
            pass
        break


async def add_atomically(kv: KV, add: Callable[[Any], object]) -> None:
    add(atomic := kv.atomic())
    await atomic.commit()


async def add_in_a_transaction(kv: KV, add: Callable[[Any], object]) -> None:

    async def body(txn: Any) -> None:
        add(txn)

    await kv.transaction().run(body)


USES: list[Callable[[KV], Awaitable[object]]] = [
    lambda kv: Queue(kv, "name").put(1),
    lambda kv: Collection(kv, "name").create("1", {}),
    lambda kv: Cache(kv, "name", ttl=60).set("a", 1),
    lead,
    lambda kv: ShardedCounter(kv, "name").add(),
    lambda kv: SessionStore(kv, ttl=60, name="name").create("ada"),
    lambda kv: FeatureFlags(kv, "name").turn_on("new"),
    lambda kv: Collection(kv, "name").get_many([1, 2]),
    lambda kv: kv.transaction().run(lambda txn: Collection(kv, "name").get_from(txn, 1)),
    lambda kv: chunked.put(kv, "name", b"abc"),
]


async def test_a_name_without_a_tag_needs_the_store_of_a_partition(kv: KV, store: Store) -> None:
    if store.combination.is_partitioned:
        message = "'name' needs all its keys in one partition"
        for use in USES:
            with pytest.raises(CrossPartition, match=message):
                await use(kv)
        # Otherwise, the hashes of the keys would decide, and nobody could read what was written.
        for add in (
            lambda writes: Queue(kv, "name").put_to(writes, 1),
            ShardedCounter(kv, "name").add_to,
            lambda writes: Cache(kv, "name", ttl=60).invalidate_in(writes, "tag"),
        ):
            for run in (add_atomically, add_in_a_transaction):
                with pytest.raises(CrossPartition, match=message):
                    await run(kv, add)
        assert not await kv.list()
    for use in USES:
        await use(kv.partition("c"))
    *others, last = await kv.partitions()
    assert await last.list(keys_only=True)
    assert not any([await partition.list() for partition in others])
