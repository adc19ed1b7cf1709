"""The keys of a collection belong to it alone: other patterns and plain puts cannot change them."""

from contextlib import suppress
from typing import Any

import pytest

from kvorum import KV, BatchIncomplete, InvalidArgument, Transaction
from kvorum.patterns import (
    Cache,
    Collection,
    Counter,
    Expiring,
    FeatureFlags,
    Index,
    Lock,
    Queue,
    SessionStore,
    ShardedCounter,
    Unique,
    batch_put,
    chunked,
)
from kvorum.patterns.collection.names import OWNERS

MAIL = {"mail": Unique("mail", type=str)}


async def test_a_new_collection_never_deletes_the_keys_of_a_pattern(memory: KV) -> None:
    for name in ("flag", "{flag}"):
        await FeatureFlags(memory, name).turn_on("a")
    await Counter(memory, "a").add()
    await ShardedCounter(memory, "a").add()
    await chunked.put(memory, "a", b"text")
    await Cache(memory, "a", ttl=3600).set("a", 1)
    await Expiring(memory, "a", ttl=3600).put("a", 1)
    await Queue(memory, "a").put(1, key="a")
    await SessionStore(memory, ttl=3600).create("ann")
    async with Lock(memory, "a"):
        before = [entry.key for entry in await memory.list(keys_only=True)]
        refused = set[str]()
        for name in {key.partition(":")[0] for key in before}:
            try:
                await Collection(memory, name).delete_all()
            except InvalidArgument:
                refused.add(name)
        assert [entry.key for entry in await memory.list(keys_only=True)] == before
    assert refused == {*OWNERS} - {"chunked-write"}  # Its keys exist only during a write.


@pytest.mark.parametrize("indexes", [{}, MAIL])
async def test_no_write_creates_a_collection_with_a_reserved_name(memory: KV, indexes: Any) -> None:
    flags = Collection[Any](memory, "flag", indexes=indexes)

    async def body(txn: Transaction) -> None:
        await flags.put_to(txn, 1, {})

    for call in (
        flags.put(1, {}),
        flags.put_to(memory.atomic(), 1, {}),
        memory.transaction().run(body),
        flags.reindex(),
    ):
        with pytest.raises(InvalidArgument, match="same keys as FeatureFlags: choose another"):
            await call
    assert not await memory.list()


async def test_an_existing_collection_keeps_its_name_also_when_it_becomes_empty(memory: KV) -> None:
    await memory.put("flag:1", {"post": 7})
    assert await Collection(memory, "flag").delete_all() == 1
    flags = Collection[Any](memory, "flag", indexes=MAIL)
    await flags.reindex()
    await flags.put(2, {"mail": "a"})
    await FeatureFlags(memory).turn_on("checkout")
    assert await flags.count("mail", "a") == 1


async def test_an_existing_collection_leaves_the_keys_of_the_pattern_alone(memory: KV) -> None:
    await memory.put("flag:1", {"post": 7})
    await FeatureFlags(memory).turn_on("a")
    flag, reports = await memory.get("flag:a"), Collection[Any](memory, "flag", indexes=MAIL)
    assert (await reports.reindex()).seen == await reports.count() == 1
    assert [one.key async for one in reports.scan()] == [one.key for one in await reports.list()]
    for call in (
        reports.put("a", {}),
        reports.put_many({"a": {}, "b": {}}),
        reports.put_to(memory.atomic(), "a", {}),
        reports.update("a", {"enabled": False}),
        reports.delete("a"),
    ):
        with pytest.raises(InvalidArgument, match="FeatureFlags: 'flag:a' belongs to that"):
            await call
    await reports.delete_all()
    assert [*await memory.list("flag:")] == [flag]


async def test_a_plain_write_of_a_record_is_refused(memory: KV) -> None:
    await Collection(memory.namespace("default"), "user", indexes=MAIL).put(1, {"mail": "a"})
    Collection(memory, "score", indexes={"n": Index(lambda n: n)})

    async def atomic(call: str, key: str) -> None:
        await getattr(memory.atomic(), call)(key, 1).commit()

    async def in_transaction(call: str, key: str) -> None:
        async def body(txn: Transaction) -> None:
            getattr(txn, call)(key, 1)

        await memory.transaction().run(body)

    for write in (
        memory.put("user:1", {}),
        memory.put(b"user:2", {}, exists=False),
        memory.partition("a").put("user:1", {}),
        batch_put(memory, {"user:1": {}}, atomic=True),
        memory.add("score:1"),
        *(one("put", "user:1") for one in (atomic, in_transaction)),
        *(one("add", "score:1") for one in (atomic, in_transaction)),
    ):
        with pytest.raises(InvalidArgument, match="is a record of a collection"):
            await write
    with suppress(BatchIncomplete):
        await batch_put(memory, {"user:1": {}})
    assert [entry.value for entry in await memory.list(index="user:mail")] == [{"mail": "a"}]


async def test_a_write_that_keeps_the_indexes_right_is_accepted(memory: KV) -> None:
    users = Collection[Any](memory, "user", indexes=MAIL)
    await users.put(1, ann := {"mail": "a"})
    await Collection(memory, "note").put(1, {})
    await memory.namespaces.create("other")
    await memory.namespace("other").put("user:1", {})
    for key in ("user:1:photo", "user", "user:", "users:1", "note:1"):
        await memory.put(key, {})
    await memory.add("user:next")
    await memory.put(users.key(1), ann, index_entries=users.index_entries(ann))
    await memory.atomic().put(users.key(1), keep_value=True, ttl=3600).commit()
    assert await users.count("mail", "a") == 1
