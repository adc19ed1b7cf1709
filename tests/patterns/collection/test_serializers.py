"""Fields in a format of their own, whose type the catalog defers because 0.7.0 does not see it."""

import asyncio
import sys
from datetime import datetime
from decimal import Decimal
from types import ModuleType
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import (
    BaseModel,
    BeforeValidator,
    PlainSerializer,
    create_model,
    field_serializer,
    model_serializer,
)
from typing_extensions import TypeAliasType

from kvorum import KV, IndexRequired, InvalidArgument, UniqueViolation
from kvorum.patterns import Collection, Unique
from kvorum.patterns.collection.compat import ordering
from kvorum.patterns.collection.records import Records
from tests.support.serialized_models import (
    DAY,
    FORMATS,
    PLACES,
    Dollars,
    FloatText,
    Rounded,
    app_with,
)


async def script(kv: KV, key: str, x: Any) -> None:
    await Collection(kv, "user").put(key, {"v": {"x": x}})


async def ids(app: Collection[Any], *value: Any, **bounds: Any) -> str:
    return "".join(entry.key for entry in await app.find("i", *value, **bounds))


@pytest.mark.parametrize("is_old", [True, False])
@pytest.mark.parametrize(
    ("place", "format"), [(place, one) for place in PLACES for one in FORMATS] + [("mapping", DAY)]
)
@pytest.mark.slow
async def test_an_index_that_a_script_fills_has_the_json(
    memory: KV, place: str, format: Any, is_old: bool
) -> None:
    annotation, text, value = format
    app, record = app_with(memory, annotation, place)
    await (Collection(memory, "user", indexes={"i": Unique("v.x")}) if is_old else app).reindex()
    await script(memory, "1", text.format(1))
    with pytest.raises(UniqueViolation):
        await app.put("2", record(text.format(1)))
    await app.put("2", record(text.format(2)))
    app, _ = app_with(memory, annotation, place)
    assert (await app.reindex()).changed == 0
    await script(memory, "3", text.format(3))
    assert (await ids(app, text.format(2)), await ids(app, start=text.format(2))) == ("2", "23")
    with pytest.raises(InvalidArgument, match="another name and call reindex"):
        await app.find("i", value)


@pytest.mark.parametrize(
    ("place", "annotation"),
    [(place, Rounded) for place in PLACES] + [("later model", Dollars), ("mapping", FloatText)],
)
async def test_an_index_that_the_model_fills_has_its_type(
    memory: KV, place: str, annotation: Any
) -> None:
    app, record = app_with(memory, annotation, place)
    assert await ids(app, start=9.5) == ""
    with pytest.raises(IndexRequired):  # It must not be left out.
        await script(memory, "0", 0.5)
    amounts = {"a": "100", "b": "9", "c": "20"}
    await asyncio.gather(*(app.put(key, record(one)) for key, one in amounts.items()))
    app, _ = app_with(memory, annotation, place)
    assert ((await app.reindex()).changed, await ids(app, start=9.5)) == (0, "ca")


async def test_a_script_overtakes_the_first_value_of_the_model(
    memory: KV, monkeypatch: Any
) -> None:
    app, record = app_with(memory, Dollars, "mapping")
    await app.reindex()
    first = Records.first

    async def overtaken(*arguments: Any) -> Any:
        found = await first(*arguments)
        await script(memory, "1", "$1")
        return found

    monkeypatch.setattr(Records, "first", overtaken)
    with pytest.raises(UniqueViolation):
        await app.put("2", record("$1"))


@pytest.mark.parametrize("function", [str, float])
async def test_a_usual_format_has_its_type_at_once(memory: KV, function: Any) -> None:
    app, _ = app_with(memory, Annotated[Decimal, PlainSerializer(function)], "later model")
    await app.reindex()
    for key, amount in (("a", 100), ("b", 9)):
        await script(memory, key, function(amount))
    assert await ids(app) == "ba"


async def test_numbers_as_text_are_refused_in_a_wrong_order(memory: KV, caplog: Any) -> None:
    app, _ = app_with(memory, Dollars, "mapping")
    await app.reindex()
    for key, text in (("a", "$10"), ("b", "$99")):
        await script(memory, key, text)
    ordering._warn_once.cache_clear()
    assert (await ids(app, start="$20"), await ids(app, reverse=True)) == ("b", "ba")
    assert caplog.text.count("compares numbers as text") == 1
    await script(memory, "c", "$100")
    for bounds in ({"start": 20}, {}):
        with pytest.raises(InvalidArgument, match="another encoding"):
            await app.find("i", **bounds)
    assert (await ids(app, "$100"), await app.count("i")) == ("c", 3)


