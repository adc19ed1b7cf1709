"""Whichever program has created an index, a search is right or raises, and `reindex` repairs it."""

import random
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from itertools import permutations
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel, Field, create_model, model_validator

from kvorum import (
    KV,
    IndexEntry,
    IndexIncomplete,
    IndexRequired,
    InvalidArgument,
    UniqueViolation,
    limits,
)
from kvorum.patterns import Collection, Index, Paginator, Unique
from kvorum.patterns.collection import Catalogs, reindexing
from kvorum.patterns.indexes import encode
from tests.support.client.round_trips import counting
from tests.support.seeds import seeds

PAIR = Index(("user", "due"), type=(int, int))


def app(kv: KV, index: Index | None = None, type: Any = None) -> Collection[Any]:
    return Collection(kv, "c", indexes={"i": index} if index else {}, type=type)


async def ids(collection: Collection[Any], *value: Any, **bounds: Any) -> str:
    return "".join(entry.key for entry in await collection.find("i", *value, **bounds))


@pytest.fixture(params=["small", "large"])
def is_large(request: Any, monkeypatch: pytest.MonkeyPatch) -> bool:
    """A large collection has more records than a call looks at, and `reindex` needs pages."""
    if request.param == "large":
        monkeypatch.setattr(limits, "DEFAULT_PAGE_RECORDS", 1)
    monkeypatch.setattr(reindexing, "PAGE_RECORDS", 1)
    return bool(request.param == "large")


# Keys and defaults


class Ticket(BaseModel, populate_by_name=True):
    seat_code: str = Field(alias="seatCode")


@pytest.mark.parametrize("order", list(permutations(range(2))))
async def test_the_key_in_the_json_identifies_a_field(memory: KV, order: Any) -> None:
    programs = [
        (app(memory, Unique("seat_code", type=str), Ticket), lambda one: Ticket(seatCode=one)),
        (app(memory, Unique("seatCode", type=str)), lambda one: {"seatCode": one}),
    ]
    for at in order:
        await programs[at][0].put(at, programs[at][1](f"A{at}"))
    for at, (program, ticket) in enumerate(programs):
        with pytest.raises(UniqueViolation):
            await program.put("x", ticket(f"A{1 - at}"))
        assert ((await program.reindex()).changed, await ids(program)) == (0, "01")


async def test_a_model_is_refused_by_an_index_on_another_key(memory: KV) -> None:
    wrong = app(memory, Unique("seat_code", type=str))
    await wrong.put_many({"a": {"seatCode": "A1"}, "b": {"seatCode": "A1"}})
    model = app(memory, Unique("seat_code", type=str), Ticket)
    for call in (model.put("c", Ticket(seatCode="A1")), model.find("i", "A1")):
        with pytest.raises(IndexIncomplete, match=r"'seat_code'.*'seatCode'.*reindex"):
            await call
    [conflict] = (await model.reindex()).conflicts
    assert conflict.index == "i"
    await model.update(conflict.id, {"seat_code": "B1"})
    await model.reindex()
    assert await ids(model, "B1") == conflict.id


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("lacks_key", [False, True])
async def test_a_default_that_the_catalog_lacks(
    memory: KV, is_large: bool, lacks_key: bool, is_open: bool
) -> None:
    script = app(memory, index := Index("state", type=str))
    await script.put_many({1: {"state": "sent"}, 2: {} if lacks_key else {"state": "new"}})
    if is_open:
        stored = {"fields": ["state"], "types": ["text"], "complete": True}
        await memory.put("collection:c", {"indexes": {"i": stored}})
    model = app(memory, index, create_model("Order", state=(str, "new")))
    assert await ids(model, "sent") == "1"
    if is_large or lacks_key:
        for search in ({"value": "new"}, {"start": "a"}):
            with pytest.raises(IndexIncomplete, match=r"default.*reindex"):
                await model.find("i", **search)
        await model.reindex()
    assert await ids(model, "new") == "2"
    await script.put(3, {})
    assert await ids(model, "new") == "23"


