"""The type of a store, and values that do not fit their type."""

from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel

import kvorum
from kvorum import KV, Codec, InvalidArgument
from kvorum.codecs import ValueType


class User(BaseModel):
    name: str


class Point(msgspec.Struct):
    x: float


UPPER = Codec[str]("upper", lambda text: text.upper().encode(), lambda data: data.decode().lower())

VALUES: list[tuple[ValueType, Any]] = [
    ("json", {"a": [1, None]}),
    ("text", "ü"),
    ("bytes", b"\xff"),
    ("msgpack", {"at": datetime(2026, 1, 2, tzinfo=UTC), "raw": b"\xff"}),
    (User, User(name="alice")),
    (Point, Point(1.5)),
    (UPPER, "quiet"),
]


@pytest.mark.parametrize(("value_type", "value"), VALUES)
async def test_a_store_has_a_type_of_its_own(value_type: ValueType, value: Any) -> None:
    async with kvorum.open("memory:", type=value_type) as kv:
        await kv.put("a", value)
        entry = await kv.get("a")
        assert entry is not None
        assert entry.value == value


async def test_invalid_values_are_not_written(store: KV) -> None:
    kv = store
    revision = await kv.put("a", 1)
    for value, value_type in [
        (float("nan"), "json"),
        ({1: 2}, "json"),
        ("\ud800", "json"),
        (datetime(2026, 1, 1), "msgpack"),  # noqa: DTZ001 - a naive one is the point
        ({"name": "a"}, User),
    ]:
        given: Any = value_type
        with pytest.raises(InvalidArgument, match="'a' is not valid as"):
            await kv.put("a", value, type=given)
        with pytest.raises(InvalidArgument, match="'a' is not valid as"):
            kv.atomic().put("a", value, type=given)

        async def put(txn: Any, value: Any = value, given: Any = given) -> None:
            with pytest.raises(InvalidArgument, match="'a' is not valid as"):
                txn.put("a", value, type=given)

        await kv.transaction().run(put)
    page = await kv.list()
    assert [(entry.key, entry.value, entry.revision) for entry in page] == [("a", 1, revision)]
