"""Dataclasses and types such as `list[User]`, which pydantic converts."""

import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel

from kvorum import KV, DecodeError, InvalidArgument
from kvorum.codecs import codec_of

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Order:
    id: UUID
    at: datetime
    total: Decimal
    parts: tuple[Order, ...] = ()


@dataclass
class Box(Generic[T]):
    content: T = field(compare=False)


@dataclass
class Square:
    side: int
    area: int = field(init=False)

    def __post_init__(self) -> None:
        self.area = self.side**2


@dataclass
class Tile(Square):
    colour: str


@dataclass
class Service:
    store: KV


class User(BaseModel):
    name: str


class Point(msgspec.Struct):
    x: float


ORDER = Order(UUID(int=1), datetime(2026, 1, 2, tzinfo=UTC), Decimal("1.10"))


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (Order, replace(ORDER, parts=(ORDER,))),
        (Square, Square(3)),
        (Box[Order], Box(ORDER)),
        (list[User], [User(name="ann")]),
        (list[Point], [Point(1.5)]),
        (dict[UUID, Order], {ORDER.id: ORDER}),
        (Order | None, None),
        (Annotated[set[date], []], {date(2026, 1, 2)}),
        (Decimal, Decimal("1.10")),
    ],
)
async def test_a_value_is_read_as_it_was_written(store: KV, value_type: Any, value: Any) -> None:
    await store.put("k", value, type=value_type)
    read = await store.get_value("k", "absent", type=value_type)
    assert (read, type(read)) == (value, type(value))


async def test_a_put_needs_no_type_for_a_dataclass(store: KV) -> None:
    await store.put("k", [ORDER])
    assert await store.get_value("k", type=list[Order]) == [ORDER]
    assert await store.get_value("k") == [
        {"id": str(ORDER.id), "at": "2026-01-02T00:00:00Z", "total": "1.10", "parts": []}
    ]
    with pytest.raises(DecodeError, match=r"not valid as list\[User\]: missing$"):
        await store.get("k", type=list[User])


@pytest.mark.parametrize(
    ("value_type", "value", "reason"),
    [
        ("json", Tile(1, b"secret"), "wrong type: colour$"),  # type: ignore[arg-type]  # the mistake
        ("json", Box(ORDER), "Box loses data when it is encoded: content$"),
        (list[Square], [Tile(1, "secret")], "loses data"),
        (list[Order], ["secret"], "another type"),
        (list[Point], ["secret"], "Expected `object`"),
        ("json", make_dataclass("Late", [("x", "Absent")])("secret"), "does not define"),
        (Service, None, "pydantic cannot convert Service: .*KV"),
    ],
)
async def test_a_value_that_would_change_is_refused(
    store: KV, value_type: Any, value: Any, reason: str
) -> None:
    with pytest.raises(InvalidArgument, match=reason) as caught:
        await store.put("k", value, type=value_type)
    assert "secret" not in str(caught.value)


async def test_an_entry_is_not_a_value(store: KV) -> None:
    await store.put("k", 1)
    with pytest.raises(InvalidArgument, match="Entry is not supported"):
        await store.put("copy", await store.get("k"))


def test_the_order_of_a_union_decides_between_equal_classes() -> None:
    class Guest(BaseModel):
        name: str

    assert type(codec_of(User | Guest).decode(b'{"name":"a"}')) is User
    assert type(codec_of(Guest | User).decode(b'{"name":"a"}')) is Guest


async def test_without_pydantic_the_error_says_what_to_install(
    store: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    @dataclass
    class Note:
        text: str

    monkeypatch.setitem(sys.modules, "pydantic", None)
    for value_type in (None, Note, list[Note]):
        with pytest.raises(InvalidArgument, match="pip install 'pydantic"):
            await store.put("k", Note("a"), type=value_type)


def test_plain_values_do_not_import_pydantic() -> None:
    program = (
        "import sys; from kvorum.codecs import JSON; JSON.decode(JSON.encode({'a': [1]}));"
        "assert 'pydantic' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
