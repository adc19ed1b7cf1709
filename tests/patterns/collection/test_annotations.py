"""What the annotations of a model declare, and which values and catalogs they accept."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import IntEnum
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypeAliasType
from uuid import UUID

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, PlainValidator, create_model
from typing_extensions import TypedDict

import kvorum
from kvorum import KV, IndexEntry, IndexRequired, InvalidArgument, UniqueViolation
from kvorum.patterns import Collection, Index, Unique
from kvorum.patterns.collection import Catalogs
from kvorum.patterns.collection.declarations import declare
from kvorum.patterns.collection.values import encode

NINE = datetime(2030, 1, 7, 9, tzinfo=UTC)
Stamp = TypeAliasType("Stamp", Annotated[datetime, Field(description="Stamp, Serializer(")])
Tree = TypeAliasType("Tree", "int | list[Tree]")


class Slot(TypedDict):
    at: datetime


@dataclass
class Price:
    sum: Decimal


class Point(NamedTuple):
    x: int


class Card(BaseModel):
    number: int = 1


class Transfer(BaseModel):
    iban: str = "none"
    next: Transfer | None = None


def users(kv: KV, index: Index | None = None, type: Any = None) -> Collection[Any]:
    return Collection(kv, "user", indexes={"i": index} if index else {}, type=type)


async def ids(collection: Collection[Any], *value: Any, **bounds: Any) -> str:
    return "".join(entry.key for entry in await collection.find("i", *value, **bounds))


# An annotation, the indexed field, its type, and whether other writers can read it from the JSON.
FOR_BOTH = [
    (NewType("Id", UUID) | None, "v", "uuid", True),
    (Literal["a", None], "v", "text", True),  # noqa: PYI061 - programs write it so
    (Sequence[date], "v", "date", True),
    (frozenset[bool], "v", "boolean", True),
    (int | str, "v", None, True),
    (datetime | int, "v", None, False),
    (Any, "v.a.b", None, True),
    (Slot, "v.at", "time", True),
    (list[Price], "v.sum", "decimal", True),
    (dict[str, float], "v.a", "float", True),
    (tuple[int, ...], "v", None, False),
    (Point, "v.x", None, False),
    (date, "v.year", None, False),
]
FOR_PYDANTIC = [
    (Stamp, "v", "time", True),
    (Tree, "v", "integer", True),
    (pydantic.PastDate, "v", "date", True),
    (pydantic.Json[int], "v", "integer", False),
    (pydantic.SkipValidation[float], "v", "float", True),
    (pydantic.SerializeAsAny[Card], "v.number", "integer", True),
    (pydantic.RootModel[int], "v.root", "integer", False),
    (Annotated[Decimal, PlainValidator(Decimal)], "v", "decimal", True),
    (Annotated[Decimal, PlainValidator(Decimal), PlainSerializer(str)], "v", "decimal", False),
    (Annotated[int, PlainSerializer(str), PlainValidator(int)], "v", "integer", False),
    (Annotated[int, pydantic.WrapSerializer(lambda one, _: one)], "v", "integer", False),
    (Annotated[str, AfterValidator(lambda one: one), Field(pattern="a")], "v", "text", True),
    (Annotated[int, Field(exclude=True)], "v", "integer", False),
    (create_model("Due", at=datetime | Literal["never"]), "v.at", None, False),
    (Card | Transfer, "v.next.iban", "text", True),
    (Path, "v.name", None, False),
    (pydantic.HttpUrl, "v.host", None, False),
]


@pytest.mark.parametrize("case", FOR_BOTH + FOR_PYDANTIC)
def test_the_definition_of_an_annotation(case: Any) -> None:
    annotation, path, kind, has_json = case
    models = [create_model("User", v=(annotation, ...))]
    if case in FOR_BOTH:
        models.append(msgspec.defstruct("User", [("v", annotation)]))
    for model in models:
        found, [field], may_differ = declare(Index(path), model)
        assert (found.types, not may_differ, field.exists) == ((kind,), has_json, True)


async def test_a_search_before_pydantic_can_find_a_class(memory: KV) -> None:
    class Order(BaseModel):
        paid: Later

    app = users(memory, Index("paid.sum"), Order)
    assert await ids(app) == ""

    class Later(BaseModel):
        sum: Decimal

    for key, amount in (("a", 100), ("b", 9)):
        await app.put(key, Order(paid=Later(sum=amount)))
    assert await ids(app) == "ba"


def unresolved(at: Any = datetime, **config: Any) -> Any:
    """Return a model with a later class, as a new process has it."""
    module = sys.modules["later_visit"] = ModuleType("later_visit")
    model = create_model("User", __module__=module.__name__, __config__=config, v="Visit")
    module.Visit = create_model("Visit", at=at)
    return model


async def test_a_later_class_with_a_generated_alias_has_times(memory: KV) -> None:
    app = users(memory, Unique("v.at"), model := unresolved(alias_generator=str.upper))
    await app.reindex()
    await app.put("1", model(V={"at": "2030-01-07T10:00:00+01:00"}))
    assert await ids(app, NINE) == "1"


@pytest.mark.parametrize("first", ["search", "reindex", "put"])
async def test_a_later_class_has_times_from_the_start(memory: KV, first: str) -> None:
    app = users(memory, Index("v.at"), model := unresolved())
    if first != "put":
        await (app.find("i") if first == "search" else app.reindex())
    await app.put("1", model(v={"at": "2030-01-07T10:00:00+01:00"}))
    assert await ids(app, NINE) == "1"


async def test_a_script_is_refused_once_the_json_differs_from_the_model(memory: KV) -> None:
    model = create_model("User", v=pydantic.Base64Str)
    await (app := users(memory, Index("v"), model)).put("1", model(v="YWJj"))
    with pytest.raises(IndexRequired, match="only the type User"):
        await users(memory).put("2", {"v": "YWJj"})
    assert ((await app.reindex()).changed, await ids(app, "abc")) == (0, "1")


async def test_an_undeclared_nested_float_is_refused(memory: KV) -> None:
    with pytest.raises(InvalidArgument, match=r"not float: .*type=float"):
        await users(memory, Index("a.b")).put("1", {"a": {"b": 4.5}})


@pytest.mark.parametrize("entry", [NINE, "2030-01-07T09:00:00Z"], ids=["time", "text"])
async def test_a_time_that_the_catalog_lacks_stays_unique(memory: KV, entry: Any) -> None:
    """Earlier versions have written both kinds of entries under this catalog."""
    text, model = "2030-01-07T09:00:00Z", create_model("User", v=Slot)
    await users(memory, Unique("v.at")).reindex()
    entries = [IndexEntry("user:i", encode(entry, "i"), unique=True)]
    await memory.put("user:1", {"v": {"at": text}}, index_entries=entries)
    app = users(memory, Unique("v.at"), model)
    for _ in range(2):
        with pytest.raises(UniqueViolation):
            await app.put("2", model(v={"at": NINE}))
        assert await ids(app, text) == "1"
        await app.reindex()
    assert await ids(app, start=NINE) == "1"


async def test_the_model_can_be_the_type_of_the_store() -> None:
    model = create_model("User", v=(str, Field(alias="V")))
    async with kvorum.open("memory:", type=model) as kv:
        await (app := users(kv, Index("v"))).put("1", model(V="a"))
        await users(kv, type="json").put("2", {"V": "a"})
        assert await ids(app, "a") == "12"


async def test_only_an_explicit_type_refuses_the_values_of_a_model(memory: KV) -> None:
    model = create_model("User", v=Annotated[str, AfterValidator(int), PlainSerializer(str)])
    await (app := users(memory, Unique("v"), model)).put("1", model(v="042"))
    await users(memory, type=model).put("2", model(v="43"))
    assert (await app.reindex()).changed == 0
    assert await ids(app) == "12"
    with pytest.raises(InvalidArgument, match="does not accept this int"):
        await users(memory, Unique("v", type=str), model).put("3", model(v="7"))


async def test_other_writers_keep_a_value_that_only_the_model_may_write(memory: KV) -> None:
    await users(memory, Index("v", type=datetime)).reindex()
    model, app = create_model("User", v=datetime | Literal["never"]), users(memory, Index("v"))
    for key, value in (("1", "never"), ("2", NINE)):
        await app.put(key, model(v=value))
        await users(memory).update(key, {"seen": True})
    assert (await app.reindex()).changed == 0
    assert (await ids(app, start=NINE, end="~"), await ids(app, prefix="n")) == ("21", "1")
    with pytest.raises(IndexRequired):
        await users(memory).update("2", {"v": "soon"})


async def test_a_script_writes_both_types_of_a_union_with_a_time(memory: KV) -> None:
    await (app := users(memory, Unique("v"))).put("1", create_model("User", v=int | datetime)(v=8))
    for key, value in (("2", 7), ("3", NINE.isoformat())):
        await users(memory).put(key, {"v": value})
    assert (await ids(app), await ids(app, 7), await ids(app, NINE)) == ("213", "2", "3")
    assert [one.type for one in await Catalogs(memory).fields("user:1")] == [None]
    with pytest.raises(InvalidArgument, match="does not accept this int"):
        await users(memory, Unique("v", type=datetime)).put("4", {"v": 6})


async def test_a_class_can_lack_a_field_that_another_one_has(memory: KV) -> None:
    model = create_model("User", v=Transfer | Card)
    app = users(memory, Unique("v.iban"), model)
    for key, value in enumerate((Card(), Transfer(), Card())):
        await app.put(str(key), model(v=value))
        await users(memory).update(str(key), {})
    assert await ids(app) == "1"
    typo = Collection(memory, "typo", indexes={"i": Index("v.ibna")}, type=model)
    with pytest.raises(InvalidArgument, match="no field 'ibna'"):
        await typo.put("1", model(v=Card()))
    untyped = Collection(memory, "untyped", indexes={"i": Index("iban")})
    for key, value in enumerate((Transfer(), Card(), {})):
        await untyped.put(str(key), value)
    assert await ids(untyped, "none") == "012"


class Money(Decimal):
    @classmethod
    def __get_pydantic_core_schema__(cls, _: Any, handler: Any) -> Any:
        return handler(Annotated[float, AfterValidator(cls), PlainSerializer(float)])


@pytest.mark.filterwarnings("ignore:`json_encoders` is deprecated")
@pytest.mark.parametrize(
    ("annotation", "config", "kind"),
    [
        (IntEnum("Level", "low high"), {"use_enum_values": True}, "integer"),
        (Decimal, {"json_encoders": {Decimal: float}}, "decimal"),
        (Money, {}, "decimal"),
        (TypeAliasType("Sum", Annotated[Decimal, PlainSerializer(float)]), {}, "decimal"),
    ],
)
async def test_the_serializer_of_a_type_admits_other_writers(
    memory: KV, annotation: Any, config: Any, kind: str
) -> None:
    model = create_model("User", a=create_model("Box", __config__=config, v=annotation))
    assert declare(Index("a.v"), model).definition.types == (kind,)
    await (app := users(memory, Index("a.v"), model)).put("2", model(a={"v": 2}))
    await users(memory).put("1", {"a": {"v": 1}})
    assert await ids(app) == "12"


async def test_reindex_accepts_a_nested_alias_that_the_catalog_lacks(memory: KV) -> None:
    await users(memory, Unique("v.number")).reindex()
    box = create_model("Box", number=(int, Field(alias="No")))
    app = users(memory, Unique("v.number"), model := create_model("User", v=box))
    await app.reindex()
    await app.put("1", model(v={"No": 7}))
    assert ((await app.reindex()).changed, await ids(app, 7)) == (0, "1")


async def test_a_count_needs_no_order_of_a_field_without_bounds(memory: KV) -> None:
    await users(memory, Index(("k", "v"))).put("1", {"k": "a", "v": "1.5"})
    app = users(memory, Index(("k", "v")), create_model("User", k=str, v=Decimal))
    assert (await app.count("i"), await app.count("i", prefix=("a",))) == (1, 1)
    with pytest.raises(kvorum.IndexIncomplete, match="another encoding"):
        await app.count("i", start=("a", "1"))


async def test_a_time_is_found_by_its_text_with_a_zone(memory: KV) -> None:
    model = create_model("User", v=Slot)
    await (app := users(memory, Index("v.at"), model)).put("1", model(v={"at": NINE}))
    text = "2030-01-07T10:00:00+01:00"
    assert [await ids(app, **{side: text}) for side in ("value", "start", "end")] == ["1", "1", ""]
    with pytest.raises(InvalidArgument, match="search it with a datetime"):
        await app.find("i", start="2030-01-07")


async def test_a_mapping_with_times_and_integers_admits_scripts(memory: KV) -> None:
    model = create_model("User", v=dict[str, int | datetime])
    app = users(memory, Index("v.a"))
    await app.put("1", model(v={"a": NINE}))
    await users(memory).put("2", {"v": {"a": 7}})
    assert (await ids(app), await ids(app, NINE)) == ("21", "1")


@pytest.mark.parametrize("is_old", [True, False])
async def test_a_script_writes_an_overlooked_alias_or_its_name(memory: KV, is_old: bool) -> None:
    config = pydantic.ConfigDict(alias_generator=lambda name: name.replace("sum", "SUM"))
    model = create_model("User", __config__=config | {"populate_by_name": True}, v=Price)
    if is_old:  # a catalog without the alias
        await users(memory, Unique("v.sum", type=Decimal)).reindex()
    await (app := users(memory, Unique("v.sum"), model)).put("1", model(v={"sum": 100}))
    for key, box in (("2", {"sum": "20"}), ("3", {"SUM": "9"})):
        await users(memory).put(key, {"v": box})
    assert (await ids(app), (await app.reindex()).changed) == ("321", 0)