async def test_two_defaults_require_the_key(memory: KV, is_large: bool) -> None:
    old, new = (
        app(memory, Index("plan"), create_model("User", plan=(str, one))) for one in ("free", "pro")
    )
    await old.reindex()
    await app(memory).put_many({1: {"plan": "free"}, 2: {"plan": "pro"}})
    if is_large:
        await new.reindex()
    for program in (new, old):
        assert (await ids(program, "free"), await ids(program, "pro")) == ("1", "2")
    with pytest.raises(IndexRequired, match="needs the key 'plan'"):
        await app(memory).put(3, {})


class Required(BaseModel):
    slug: str

    @model_validator(mode="before")
    @classmethod
    def from_title(cls, data: Any) -> Any:
        return {"slug": data["title"].lower()} | data


class Filled(msgspec.Struct):
    title: str
    slug: str | None = None

    def __post_init__(self) -> None:
        self.slug = self.slug or self.title.lower()


class Checked(BaseModel):
    title: str
    slug: str = "a"

    @model_validator(mode="after")
    def has_title(self) -> Any:
        assert self.title
        return self


@pytest.mark.parametrize("first", [{"title": "A"}, {"title": "A", "slug": "a"}])
@pytest.mark.parametrize("model", [Required, Filled, Checked])
async def test_a_field_that_a_validator_fills(memory: KV, model: Any, first: Any) -> None:
    old, new = app(memory), app(memory, Index("slug", type=str), model)
    await old.put(1, first)
    for _ in range(2):
        await new.reindex()
    if model is not Checked:
        with pytest.raises(IndexRequired, match="needs the key 'slug'"):
            await old.put(2, {"title": "A"})
    await old.put(2, {"title": "A"} | ({} if model is Checked else {"slug": "a"}))
    assert await ids(new, "a") == "12"


# Unique indexes


async def test_a_unique_index_is_enforced_or_refuses_writes(memory: KV, is_large: bool) -> None:
    old, new = app(memory), app(memory, Unique("v", type=int))
    await old.put_many({1: {"v": 1}, 2: {"v": 2}})

    async def refused(progress: Any = None) -> None:
        if progress is None or progress.seen < 2:
            for write in (new.put(3, {"v": 2}), new.put_to(memory.atomic(), 3, {"v": 2})):
                with pytest.raises(IndexIncomplete, match=r"not enforced.*reindex"):
                    await write

    await refused()
    await new.reindex(progress=refused)
    with pytest.raises(UniqueViolation):
        await new.put(3, {"v": 2})
    await old.drop_index("i")
    await refused()
    assert await old.count() == 2


async def test_a_fixture_with_all_its_entries_needs_no_reindex(memory: KV) -> None:
    users = app(memory, Unique("v", type=int))
    await memory.put("c:1", {"v": 1}, index_entries=users.index_entries({"v": 1}))
    await users.put(2, {"v": 2})
    with pytest.raises(UniqueViolation):
        await users.put(3, {"v": 1})
    assert await ids(users) == "12"


async def test_a_unique_index_is_enforced_while_it_gets_another_encoding(
    memory: KV, is_large: bool
) -> None:
    def at(hour: int, zone: int = 0) -> str:
        time = datetime(2030, 1, 1, hour, tzinfo=UTC)
        return time.astimezone(timezone(timedelta(hours=zone))).isoformat()

    script = app(memory, Unique("at"))
    await script.put_many({1: {"at": at(1, 9)}, 2: {"at": at(2, 1)}, 3: {"at": at(3, 2)}})
    model = app(memory, Unique("at"), create_model("Visit", at=datetime))
    assert await ids(model, at(2, 1)) == "2"
    with pytest.raises(IndexIncomplete, match=r"encoding.*reindex"):
        await model.find("i")

    async def write(_: object) -> None:
        stored = await memory.get_value("collection:c")
        if stored["indexes"].get("i@twin", {"complete": True})["complete"]:
            with pytest.raises(UniqueViolation):
                await script.put(4, {"at": at(3, 2)})
        await model.update(1, {})

    await model.reindex(progress=write)
    assert await ids(model) == "123"
    assert list((await memory.get_value("collection:c"))["indexes"]) == ["i"]
    assert [one async for one in model.verify()] == []


# Floats in a nested field


