"""Values of all types, and arguments at and beyond their limits."""

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from itertools import product
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel

from kvorum import KV, Codec, DecodeError, IndexEntry, InvalidArgument, LimitExceeded, limits
from tests.conformance.helpers import A, B, C, T, present, values


class User(BaseModel):
    name: str


class Point(msgspec.Struct):
    x: float


UPPER = Codec[str]("upper", lambda text: text.upper().encode(), lambda data: data.decode().lower())

VALUES: list[tuple[Any, Any]] = [
    ("json", {"a": [1, None]}),
    ("text", "ü"),
    ("bytes", b"\xff"),
    ("msgpack", {"at": datetime(2026, 1, 2, tzinfo=UTC), "raw": b"\xff"}),
    (User, User(name="alice")),
    (Point, Point(1.5)),
    (list[User], [User(name="alice")]),
    (UPPER, "quiet"),
]


async def test_a_value_is_read_as_it_was_written(kv: KV) -> None:
    for value_type, value in VALUES:
        await kv.put("a", value, type=value_type)
        assert present(await kv.get("a", type=value_type)).value == value


async def test_only_an_absent_key_gives_the_default(kv: KV) -> None:
    first = await kv.put(A, Point(1.5))
    await kv.put(A, None)
    assert await kv.get_value(A, "default") is None
    assert await kv.get_value(A, type=Point, revision=first) == Point(1.5)
    assert await kv.get_value(B, "default", type=Point) == "default"
    assert await kv.get_value(B) is None


async def test_every_call_accepts_a_type(kv: KV) -> None:
    point = Point(1.5)
    first = await kv.put(A, point, type=Point)
    await kv.put(A, point, type=Point, exists=True)
    atomic = kv.atomic().check(A, value=point, type=Point).put(B, point, type=Point)
    _, got, page = (await atomic.get(A, type=Point).list(B, type=Point).commit()).results
    found = [got, *page]

    async def body(txn: Any) -> None:
        found.extend(await txn.list(A, type=Point))
        txn.put(C, point, type=Point)
        found.append(await txn.get(C, type=Point))

    await kv.transaction().run(body)
    found += [*await kv.list(type=Point), *[entry async for entry in kv.scan(type=Point)]]
    async with kv.watch(T, since=first, previous=True, type=Point) as watch:
        change = await anext(watch)
    found += [change.entry, change.previous, await kv.get_and_delete(A, type=Point)]
    assert values(found) == [point] * 13


async def test_a_value_of_another_type_is_a_decode_error(kv: KV) -> None:
    await kv.put("a", User(name="secret"))
    assert present(await kv.get("a")).value == {"name": "secret"}
    reads: list[Any] = [kv.get, kv.list, kv.get_and_delete]
    for read in reads:
        with pytest.raises(DecodeError, match="the value of 'a' is not valid as Point") as caught:
            await read("a", type=Point)
        assert caught.value.key == "a"
        assert "secret" not in repr(caught.value)


async def test_arguments_at_their_limits(kv: KV) -> None:
    indexes = [IndexEntry(f"i{number}", "v") for number in range(limits.MAX_INDEX_ENTRIES - 2)]
    indexes.append(IndexEntry("i" * limits.MAX_INDEX_NAME_BYTES, ""))
    indexes.append(IndexEntry("i", bytes(limits.MAX_INDEX_VALUE_BYTES)))
    key, metadata = "k" * limits.MAX_KEY_BYTES, bytes(limits.MAX_METADATA_BYTES)
    value = "x" * (2 * limits.MAX_PART_BYTES)  # needs several messages
    ttl = limits.MAX_TTL_MS / 1000
    async with kv.watch(key=key) as watch:
        await kv.put(key, value, ttl=ttl, metadata=metadata, index_entries=iter(indexes))
        entry = present(await kv.get(key))
        assert (entry.value, entry.metadata, len(entry.index_entries)) == (value, metadata, 64)
        assert present((await anext(watch)).entry).value == value


async def test_wrong_arguments_are_refused(kv: KV) -> None:
    """The fast paths must refuse the same calls as the others."""
    wrong: Any = kv
    long, too_many = T + "k" * limits.MAX_KEY_BYTES, limits.MAX_PAGE_RECORDS + 1
    invalid: dict[str, Callable[[], Awaitable[object]]] = {
        "empty": lambda: kv.get(""),
        "key": lambda: wrong.put(5, 1),
        "'xml'": lambda: wrong.get("a", type="xml"),
        "'a' is not valid as": lambda: kv.put("a", float("nan")),
        "ttl must be": lambda: kv.put("a", 1, ttl=0),
        "timeout": lambda: kv.get("a", timeout=0),
        "consistency": lambda: wrong.get("a", consistency="eventual"),
        "64 bits": lambda: kv.add("n", 2**63),
        "not both": lambda: kv.delete_range("p:", start="p:1"),
        "the range is empty": lambda: kv.list(start="b", end="a"),
        "at least 1, not 0": lambda: kv.list(limit=0),
        "the newest state only": lambda: kv.partition(T).list(index="i", revision=1),
        "every key": lambda: kv.delete_range(""),
        "a revision must be": lambda: kv.watch(T, since=-1).begin(),
    }
    for message, call in invalid.items():
        with pytest.raises(InvalidArgument, match=message):
            await call()
    for read, revision in product((wrong.get, wrong.list), (0, -1, 2**63, "1")):
        with pytest.raises(InvalidArgument, match="an int of at least 1"):
            await read(A, revision=revision)

    atomic = kv.atomic().check(A, exists=False)
    for number in range(limits.MAX_TRANSACTION_OPERATIONS):
        atomic.delete(f"{T}{number}")
    exceeding: list[tuple[str, Callable[[], Awaitable[object]]]] = [
        ("MAX_KEY_BYTES", lambda: kv.get(long)),
        ("MAX_KEY_BYTES", lambda: kv.put(long, 1)),
        ("MAX_KEY_BYTES", lambda: kv.watch(long).begin()),
        ("MAX_VALUE_BYTES", lambda: kv.put("a", bytes(limits.MAX_VALUE_BYTES + 1), type="bytes")),
        ("MAX_METADATA_BYTES", lambda: kv.put("a", 1, metadata=long.encode())),
        ("MAX_PAGE_RECORDS", lambda: kv.list(limit=too_many)),
        ("MAX_TRANSACTION_OPERATIONS", atomic.commit),
    ]
    for limit, call in exceeding:
        with pytest.raises(LimitExceeded) as caught:
            await call()
        assert caught.value.metadata["limit"] == limit
        assert caught.value.metadata["maximum"] == str(getattr(limits, limit))
    assert not await kv.list()
