"""How patterns spread over the partitions of a namespace."""

import asyncio
import pickle
from contextlib import AsyncExitStack, aclosing
from typing import Any

import pytest

import kvorum
from kvorum import KV, CrossPartition, IndexEntry
from kvorum.patterns import (
    Counter,
    Expiring,
    Lock,
    Put,
    batch_delete,
    batch_get,
    batch_put,
    list_lines,
    read_line,
)
from tests.support.client import partitioned
from tests.support.client.partitioned import used_partitions
from tests.support.eventually import DEADLINE_SECONDS

kv = partitioned.kv

NAMES = "fgac"
"""One name for each partition."""


async def test_counters_spread(kv: KV) -> None:
    for page in range(20):
        counter = Counter(kv, "views", of=str(page))
        assert (await counter.add(2), await counter.reset(1), await counter.get()) == (2, 2, 1)
    assert await used_partitions(kv) == 4
    atomic = kv.atomic().put("{acme}:order", 1)
    Counter(kv, "orders", of="{acme}").add_to(atomic)
    await atomic.commit()


async def test_expired_values_come_from_all_partitions(kv: KV) -> None:
    codes = Expiring(kv, "codes", ttl=60)
    keys = {str(number) for number in range(20)}
    revision = max([await codes.put(key, key) for key in keys])
    assert await used_partitions(kv) == 4
    with pytest.raises(CrossPartition, match="its own revisions"):
        await anext(codes.expired(since=revision))
    await Expiring(kv.partition("f"), "codes", ttl=0.001).put("{a}", "foreign")
    for key in keys:
        await codes.touch(key, 0.001)
    seen, since = [], 0
    async with asyncio.timeout(DEADLINE_SECONDS):
        for _ in range(4):  # Each iterator continues where the previous one has stopped.
            changes: Any = codes.expired(since=since)
            async with aclosing(changes):
                some = [await anext(changes) for _ in range(5)]
            seen += [change.key for change in some]
            since = pickle.loads(pickle.dumps(some[-1].revision))
        assert sorted(seen) == sorted(keys)
        await codes.put("last", 0, ttl=0.001)
        changes = codes.expired(since=int(since))
        async with aclosing(changes):
            assert (await anext(changes)).key == "last"


async def test_a_lock_is_in_the_partition_of_its_name(kv: KV) -> None:
    names = [*NAMES, "invoice:7", "{acme}:x"]
    async with AsyncExitStack() as blocks:
        for name in names:
            held = await blocks.enter_async_context(Lock(kv, name))
            await held.check(kv.atomic()).put(name, held.fencing_token).commit()
            assert await Lock(kv, name, wait=0).acquire() is None
            assert await Lock(kv.partition(name), name, wait=0).acquire() is None
            assert len((await Lock(kv, name).line()).holders) == 1
            assert await read_line(kv, "lock", name) is not None
        assert {line.name for line in (await list_lines(kv)).lines} == set(names)
        assert all([await one.list("lock:") for one in await kv.partitions()])


@pytest.mark.parametrize("limit", [1, 3, 100])
async def test_the_lines_of_all_partitions_are_merged(kv: KV, limit: int) -> None:
    stores = await kv.partitions()
    for name in NAMES:
        for store in (kv.partition(name), stores[0]):
            await store.put(f"lock:{name}:1", {"owner": "", "token": ""})
    pages = [await list_lines(kv, limit=limit)]
    while pages[-1].cursor is not None:
        pages.append(await list_lines(kv, limit=limit, cursor=pages[-1].cursor))
    listed = [(line.name, line.partition) for page in pages for line in page.lines]
    assert listed == [(name, number) for name in "acfg" for number in (0, None)[name == "f" :]]
    assert len(pages) == {1: 4, 3: 2, 100: 1}[limit]


async def test_batches_are_split(kv: KV) -> None:
    items = {f"k{number}": number for number in range(600)}
    refused = Put("unique", 1, index_entries=(IndexEntry("email", "a", unique=True),))
    with pytest.raises(kvorum.BatchIncomplete) as raised:
        await batch_put(kv, [*items.items(), refused, ("\ud800", 1)])
    written = raised.value.result
    assert (written.changed, written.failed, written.revision) == (600, 2, -1)
    assert isinstance(written.failures[0].error, CrossPartition)
    assert sum([(await one.list()).revision for one in await kv.partitions()]) < 30  # transactions
    read = await batch_get(kv, [*items, "absent"])
    assert [(key, entry.value) for key, entry in read.found.items()] == list(items.items())
    assert (read.missing, read.revision) == (("absent",), -1)
    with pytest.raises(CrossPartition):
        await batch_delete(kv, ["a", "c"], atomic=True)
    assert (await batch_delete(kv, list(items))).changed == 600
    revision = (await batch_put(kv, {"{x}1": 1, "{x}2": 2}, atomic=True)).revision
    assert (await batch_get(kv, ["{x}1", "{x}2"])).revision == revision
