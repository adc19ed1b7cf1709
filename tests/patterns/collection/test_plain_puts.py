"""A program that has not declared a collection cannot drop the index entries of its records."""

from pathlib import Path

import pytest

import kvorum
from kvorum import KV, IndexEntry, InvalidArgument, KvorumError, Transaction
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns import Collection, Unique, batch_put
from tests.support.node.served import config_at, serving

ANN = {"email": "ann@example.org"}


async def register_ann(kv: KV) -> None:
    """Write what a program with the collection writes, but declare nothing in this store."""
    index = {"fields": ["email"], "json": [{"key": "email"}], "unique": True, "complete": True}
    await kv.put("collection:user", {"indexes": {"email": index}})
    await Collection(kv, "user").put(1, ANN)


async def test_each_plain_write_is_refused_and_changes_nothing(memory: KV) -> None:
    await register_ann(memory)
    before = await memory.get("user:1")

    async def body(txn: Transaction) -> None:
        txn.put("user:1", {})

    for write in (
        lambda: memory.put("user:1", {}),
        lambda: memory.put("user:1", {}, exists=True),
        lambda: memory.atomic().put("other", 1).put("user:1", {}).commit(),
        lambda: memory.transaction().run(body),
        lambda: batch_put(memory, {"user:1": {}}),
    ):
        with pytest.raises(KvorumError, match="'user:1' is a record of a collection"):
            await write()
    assert (await memory.get("user:1"), await memory.get("other")) == (before, None)


async def test_writes_that_mean_to_drop_the_entries_succeed(memory: KV) -> None:
    for write in (
        lambda: Collection(memory, "user").put(1, {}),
        lambda: memory.put("user:1", {}, index_entries=[]),
        lambda: memory.atomic().put("user:1", {}, index_entries=[]).commit(),
        lambda: memory.atomic().check("collection:user", exists=True).put("user:1", {}).commit(),
    ):
        await register_ann(memory)
        await write()
        assert not await memory.list(index="user:email")

    # An index that a program maintains itself has no catalog.
    await memory.put("shop:1", 1, index_entries=[IndexEntry("shop:city", "Rome")])
    await memory.put("shop:1", 2)
    assert not await memory.list(index="shop:city")


async def test_a_node_protects_the_records_of_another_program(tmp_path: Path) -> None:
    async with serving(config := config_at(tmp_path / "n1", *free_ports(1))):
        target = f"kvorum://{config.listen}"
        async with kvorum.open(target) as kv, kvorum.open(target) as script:
            await Collection(kv, "user", indexes={"email": Unique("email")}).put(1, ANN)
            with pytest.raises(InvalidArgument, match="write it with a Collection"):
                await script.put("user:1", {})
