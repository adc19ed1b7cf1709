"""`reindex` for a new field with a `default_factory`."""

from dataclasses import dataclass, field
from datetime import date
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from kvorum import KV
from kvorum.patterns import Collection, Index, Unique


@dataclass
class Line:
    token: UUID = field(default_factory=uuid4)


class Item(pydantic.BaseModel):
    token: UUID = pydantic.Field(default_factory=uuid4)
    day: date = pydantic.Field(default_factory=date.today, alias="Day")
    tags: list[str] = pydantic.Field(default_factory=list)
    state: str = "new"
    lines: list[Line]


class Struct(msgspec.Struct):
    day: date = msgspec.field(default_factory=date.today)


OLD = {"lines": [{}], "unknown": 1}


@pytest.mark.parametrize(
    ("model", "index", "is_stored"),
    [
        (Line, Unique("token"), True),
        (Struct, Index("day"), True),
        (Item, Index(("state", "day")), True),
        (Item, Index("lines.token"), True),
        (Item, Index(lambda item: item.token.hex), True),
        (Item, Index("tags"), False),
        (Item, Index("state"), False),
    ],
)
async def test_a_generated_value_is_stored_with_its_entry(
    memory: KV, model: type, index: Index, is_stored: bool
) -> None:
    await memory.put("item:1", OLD, ttl=60, metadata=b"m")
    items = Collection(memory, "item", type=model, indexes={"new": index})
    await items.reindex()
    stored = await memory.get("item:1")
    assert (stored.value != OLD, stored.value["unknown"], stored.metadata) == (is_stored, 1, b"m")
    assert stored.expires_at
    for value in index.values((await items.get(1)).value):
        assert await items.count("new", value) == 1
    assert (await items.reindex()).changed == 0
