"""`put_many` and `delete_all`: errors, pages, and records that change during the call."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest.mock import patch

import pytest

from kvorum import KV, Conflict, IndexEntry, InvalidArgument, OutcomeUnknown, UniqueViolation
from kvorum.atomic import Atomic
from kvorum.patterns import Collection, Index, Unique
from kvorum.patterns.collection import bulk
from kvorumpb.v1.kv_pb2 import Call, Reply


@pytest.fixture
def users(memory: KV, monkeypatch: pytest.MonkeyPatch) -> Collection[Any]:
    monkeypatch.setattr(bulk, "GROUP_RECORDS", 3)
    return Collection(memory, "user", indexes={"n": Index("n", type=int), "mail": Unique("mail")})


async def test_a_generator_may_repeat_an_id_and_reuse_an_object(users: Collection[Any]) -> None:
    def rows() -> Iterator[tuple[int, Any]]:
        row = {}
        for number in range(10):
            row["n"] = number
            yield number // 2, row

    assert await users.put_many(rows(), ttl=60) == 10
    assert [entry.value["n"] for entry in await users.list() if entry.expires_at] == [1, 3, 5, 7, 9]
    assert [one async for one in users.verify()] == []


@pytest.mark.parametrize(
    ("wrong", "error"),
    [((4, {"mail": "0"}), UniqueViolation), ((True, {}), InvalidArgument), ("ab", InvalidArgument)],
)
async def test_the_records_before_an_error_are_written(
    users: Collection[Any], wrong: Any, error: type[Exception]
) -> None:
    with pytest.raises(error):
        await users.put_many(wrong if n == 4 else (n, {"mail": str(n)}) for n in range(9))
    assert {entry.key for entry in await users.list()} - {"5"} == set("0123")


async def test_the_error_is_that_of_the_first_refused_record(users: Collection[Any]) -> None:
    """The client refuses the third record, before the store has seen the second one."""
    with pytest.raises(UniqueViolation, match="user '0' has the value 'a'") as raised:
        await users.put_many(enumerate([{"mail": "a"}, {"mail": "a"}, {"n": "text"}]))
    assert raised.value.__notes__ == ["the record is user '1'"]
    assert [entry.key for entry in await users.list()] == ["0"]


async def test_a_group_that_may_be_applied_is_not_written_again(users: Collection[Any]) -> None:
    await users.put(9, {})
    with (
        patch.object(Atomic, "commit", side_effect=OutcomeUnknown("lost")) as commit,
        pytest.raises(OutcomeUnknown) as raised,
    ):
        await users.put_many({0: {}, 1: {}})
    assert (commit.call_count, raised.value.__notes__) == (1, ["the record is user '0'"])


async def test_a_group_gets_the_entries_of_an_index_that_is_added_during_the_call(
    memory: KV, users: Collection[Any]
) -> None:
    newer = Collection[Any](memory, "user", indexes={"m": Index("m")})

    async def rows() -> AsyncIterator[tuple[int, Any]]:
        for number in range(9):
            if number == 5:
                await newer.reindex()
            yield number, {"m": 1}

    assert await users.put_many(rows()) == await newer.count("m", 1) == 9


async def test_only_records_are_deleted_and_each_counts_once(
    memory: KV, users: Collection[Any]
) -> None:
    await users.put_many({n: {"n": [n, n + 1]} for n in range(12)})
    await memory.put("user:1:profile", {})
    await memory.put("other", {}, index_entries=[IndexEntry("user:n", "x")])
    assert await users.delete_all("n", start=5) == 8
    assert await users.delete_all() == 4
    assert [one.key for one in await memory.list()] == [
        "collection:user",
        "other",
        "user:1:profile",
    ]


@pytest.mark.parametrize(
    ("stored", "bounds"),
    [(5, {"end": None}), ("5", {"prefix": None}), (5, {"end": "2"}), ("5", {"start": 7})],
)
async def test_a_bound_that_would_select_all_records_is_refused(
    memory: KV, stored: Any, bounds: Any
) -> None:
    events = Collection(memory, "event", indexes={"at": Index("at")})
    await events.put(1, {"at": stored})
    with pytest.raises(InvalidArgument):
        await events.delete_all("at", **bounds)
    assert await events.delete_all("at", start=stored) == 1


async def test_a_changed_record_is_deleted_only_if_it_still_matches(
    memory: KV, users: Collection[Any]
) -> None:
    await users.put_many({name: {"n": 1} for name in ("moved", "edited", "same")})
    changes, delete = {"moved": [{"n": 2}], "edited": [{"n": 1, "x": 1}]}, KV.delete

    async def late(kv: KV, key: str, **options: Any) -> bool:
        if waiting := changes.get(name := key.removeprefix("user:")):
            await users.put(name, waiting.pop())
        return await delete(kv, key, **options)

    with patch.object(KV, "delete", late):
        assert await users.delete_all("n", 1) == 2
        changes["moved"] = [{"n": 2}] * 1000
        with (
            patch("kvorum._calls.deadline.MAX_PAUSE_SECONDS", 0),
            pytest.raises(Conflict, match="user 'moved'"),
        ):
            await users.delete_all("n", 2)
    assert [entry.key for entry in await memory.list("user:")] == ["user:moved"]


@pytest.mark.parametrize("name", ["counter", "user"])
async def test_the_reads_that_records_need_are_concurrent(memory: KV, name: str) -> None:
    """Each needs one if the name is reserved, or while a unique index of another program is new."""
    new = {"n": {"fields": ["n"], "json": [{"key": "n"}], "unique": True, "complete": False}}
    building = {"indexes": new, "reindexing": {"indexes": new}}
    await memory.put(f"collection:{name}", building if name == "user" else {})
    records = Collection[Any](memory, name)
    await records.put(9, {"n": 9})
    carry, order = memory._backend.call, list[str]()

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        order.append("write" if call.HasField("txn") else "read")
        await asyncio.sleep(0)
        order.append("sent")
        return await carry(call, timeout_seconds=timeout_seconds)

    with patch.object(memory._backend, "call", call):
        assert await records.put_many({n: {"n": n} for n in range(3)}) == 3
    assert order[:3] == ["read"] * 3
