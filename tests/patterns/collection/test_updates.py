"""Updates with the data of a request, with a default, and of fields that a flat key hides."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest
from pydantic.alias_generators import to_camel

from kvorum import KV, IndexRequired, InvalidArgument
from kvorum.patterns import Collection, Index, Unique


@dataclass
class Home:
    city: str
    since: datetime | None = None


TIME, TEXT = datetime(2030, 1, 7, tzinfo=UTC), "2030-01-07T01:00:00+01:00"
FIELDS: Any = {"paid_at": datetime, "due": Decimal, "owner": UUID, "home": Home}
CAMEL = pydantic.ConfigDict(alias_generator=to_camel, populate_by_name=True)
MODELS = {
    "pydantic": pydantic.create_model("Order", __config__=CAMEL, **FIELDS),
    "msgspec": msgspec.defstruct("Order", list(FIELDS.items()), rename="camel"),
    "dataclass": make_dataclass("Order", FIELDS.items(), frozen=True),
}


@pytest.mark.parametrize("model", MODELS.values(), ids=MODELS)
async def test_the_model_validates_the_fields_of_an_update(memory: KV, model: Any) -> None:
    indexes = {name: Index(name) for name in ("paid_at", "due", "owner", "home.since")}
    orders, script = Collection(memory, "o", type=model, indexes=indexes), Collection(memory, "o")
    first = model(paid_at=datetime.now(UTC), due=Decimal(9), owner=UUID(int=1), home=Home("Rome"))
    await orders.put_many({1: first, 2: first})
    await script.update(1, {"newer": 1})
    await orders.update(1, {"paid_at": TEXT, "due": "10.5"})
    await orders.update(1, {"owner": UUID(int=2), "home": {"city": "Oslo"}})
    await orders.update(1, {"home.since": TEXT})
    for name in ("due", "unknown", "home.unknown", "due.unknown"):
        with pytest.raises(InvalidArgument, match=name) as raised:
            await orders.update(1, {"paid_at": TEXT, name: "secret"})
        assert "secret" not in str(raised.value)

    last = model(paid_at=TIME, due=Decimal("10.5"), owner=UUID(int=2), home=Home("Oslo", TIME))
    for index, value in (("paid_at", TIME), ("owner", last.owner), ("home.since", TIME)):
        assert [entry.value for entry in await orders.find(index, value)] == [last]
    assert [entry.key for entry in await orders.find("due")] == ["2", "1"]
    assert (await script.get(1)).value["newer"] == 1
    assert [one async for one in script.verify()] == []


async def test_a_strict_model_validates_all_fields_together(memory: KV) -> None:
    class Stay(pydantic.BaseModel, strict=True):
        start: datetime
        end: datetime = pydantic.Field(alias="until")

        @pydantic.model_validator(mode="after")
        def check(self) -> Any:
            assert self.start <= self.end
            return self

    stays, later = Collection(memory, "stay", type=Stay), "2031-01-07T00:00:00Z"
    await stays.put(1, Stay(start=TIME, until=TIME))
    with pytest.raises(InvalidArgument):
        await stays.update(1, {"start": later})
    await stays.update(1, {"start": later, "until": later})
    assert (await stays.get(1)).value.end.year == 2031


async def test_the_assertions_of_a_dataclass_judge_the_converted_values(memory: KV) -> None:
    @dataclass
    class Bill:
        due: Decimal

        def __post_init__(self) -> None:
            assert isinstance(self.due, Decimal)
            assert self.due >= 0

    bills = Collection(memory, "bill", type=Bill)
    await bills.update(1, {"due": "1.5"}, default=Bill(Decimal(0)))
    with pytest.raises(InvalidArgument):
        await bills.update(1, {"due": "-1"})
    assert (await bills.get(1)).value == Bill(Decimal("1.5"))


async def test_a_union_is_the_type_of_a_collection(memory: KV) -> None:
    indexes = {"since": Index("since")}
    homes = Collection(
        memory,
        "home",
        type=Home | MODELS["dataclass"],
        indexes=indexes | {"city": Index("city", ignore_case=True)},
    )
    await homes.update(1, {"since": TEXT}, default=Home("Rome"))
    assert await homes.count("since", TIME) == await homes.count("city", "ROME") == 1


async def test_a_first_update_keeps_the_record_of_a_faster_client(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    carts, default, get = Collection(memory, "cart"), {"items": []}, KV.get

    async def overtaken(kv: KV, key: str, **options: Any) -> Any:
        monkeypatch.undo()
        entry = await get(kv, key, **options)
        await carts.put(1, {"items": ["tea"]})
        return entry

    def add(cart: Any) -> Any:
        cart["items"].append("milk")
        return cart

    monkeypatch.setattr(KV, "get", overtaken)
    await carts.update(1, add, default=default)
    assert ((await carts.get(1)).value, default) == ({"items": ["tea", "milk"]}, {"items": []})


@pytest.mark.parametrize(
    ("record", "change", "wanted"),
    [
        ({"a": {"x": 1}}, {"a.b": 2}, {"a": {"x": 1, "b": 2}}),
        ({"a": {}}, {"a.b": 2}, {"a": {"b": 2}}),
        ({"a": None}, {"a.b": 2}, {"a": {"b": 2}}),
        ({"a": {"b": {}}}, {"a.b.c": 2}, {"a": {"b": {"c": 2}}}),
        ({}, {"a": {"x": 1}, "a.b": 2}, {"a": {"x": 1, "b": 2}}),
        ({"a": {}, "a.x": 1}, {"a.b": 2, "a.x": 3}, {"a": {"b": 2}, "a.x": 3}),
        ({"a": 1}, {"a.b": 2}, {"a": 1, "a.b": 2}),
        ({"example.com": 1}, {"example.org": 2}, {"example.com": 1, "example.org": 2}),
    ],
)
async def test_a_dot_leads_into_each_object_that_the_record_has(
    memory: KV, record: Any, change: Any, wanted: Any
) -> None:
    await (things := Collection(memory, "thing")).put(1, record)
    await things.update(1, change)
    assert (await things.get(1)).value == wanted


NESTED = {"profile": {"email": "new", "name": "new"}}


@pytest.mark.parametrize("change", [NESTED, lambda user: user.update(NESTED) or user])
async def test_a_flat_key_cannot_hide_a_nested_field_from_a_unique_index(
    memory: KV, change: Any
) -> None:
    users = Collection(memory, "user", indexes={"email": Unique("profile.email")})
    await users.put("ann", {"profile.email": "old"})
    with pytest.raises(IndexRequired, match="remove one of them"):
        await Collection(memory, "user").update("ann", change)
    with pytest.raises(InvalidArgument, match="remove one of them"):
        await users.put("bob", NESTED | {"profile.email": "other"})
    await users.put("bob", NESTED | {"profile.email": NESTED["profile"]["email"]})
