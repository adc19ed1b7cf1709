"""Collections with indexes, pages, and values that expire."""

import threading
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

from kvorum import (
    KV,
    Conflict,
    CrossPartition,
    IndexEntry,
    InvalidArgument,
    InvalidCursor,
    UniqueViolation,
)
from kvorum.patterns import Collection, Expiring, Index, Paginator, Reindexed, Unique
from tests.conformance.helpers import SPREAD, T, fill, keys, present, until, values
from tests.conformance.stores import Store
from tests.conformance.with_tasks import concurrently, meanwhile, sleep

USER = f"{T}user"
INDEXES = {"email": Unique(lambda user: user.get("email", "").lower() or None), "age": Index("age")}
ALICE = {"email": "Alice@x", "age": 41}


async def test_indexes_follow_the_records(kv: KV) -> None:
    users: Collection[Any] = Collection(kv, USER, indexes=INDEXES)
    revision = await users.create("1", ALICE)
    await users.put("2", {"email": "bob@x", "age": 7})
    for entry in (present(await users.get("1")), present(await users.get_by("email", "alice@x"))):
        assert (entry.key, entry.value, entry.revision) == ("1", ALICE, revision)
        assert IndexEntry("email", "alice@x", unique=True) in entry.index_entries
    assert await users.get("3") is await users.get_by("email", "Alice@x") is None
    with pytest.raises(Conflict, match="user '1'"):
        await users.create("1", {"email": "new@x"})
    for write, name in ((users.create, "3"), (users.put, "2"), (users.update, "2")):
        with pytest.raises(UniqueViolation, match="user '1' has the value") as raised:
            await write(name, {"email": "ALICE@x"})
        error = raised.value
        assert (error.index, error.value, error.owner) == ("email", "alice@x", "1")
    assert await users.get("3") is await users.get_by("email", "new@x") is None

    assert await users.update("1", {"email": "other@x"}) is not None
    assert await users.update("none", {"age": 1}) is None
    await users.create("3", {"email": "alice@x", "age": 8})  # The old value is free again.
    await concurrently(
        lambda _: users.update("2", lambda user: {**user, "age": user["age"] + 1}), range(3)
    )
    assert keys(await users.find("age", 10)) == ["2"]
    first = await users.find("age", limit=2)
    rest = await users.find("age", limit=2, cursor=first.cursor)
    assert (keys(first), first.complete, keys(rest), rest.complete) == (["3", "2"], 0, ["1"], 1)
    with pytest.raises(InvalidCursor):
        await users.list(cursor=first.cursor)
    assert keys(await users.list(limit=2, reverse=True)) == ["3", "2"]
    assert [entry.key async for entry in users.scan(page_size=2)] == ["1", "2", "3"]
    assert [entry.key async for entry in users.scan("age", start=9)] == ["2", "1"]
    assert (await users.count(), await users.count("age", 8)) == (3, 1)
    assert await users.count("email", prefix="x") == 0
    assert (await users.delete("3"), await users.delete("3")) == (True, False)
    assert await users.get_by("email", "alice@x") is None


async def test_an_id_means_the_same_as_its_text(kv: KV) -> None:
    users: Collection[Any] = Collection(kv, USER)
    for given in (42, UUID(int=7)):
        await users.create(str(given), {})
        with pytest.raises(Conflict) as raised:
            await users.create(given, {})
        assert raised.value.key == present(await users.get(given)).key == str(given)
        assert await users.update(given, {"age": 1})
        assert await users.delete(given)
    with pytest.raises(InvalidArgument, match="not bool"):
        await users.get(True)


async def test_concurrent_callers_write_and_delete_many_records(kv: KV) -> None:
    users: Collection[Any] = Collection(kv, USER, indexes={"place": Index(("city", "age"))})
    written = await concurrently(
        lambda city: users.put_many((10 * city + n, {"city": city, "age": n}) for n in range(4)),
        range(3),
    )
    assert written == [4, 4, 4]
    assert keys(await users.find("place", prefix=(1,), start=(1, 2))) == ["12", "13"]
    deleted = await concurrently(
        lambda _: users.delete_all("place", prefix=(1,), end=(1, 3)), range(3)
    )
    assert (sum(deleted), await users.delete_all(), await users.count()) == (3, 9, 0)
    await concurrently(
        lambda _: users.update(1, lambda user: {"n": user["n"] + 1}, default={"n": 0}), range(3)
    )
    assert present(await users.get(1)).value == {"n": 3}