@pytest.mark.parametrize("has_float", [False, True])
async def test_an_older_index_hides_no_nested_float(
    memory: KV, is_large: bool, has_float: bool
) -> None:
    stored = {"fields": ["a.n"], "json": [{"key": "a.n"}], "complete": True}
    await memory.put("collection:c", {"indexes": {"i": stored}})
    await app(memory).put_many({n: {"a": {"n": n}} for n in (3, 5)})
    if has_float:
        await memory.put("c:4", {"a": {"n": 5.0}}, index_entries=[])  # as version 0.12.0 writes it
    for value in (None, encode(5, "i")):
        with pytest.raises(IndexIncomplete, match=r"float.*reindex"):
            await Paginator(memory, index="c:i", value=value).page()
    assert await ids(app(memory, Index("a.n", type=int)), 3) == "3"
    shops = app(memory, Index("a.n"))
    assert (await ids(shops, "a"), await ids(shops, prefix="a")) == ("", "")
    if is_large or has_float:
        for search in ({"value": 5}, {"start": 4}, {}):
            with pytest.raises(IndexIncomplete, match=r"float.*reindex"):
                await shops.find("i", **search)
        if has_float:
            with pytest.raises(InvalidArgument, match="type=float"):
                await shops.reindex()
            await shops.delete(4)
        await shops.reindex()
    assert await ids(shops, 5) == await ids(shops, start=4) == "5"
    assert len(await Paginator(memory, index="c:i").page()) == 2


# None in a later field


async def without_nulls(kv: KV, *, unique: bool = False) -> None:
    """Store the catalog as version 0.12.0 creates it."""
    fields = {"fields": ["user", "due"], "json": [{"key": "user"}, {"key": "due"}]}
    index = fields | {"types": ["integer"] * 2, "unique": unique, "complete": True}
    await kv.put("collection:c", {"indexes": {"i": index}, "reindexing": None})


async def test_none_is_the_lowest_value_and_is_not_unique(memory: KV) -> None:
    chores = app(memory, Unique(("user", "due"), type=(int, int)))
    dues = {"a": -5, "b": None, "c": 3, "d": None}
    await chores.put_many({key: {"user": 7, "due": due} for key, due in dues.items()})
    await chores.put_many({"e": {"user": 8}, "f": {"due": 1}})
    assert (await ids(chores), await ids(chores, prefix=(7,))) == ("bdace", "bdac")
    assert await ids(chores, (7, None)) == "bd"
    assert await ids(chores, prefix=(7,), end=(7, 0)) == "a"
    assert await ids(chores, start=(7,), end=(7, 0)) == "a"
    assert await ids(chores, start=(7, None), end=(7, 0)) == "bda"
    assert await chores.delete_all("i", prefix=(7,)) == 4


async def test_an_older_index_is_refused_until_reindex_and_searches_write_nothing(
    memory: KV, is_large: bool
) -> None:
    await without_nulls(memory)
    await (chores := app(memory, PAIR)).put_many({n: {"user": n, "due": 1} for n in range(9)})
    await memory.put("c:x", {"user": 7}, index_entries=[])  # as version 0.12.0 writes it
    with counting(memory) as trips:
        for search in (chores.find, chores.count):
            with pytest.raises(IndexIncomplete, match=r"older form.*reindex"):
                await search("i", prefix=(7,))
        with pytest.raises(IndexIncomplete, match=r"older form.*reindex"):
            await Paginator(memory, index="c:i").page()
    assert "txn" not in trips.requests
    assert await ids(chores, prefix=(7,), start=(7, 0)) == "7"
    await chores.reindex()
    assert await ids(chores, prefix=(7,)) == "x7"
    assert len(await Paginator(memory, index="c:i").page()) == 10


async def test_a_catalog_with_a_witness_loses_nothing(memory: KV) -> None:
    await without_nulls(memory)
    catalog = await memory.get_value("collection:c")
    sources = [{"key": "user", "mixed": True}, {"key": "@witness", "default": ""}]
    witness = {"fields": ["user"] * 2, "json": sources, "complete": True, "checked": True}
    catalog["indexes"] |= {"i": catalog["indexes"]["i"] | {"gaps": True}, "i@witness": witness}
    await memory.put("collection:c", catalog)
    hidden = IndexEntry("c:i@witness", encode((7, None), "i"))
    await memory.put("c:1", {"user": 7}, index_entries=[hidden])
    await (chores := app(memory, PAIR)).put(2, {"user": 7, "due": 1})
    await Catalogs(memory, may_write=False).put("c:3", b'{"user": 7}')
    assert await ids(chores, (7, 1)) == "2"
    assert [one.id async for one in chores.verify()] == ["1"]
    assert await memory.get_value("collection:c") == catalog

    assert (await chores.reindex()).changed == 1
    assert await ids(chores, prefix=(7,)) == "132"
    assert [*(await memory.get_value("collection:c"))["indexes"]] == ["i"]
    assert not await memory.list(index="c:i@witness")


