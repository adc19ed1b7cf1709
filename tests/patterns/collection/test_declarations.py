"""The definition of an index comes from its arguments and from the model, and not from records."""

import json
import random
import zlib
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from itertools import permutations
from pathlib import Path
from typing import Annotated, Any
from unittest.mock import AsyncMock, patch
from uuid import UUID

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import (
    AliasChoices,
    BaseModel,
    Field,
    PlainSerializer,
    StringConstraints,
    create_model,
)

from kvorum import KV, Codec, IndexIncomplete, IndexRequired, InvalidArgument, UniqueViolation
from kvorum.patterns import Collection, Index, Paginator, Unique
from kvorum.patterns.collection import Catalogs, IndexedField, reindexing
from kvorum.patterns.collection.values import convert
from tests.support.seeds import seeds

VECTORS = json.loads(Path(__file__).with_name("index_vectors.json").read_text())
NINE = datetime(2030, 1, 7, 9, tzinfo=UTC)


def users(kv: KV, index: Index | None = None, type: Any = None) -> Collection[Any]:
    return Collection(kv, "user", indexes={"i": index} if index else {}, type=type)


async def ids(collection: Collection[Any], *value: Any, **bounds: Any) -> str:
    return "".join(entry.key for entry in await collection.find("i", *value, **bounds))


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
async def test_the_entries_that_all_languages_compute(memory: KV, vector: Any) -> None:
    await memory.put("collection:user", {"indexes": {"i": vector["index"]}})
    for case in vector["cases"]:
        entries = None
        with suppress(IndexRequired):
            demand = await Catalogs(memory).demand("user:1", json.dumps(case["record"]).encode())
            entries = [entry.value for entry in demand.index_entries]
        assert entries == case["entries"], case


NUMBERS = st.decimals(-200, 200, places=2) | st.floats(allow_nan=False, allow_infinity=False)


@settings(deadline=None, derandomize=True)
@given(st.lists(NUMBERS.map(str).map(Decimal), max_size=8))
def test_numbers_keep_their_order(numbers: list[Decimal]) -> None:
    stored = [convert(number, "decimal", False) for number in sorted(numbers)]
    assert stored == sorted(stored)
    assert len(set(stored)) == len(set(numbers))


class Size(Enum):
    SMALL, MEDIUM, LARGE = 1, 2, 10


@pytest.mark.parametrize("library", ["pydantic", "msgspec", "dict"])
@pytest.mark.parametrize(
    "values",
    [
        [-1.5, 2.0, 10.25],
        [Decimal("-1.25"), Decimal("-1.2"), Decimal("1E+2")],
        [UUID(int=9), UUID(int=10), UUID(int=2**127)],
        [date(999, 1, 1), date(2030, 2, 1), date(2030, 10, 1)],
        [NINE.replace(hour=hour) for hour in (1, 2, 10)],
        list(Size),
    ],
    ids=lambda values: type(values[0]).__name__,
)
async def test_types_have_their_natural_order(memory: KV, library: str, values: list[Any]) -> None:
    kind, plain = type(values[0]), msgspec.to_builtins(values)
    model = {
        "pydantic": create_model("User", v=(kind | None, None)),
        "msgspec": msgspec.defstruct("User", [("v", kind)]),
    }.get(library)
    app = users(memory, Unique("v", type=None if model else kind), model)
    for key, at in (("b", 1), ("a", 2)):
        await app.create(key, model(v=values[at]) if model else {"v": plain[at]})
    await users(memory).create("c", {"v": plain[0]})
    assert (await ids(app), await ids(app, start=values[1], end=values[2])) == ("cba", "b")
    with pytest.raises(UniqueViolation):
        await users(memory).create("d", {"v": plain[1]})
    explicit = users(memory, Unique("v", type=kind), model)
    searches = (
        one.find("i", "1x") for one in (explicit, app) if one is explicit or kind is not UUID
    )
    for wrong in (*searches, users(memory, Unique("v")).put("d", {"v": "x"})):
        with pytest.raises(InvalidArgument, match="the index 'i'"):
            await wrong
    assert (await app.reindex()).changed == 0