async def test_without_the_catalog_only_the_json_has_entries(memory: KV) -> None:
    app, record = app_with(memory, Dollars, "mapping")
    assert app.index_entries(record(None)) == []
    assert [one.value for one in app.index_entries({"v": {"x": "$1"}})] == ["$1"]
    with pytest.raises(InvalidArgument, match="declared type"):
        app.index_entries(record("$1"))


async def test_a_search_fails_if_the_floats_of_a_serializer_are_left_out(memory: KV) -> None:
    await Collection(memory, "user", indexes={"i": Unique("v.x")}).reindex()
    app, record = app_with(memory, Annotated[float, PlainSerializer(lambda one: one)], "mapping")
    assert await ids(app) == ""
    await app.put("1", record(1.5))
    with pytest.raises(InvalidArgument, match="another encoding"):
        await app.count("i")


async def test_reindex_does_not_replace_unique_text_by_serialized_times(memory: KV) -> None:
    class Box(BaseModel):
        x: datetime

        @model_serializer
        def dump(self) -> Any:
            return {"x": self.x.isoformat()}

    indexes, text = {"i": Unique("v.x")}, "2030-01-07T09:00:00+00:00"
    await Collection(memory, "user", indexes=indexes).put("1", {"v": {"x": text}})
    app = Collection(memory, "user", indexes=indexes, type=create_model("User", v=Box))
    with pytest.raises(InvalidArgument, match="another name"):
        await app.reindex()
    assert await ids(app, text) == "1"
    with pytest.raises(InvalidArgument, match="has no times"):
        await app.find("i", datetime.fromisoformat(text))


async def test_a_model_does_not_leave_out_the_float_of_its_decimal(memory: KV) -> None:
    await Collection(memory, "user", indexes={"i": Unique("v.x")}).reindex()
    app, record = app_with(memory, Annotated[Decimal, PlainSerializer(float)], "mapping")
    with pytest.raises(InvalidArgument, match="another name and call reindex"):
        await app.put("1", record("1.5"))


async def test_a_type_that_070_sees_is_not_deferred(memory: KV) -> None:
    rate = TypeAliasType("Rate", Annotated[Literal[0.5], PlainSerializer(lambda one: one)])
    model = create_model("User", v=create_model("Box", x=rate))
    await (app := Collection(memory, "user", indexes={"i": Unique("v.x")}, type=model)).reindex()
    await script(memory, "1", 0.5)
    assert await ids(app, 0.5) == "1"


async def test_a_later_alias_with_a_serializer_admits_scripts(memory: KV) -> None:
    module = sys.modules["later_id"] = ModuleType("later_id")
    methods = {"dump": field_serializer("v")(lambda self, one: one.hex)}
    model = create_model("User", __module__=module.__name__, __validators__=methods, v="Id")
    module.Id = UUID
    await (app := Collection(memory, "user", indexes={"i": Unique("v")}, type=model)).reindex()
    await Collection(memory, "user").put("1", {"v": "0" * 32})
    with pytest.raises(UniqueViolation):
        await app.put("2", model(v=UUID(int=0)))


async def test_a_field_that_the_json_lacks_is_not_left_out(memory: KV) -> None:
    module = sys.modules["later_sum"] = ModuleType("later_sum")
    model = create_model("User", __module__=module.__name__, v="Sum")
    module.Sum = Annotated[
        dict[str, Decimal],
        BeforeValidator(lambda one: {"x": one["sum"]}),
        PlainSerializer(lambda one: {"sum": str(one["x"])}),
    ]
    empty, filled = (Collection(memory, n, indexes={"i": Unique("v.x")}, type=model) for n in "ab")
    await memory.put("b:1", {"v": {"sum": "9"}}, index_entries=[])
    for app in (empty, filled):
        await app.reindex()
    assert await ids(filled, 9) == "1"
    await Collection(memory, "a").put("0", {})
    with pytest.raises(InvalidArgument, match="lacks a field"):
        await empty.put("1", model(v={"sum": "9"}))