async def test_records_are_read_together_and_in_transactions(kv: KV) -> None:
    async def vote(_: int) -> None:

        async def body(txn: Any) -> None:
            old = present(await users.get_from(txn, 1))
            await users.put_to(txn, old.key, {"age": old.value["age"] + 1})

        await kv.transaction().run(body)

    users: Collection[Any] = Collection(kv, USER, indexes=INDEXES)
    await users.put_many({1: {"age": 0}, "a:b": {"age": 7}})
    await concurrently(vote, range(3))
    found = [one and (one.key, one.value["age"]) for one in await users.get_many(["a:b", 2, 1])]
    assert (found, keys(await users.find("age", 3))) == ([("a:b", 7), None, ("1", 3)], ["1"])


async def test_reindex(kv: KV) -> None:
    told = []

    async def tell(progress: Reindexed) -> None:
        told.append((threading.get_ident(), progress.seen))

    await Collection(kv, USER).create("1", ALICE)
    users: Collection[Any] = Collection(kv, USER, indexes=INDEXES)
    assert [difference.id async for difference in users.verify()] == ["1"]
    assert (await users.reindex(progress=tell)).changed == 1
    assert told == [(threading.get_ident(), 1)]
    assert keys(await users.find("age", 41)) == ["1"]


async def test_pagination(kv: KV, store: Store) -> None:
    await concurrently(lambda key: kv.put(key, 1), SPREAD)
    pages = [keys(page) async for page in Paginator(kv, page_size=3).pages()]
    assert pages == [["a", "c", "f"], ["g"]]
    if store.combination.is_partitioned:
        with pytest.raises(CrossPartition):
            await Paginator(kv, snapshot=True).page()

    await fill(kv, T, range(6))
    frozen = Paginator(kv, T, page_size=2, snapshot=True)
    first = await frozen.page(count=True)
    await kv.atomic().put(f"{T}2", "new").put(f"{T}35", "new").delete(f"{T}4").commit()
    rest = [page async for page in frozen.pages(first.cursor)]
    assert [values(page) for page in (first, *rest)] == [[0, 1], [2, 3], [4, 5]]
    assert ({page.revision for page in rest}, first.count) == ({first.revision}, 6)
    assert (rest[-1].complete, rest[-1].cursor) == (True, None)


async def test_expiring_values(kv: KV) -> None:
    carts = Expiring(kv, "cart", ttl=timedelta(minutes=5))
    revision = await carts.put("ann", {"items": 1}, exists=False)
    entry = present(await carts.get("ann"))
    assert (entry.key, entry.value, entry.revision) == ("ann", {"items": 1}, revision)
    assert entry.expires_at == entry.updated_at + timedelta(minutes=5)
    for key, exists in (("ann", False), ("bob", True)):
        with pytest.raises(Conflict):
            await carts.put(key, 2, exists=exists)
    assert await carts.touch("ann", 100)
    assert 0 < present(await carts.ttl("ann")) <= 100
    entry = present(await carts.get("ann", touch=True))
    assert (entry.key, entry.revision, entry.version) == ("ann", revision, 1)
    assert 100 < present(await carts.ttl("ann")) <= 300
    assert await carts.persist("ann")
    assert await carts.ttl("ann") is None
    assert await carts.delete("ann")
    assert (await carts.get("ann", touch=True), await carts.ttl("ann")) == (None, 0.0)


async def test_expired_values_are_reported(kv: KV) -> None:
    carts = Expiring(kv, "cart", ttl=0.001)
    async with meanwhile(lambda: anext(carts.expired())) as reported:
        while not reported.done():  # The watch may not have begun yet.
            await carts.put("ann", {"items": 1})
            await until(lambda: carts.get("ann"), lambda entry: entry is None)
            await sleep(0.01)
    change = reported.result()
    assert (change.kind, change.key) == ("expire", "ann")
    assert present(change.previous).value == {"items": 1}