@pytest.mark.parametrize(
    "index", [Index("a", type=list), Index("a", type="text"), Index(("a", "b"), type=int)]
)
def test_a_wrong_declaration_is_refused(memory: KV, index: Index) -> None:
    with pytest.raises(InvalidArgument, match="one type for each field"):
        users(memory, index)


async def test_a_nested_field_without_regard_to_case(memory: KV) -> None:
    app = users(memory, Unique("profile.email", ignore_case=True))
    await app.create("1", {"profile": {"email": "Ann@x"}})
    await app.create("2", {"profile": {"email": "anna@x"}})
    for writer in (app, users(memory)):
        with pytest.raises(UniqueViolation, match="ANN@X"):
            await writer.create("3", {"profile": {"email": "ANN@X"}})
    assert (await ids(app, "aNN@x"), await ids(app, prefix="AN")) == ("1", "12")
    first = await Paginator(memory, "AN", index="user:i").page(size=1)
    second = await Paginator(memory, "AN", index="user:i").page(first.cursor)
    assert [entry.key for entry in (*first, *second)] == ["user:1", "user:2"]


class Address(BaseModel):
    code: int = Field(7, alias="zipCode")


@pytest.mark.parametrize(
    "home",
    [
        (Address | None, None),
        (Address, Address(zipCode=8)),
        (Address, Field(default_factory=Address)),
    ],
)
async def test_other_writers_know_the_nested_fields_of_a_model(memory: KV, home: Any) -> None:
    app = users(memory, Index("home.code"), create_model("User", home=home))
    await app.reindex()
    for key, value in enumerate(({}, {"home": {}}, {"home": {"zipCode": 9}})):
        await users(memory).create(str(key), value)
    assert [found async for found in app.verify()] == []
    [field] = await Catalogs(memory).fields("user:1")
    assert field == IndexedField("user:i", "home.zipCode", "integer")


async def test_a_contradiction_names_both_definitions(memory: KV) -> None:
    await users(memory, Unique("v", type=int)).create("1", {"v": 1})
    other, model = users(memory, Unique("v", type=str)), create_model("User", v=(str, "1"))
    for call in (
        other.find("i"),
        other.put("2", {"v": "1"}),
        other.reindex(),
        users(memory, Unique("v"), model).find("i"),
    ):
        errors = (IndexIncomplete, IndexRequired, InvalidArgument)
        with pytest.raises(errors, match=r"type integer.*type text.*(another name|reindex)"):
            await call


class Lower(BaseModel):
    v: Annotated[str, StringConstraints(to_lower=True)] | None


def pack(value: Any) -> bytes:
    data = json.dumps(value).encode()
    return zlib.compress(data) if len(data) > 20 else data


PACKED = Codec("packed", pack, lambda b: json.loads(b if b[:1] == b"{" else zlib.decompress(b)))


@seeds(12, quick=3)
async def test_the_order_of_records_changes_nothing(memory: KV, seed: int) -> None:
    chance, codec = random.Random(seed), (None, PACKED, Lower, "msgpack")[seed % 4]
    odd = [None, "Ann", "ann"] + ([] if codec is Lower else [7, 1.5, ["a", "B"], (1, 2)])
    values = [NINE.isoformat(), *chance.sample(odd, 2)]
    index, outcomes = Index("v", ignore_case=seed >= 8), []
    for order in permutations(enumerate(values)):
        await memory.delete_range(start="")
        app = users(memory, index, codec)
        if codec is Lower or chance.random() < 0.5:
            await app.find("i")
        for key, value in order:
            with suppress(InvalidArgument):
                await (users(memory, index) if codec is Lower else app).put(str(key), {"v": value})
        catalog = (await memory.get("collection:user")).value
        found = [(entry.key, entry.index_value) for entry in await app.find("i")]
        outcomes.append((catalog, found, await ids(app, "ann"), await ids(app, start="2030")))
        await app.reindex()
        assert (await memory.get("collection:user")).value == catalog
    assert outcomes == outcomes[:1] * 6
    assert "0" in outcomes[0][-1]