async def test_an_index_for_a_model_without_none_needs_no_step(memory: KV) -> None:
    """Version 0.13.0 has stored `not_null` for such a model."""
    await without_nulls(memory)
    catalog = await memory.get_value("collection:c")
    catalog["indexes"]["i"]["not_null"] = True
    await memory.put("collection:c", catalog)
    await (chores := app(memory, PAIR)).put_many({1: {"user": 7, "due": 1}, 2: {"user": 7}})
    assert await ids(chores, prefix=(7,)) == "21"


@pytest.mark.parametrize("is_old", [False, True])
async def test_a_model_without_none_needs_no_look_at_the_records(
    memory: KV, is_large: bool, is_old: bool
) -> None:
    model = create_model("Chore", user=int, due=int)
    if is_old:
        await without_nulls(memory)
    chores, script = app(memory, PAIR, model), app(memory, PAIR)
    await chores.put_many({n: model(user=7, due=n) for n in (1, 2)})
    assert await ids(chores, prefix=(7,)) == "12"
    if is_old:
        await chores.reindex()
    for program in (chores, script):
        assert await ids(program, prefix=(7,)) == "12"
        with counting(memory) as trips:
            await program.find("i", prefix=(7,))
        assert trips.requests == ["list"]
    await script.put(3, {"user": 7})
    assert await ids(script, prefix=(7,)) == "312"


@pytest.mark.parametrize("writer", ["this version", "earlier version"])
async def test_an_older_index_with_none_refuses_only_what_could_be_wrong(
    memory: KV, is_large: bool, writer: str
) -> None:
    await without_nulls(memory)
    await (chores := app(memory, PAIR)).put(1, {"user": 7, "due": 1})
    if writer == "this version":
        await app(memory).put(2, {"user": 7})
        with pytest.raises(IndexIncomplete):
            await Paginator(memory, index="c:i").page()
    else:
        await memory.put("c:2", {"user": 7}, index_entries=[])
    for right in (
        {"value": (7, 1)},
        {"prefix": (7,), "start": (7, 0)},
        {"start": (7,), "end": (7, 5)},
    ):
        assert await ids(chores, **right) == "1"
    for wrong in ({"prefix": (7,)}, {"value": (7, None)}, {"start": (6, 0)}, {}):
        with pytest.raises(IndexIncomplete, match="reindex"):
            await chores.delete_all("i", **wrong)

    async def use(_: object) -> None:
        await app(memory).put(0, {"user": 7})
        assert await ids(chores, (7, 1)) == "1"
        with suppress(IndexIncomplete):
            assert await ids(chores, prefix=(7,)) == "021"

    await chores.reindex(progress=use)
    assert await ids(chores, prefix=(7,)) == "021"


@seeds(30, quick=3)
async def test_searches_equal_those_of_a_list(memory: KV, is_large: bool, seed: int) -> None:
    chance, records = random.Random(seed), dict[str, tuple[Any, Any]]()
    model = create_model("Chore", user=(int, 1), due=(int | None, None))
    programs = [app(memory, PAIR), app(memory, PAIR, model)]
    if seed % 2:
        await without_nulls(memory)
    for _ in range(25):
        program, key, user = chance.choice(programs), chance.choice("abcd"), chance.choice([1, 2])
        record = {"user": user, "due": chance.choice([None, 1, 2])}
        if chance.random() < 0.2:
            del record[chance.choice([*record])]
        await program.put(key, record if program is programs[0] else model(**record))
        records[key] = record.get("user", 1), record.get("due")
        if chance.random() < 0.1:
            await programs[1].reindex()
        with suppress(IndexIncomplete):
            wanted = sorted((due or 0, key) for key, (one, due) in records.items() if one == user)
            assert await ids(programs[1], prefix=(user,)) == "".join(key for _, key in wanted)
    await programs[1].reindex()
    assert await programs[0].count("i") == len(records)
