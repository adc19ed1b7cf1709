"""Fields in a format of their own, whose type the catalog defers because 0.7.0 does not see it."""

import asyncio
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import PlainSerializer

from kvorum import KV, IndexRequired, InvalidArgument, UniqueViolation
from kvorum.patterns import Collection, Unique
from kvorum.patterns.collection import legacy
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
    await app.put("0", record(None))
    amounts = {"a": "100", "b": "9", "c": "20"}
    await asyncio.gather(*(app.put(key, record(one)) for key, one in amounts.items()))
    app, _ = app_with(memory, annotation, place)
    assert ((await app.reindex()).changed, await ids(app, start=9.5)) == (0, "ca")


async def test_a_script_overtakes_the_first_value_of_the_model(
    memory: KV, monkeypatch: Any
) -> None:
    app, record = app_with(memory, Dollars, "mapping")
    first_record = legacy.first_record

    async def overtaken(*arguments: Any) -> Any:
        found = await first_record(*arguments)
        await script(memory, "1", "$1")
        return found

    monkeypatch.setattr(legacy, "first_record", overtaken)
    with pytest.raises(UniqueViolation):
        await app.put("2", record("$1"))


@pytest.mark.parametrize("function", [str, float])
async def test_a_usual_format_has_its_type_at_once(memory: KV, function: Any) -> None:
    app, _ = app_with(memory, Annotated[Decimal, PlainSerializer(function)], "later model")
    await app.reindex()
    for key, amount in (("a", 100), ("b", 9)):
        await script(memory, key, function(amount))
    assert await ids(app) == "ba"


async def test_numbers_as_text_have_an_order_only_with_one_width(memory: KV) -> None:
    app, _ = app_with(memory, Dollars, "mapping")
    await app.reindex()
    for key, text in (("a", "$10"), ("b", "$99")):
        await script(memory, key, text)
    assert await ids(app, start="$20", end="~") == "b"
    for start in (20, "$9"):
        with pytest.raises(InvalidArgument, match="another encoding"):
            await app.find("i", start=start)
    await script(memory, "c", "$100")
    with pytest.raises(InvalidArgument, match="another encoding"):
        await app.find("i", start="$20")
    assert await ids(app, "$100") == "c"


async def test_a_model_does_not_leave_out_the_float_of_its_decimal(memory: KV) -> None:
    await Collection(memory, "user", indexes={"i": Unique("v.x")}).reindex()
    app, record = app_with(memory, Annotated[Decimal, PlainSerializer(float)], "mapping")
    with pytest.raises(InvalidArgument, match="another name and call reindex"):
        await app.put("1", record("1.5"))