async def test_a_field_can_become_a_property_and_a_field_again(memory: KV) -> None:
    class After(BaseModel):
        @property
        def status(self) -> str:
            return "paid"

    before = create_model("Before", status=(str, "open"))
    old, new = (users(memory, Index("status"), model) for model in (before, After))
    await old.create("1", before())
    await new.create("2", After())
    assert await ids(new, "paid") == "2"
    with pytest.raises(IndexRequired, match="only the type After"):
        await users(memory).put("3", {})
    await old.reindex()
    await users(memory).put("3", {})
    assert await ids(old, "open") == "123"


async def test_a_serializer_does_not_free_a_unique_value(memory: KV) -> None:
    seconds = Annotated[datetime, PlainSerializer(lambda at: int(at.timestamp()))]
    model = create_model("User", v=(seconds, ...))
    await users(memory, Unique("v"), model).create("1", model(v=NINE))
    for script in (users(memory), users(memory, Unique("v"))):
        with pytest.raises((IndexRequired, InvalidArgument)):
            await script.update("1", {"seen": True})


@pytest.mark.parametrize("write", ["isoformat", "timestamp"])
async def test_other_writers_maintain_a_time_with_a_serializer(memory: KV, write: str) -> None:
    time = Annotated[datetime, PlainSerializer(lambda at: getattr(at, write)())]
    model = create_model("User", v=(time, Field(alias="V")))
    await (app := users(memory, Index("v"), model)).create("1", model(V=NINE))
    await users(memory, type=model).create("2", model(V=NINE))
    await users(memory).create("3", {"V": NINE.isoformat()})
    assert await ids(app, NINE) == "123"


async def test_scripts_know_the_alias_and_default_of_a_field_with_a_serializer(memory: KV) -> None:
    text = Annotated[str, PlainSerializer(lambda one: one.strip())]
    model = create_model("User", v=(text, Field("open", alias="V")))
    await (app := users(memory, Index("v"), model)).create("1", model(V="closed"))
    await users(memory).create("2", {})
    await users(memory, Index("v")).create("3", {})
    assert await ids(app, "open") == "23"


async def test_a_range_can_end_between_two_dates(memory: KV) -> None:
    await users(memory, Index("v")).create("1", {"v": "2030-01-02"})
    app = users(memory, Index("v"), create_model("User", v=(date, ...)))
    assert len(await app.find("i", start="2030", end="2030-02")) == 1


class Renamed(BaseModel):
    v: str = Field(validation_alias=AliasChoices("V", "old"), serialization_alias="V")


class Exported(BaseModel):
    """It cannot read one of its aliases, so it is stored by its names."""

    v: str = Field(alias="V")
    n: int = Field(serialization_alias="N")


@pytest.mark.parametrize(
    ("by", "value"), [("v", Renamed(V="a")), ("v", Exported(V="a", n=1)), (("v",), {"v": "a"})]
)
async def test_no_writer_frees_a_unique_value(memory: KV, by: Any, value: Any) -> None:
    model = None if isinstance(value, dict) else type(value)
    await (app := users(memory, Unique(by), model)).create("1", value)
    for other in (users(memory), users(memory, type=model)):
        with suppress(IndexRequired):
            await other.update("1", {})
        assert await ids(app, "a" if model else ("a",)) == "1"


async def test_an_alias_that_the_catalog_lacks_is_refused(memory: KV) -> None:
    model = create_model("User", v=(datetime, Field(alias="V")))
    await (app := users(memory, Unique("v"))).create("1", {"v": "text"})
    with pytest.raises(InvalidArgument, match="pass the model as the type"):
        await app.create("2", model(V=NINE))


async def test_a_rollback_after_an_index_on_a_generated_field(memory: KV) -> None:
    old = create_model("User")
    new = create_model("User", v=(datetime, Field(default_factory=lambda: datetime.now(UTC))))
    await users(memory, type=old).create("1", old())
    await users(memory, Index("v"), new).reindex()
    await users(memory, type=old).create("2", old())


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_rollback_after_a_failed_reindex(memory: KV, is_interrupted: bool) -> None:
    old, new = users(memory), users(memory, Unique("v"))
    for key in "12":
        await old.create(key, {"v": ""})
    with patch.object(reindexing, "PAGE_RECORDS", 1), suppress(EOFError):
        await new.reindex(progress=AsyncMock(side_effect=EOFError) if is_interrupted else None)
    await old.put_to(atomic := memory.atomic(), "3", {"v": ""})
    await atomic.commit()
    await old.update("2", {"seen": True})
    assert len((await new.reindex()).conflicts) == 2


async def test_an_index_that_was_complete_stays_binding_during_a_repair(memory: KV) -> None:
    app = users(memory, Unique("v"))
    await app.create("1", {"v": ""})
    await memory.put("user:2", {"v": ""}, index_entries=[])
    for _ in range(2):
        assert (await app.reindex()).conflicts
        with pytest.raises(UniqueViolation):
            await users(memory).create("3", {"v": ""})


async def test_an_emptied_collection_gets_a_catalog(memory: KV) -> None:
    app = users(memory, Index("v"))
    await memory.put("user:0", {}, index_entries=[])
    await app.create("1", {"v": 1})
    await memory.delete_range(start="")
    await app.create("1", {"v": 1})
    assert await ids(app, 1) == "1"


async def test_a_failed_change_of_the_encoding_leaves_the_catalog_alone(memory: KV) -> None:
    await (old := users(memory, Index("v"))).put("1", {"v": "x"})
    with pytest.raises(InvalidArgument):
        await users(memory, Index("v", type=Decimal)).reindex()
    assert await ids(old, "x") == "1"


async def test_an_update_tells_nested_fields_from_flat_keys(memory: KV) -> None:
    app = Collection(memory, "user", indexes={one: Index(one) for one in ("a.b", "os.name")})
    await app.put("1", {"os.name": "bsd", "a": [{}]})
    await app.put("2", {"a": None, "c": {"d": 1, "e": 1}})
    await users(memory).update("2", {"a.b": 1, "os.name": "mac", "c.e": 2})
    nested = {"a": {"b": 1}, "c": {"d": 1, "e": 2}}
    assert (await app.get("2")).value == nested | {"os.name": "mac"}
    with pytest.raises(InvalidArgument, match="not an object"):
        await app.update("1", {"a.b": 1})
    await app.put("first", {"a": {"b": 5}, "a.b": 0})
    for old, new in (({"a": "x"}, {"a.b": 1}), ({"a.c": 2}, {"a.b": 1}), ({}, {"a": {"b": 1}})):
        await app.put("3", old)
        await app.update("3", {"a.b": 1})
        assert (await app.get("3")).value == old | new


@pytest.mark.parametrize(
    ("other", "old", "name"),
    [
        ({}, {}, "os.name"),
        ({"os": {"name": "bsd"}}, {}, "os.path"),
    ],
)
async def test_an_update_does_not_guess_the_form_of_a_name_with_a_dot(
    memory: KV, other: Any, old: Any, name: str
) -> None:
    await (app := users(memory, Index("os.name"))).put("1", other)
    await app.put("2", old)
    with pytest.raises(InvalidArgument, match=rf"update\(id, \{{'os': .* old \| \{{'{name}'"):
        await app.update("2", {name: "x"})
    assert (await app.get("2")).value == old
    await app.update("2", lambda old: old | {name: "x"})
    await app.update("2", {name: "y"})
    assert (await app.get("2")).value == old | {name: "y"}


async def test_the_forms_of_a_deeper_name_keep_the_existing_object(memory: KV) -> None:
    await (app := users(memory)).put("1", {"files": {"b": 1}})
    with pytest.raises(InvalidArgument) as raised:
        await app.update("1", {"files.a.txt": 2})
    assert "update(id, {'files.a': {'txt': value}})" in str(raised.value)
    assert "sets 'a.txt' in the object 'files'" in str(raised.value)
