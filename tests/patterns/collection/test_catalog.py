"""Programs with different definitions of one collection: the catalog binds all of them."""

import asyncio
from datetime import UTC, datetime
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from pydantic import AwareDatetime, BaseModel, Field, create_model, model_validator

import kvorum
from kvorum import (
    KV,
    Conflict,
    IndexIncomplete,
    IndexRequired,
    InvalidArgument,
    Transaction,
    UniqueViolation,
    outside_transaction,
)
from kvorum.patterns import Collection, Index, Paginator, Unique, batch_put, sync
from kvorum.patterns.collection import Catalogs, reindexing
from tests.support.client.round_trips import counting

EMAIL = {"email": Unique("email")}
FOLDED = {"folded": Unique(lambda user: user["email"].casefold())}
ANN = {"email": "ann@x", "city": "Rome"}
NINE = datetime(2030, 1, 7, 9, tzinfo=UTC)


def users(kv: KV, indexes: dict[str, Any] | None = None, type: Any = None) -> Collection[Any]:
    return Collection(kv, "user", indexes=indexes or {}, type=type)


async def ids(collection: Collection[Any], *arguments: Any, **bounds: Any) -> list[str]:
    return [entry.key for entry in await collection.find(*arguments, **bounds)]


async def as_version_050_wrote_it(kv: KV) -> None:
    [catalog] = await kv.list("collection:user")
    for index in catalog.value["indexes"].values():
        while isinstance(index.get("codec"), dict):
            index.update(index.pop("codec"))
        index.pop("types", None)
        index.pop("json", None)
        index.pop("codec", None)
    await kv.put(catalog.key, catalog.value)


# Recipes for a rolling deploy. All releases go on running.


async def assert_unique(*programs: Collection[Any]) -> None:
    for program in programs:
        await program.update("ann", {"seen": True})
        with pytest.raises(UniqueViolation):
            await program.create("eve", ANN)


async def test_add_an_index_on_a_field_and_roll_back(kv: KV) -> None:
    old, new, script = users(kv, EMAIL), users(kv, EMAIL | {"city": Index("city")}), users(kv)
    await old.create("ann", ANN)
    await assert_unique(old, new, script)
    await new.reindex()
    await assert_unique(old, new, script)
    await old.create("bob", {"email": "bob@x", "city": "Rome"})
    await old.reindex()
    assert await ids(new, "city", "Rome") == ["ann", "bob"]
    with pytest.raises(IndexRequired, match=r"not float.*drop_index\('city'\)"):
        await old.put("bob", {"city": 1.5})


@pytest.mark.parametrize("before", [EMAIL, {"lower": Unique(lambda user: user["email"].lower())}])
@pytest.mark.parametrize("after", [{"address": Unique("email")}, FOLDED])
async def test_change_or_rename_a_unique_index(kv: KV, before: Any, after: Any) -> None:
    [old_name], [new_name] = before, after
    first, both, last = users(kv, before), users(kv, before | after), users(kv, after)
    # A function is deployed as an `Index` before it becomes unique, and after it was.
    adding = users(kv, before | {new_name: Index(after[new_name].by)})
    removing = users(kv, after | {old_name: Index(before[old_name].by)})
    await first.create("ann", ANN)
    await assert_unique(first, adding)
    assert not (await both.reindex()).conflicts
    assert await ids(both, old_name, "ann@x") == await ids(both, new_name, "ann@x") == ["ann"]
    await assert_unique(adding, both, removing)
    await both.drop_index(old_name)
    await assert_unique(removing, last)
    await last.reindex()
    assert await ids(last, new_name, "ann@x") == ["ann"]
    assert not await kv.list(index=f"user:{old_name}")


async def test_drop_an_index(kv: KV) -> None:
    old, new = users(kv, FOLDED), users(kv)
    await old.create("ann", ANN)
    assert await old.count("folded") == 1
    with pytest.raises(IndexRequired, match=r"a function.*drop_index\('folded'\)") as raised:
        await new.create("eve", ANN)
    assert raised.value.metadata == {"collection": "user", "index": "folded"}
    await users(kv).drop_index("folded")
    await new.create("eve", ANN)
    for search in (old.count("folded"), old.get_by("folded", "x"), anext(old.scan("folded"))):
        with pytest.raises(IndexIncomplete):
            await search


async def test_another_definition_with_the_same_name(kv: KV) -> None:
    await users(kv, EMAIL).create("ann", ANN)
    weaker, other = users(kv, {"email": Index("email")}), users(kv, {"email": Unique("city")})
    await assert_unique(weaker)
    with pytest.raises(IndexIncomplete, match=r"not enforced.*'email'.*'city'"):
        await other.create("eve", {})
    assert await ids(weaker, "email", "ann@x") == ["ann"]
    with pytest.raises(IndexIncomplete):
        await other.find("email", "Rome")
    for program in (weaker, other):
        with pytest.raises(InvalidArgument, match="another name"):
            await program.reindex()


async def test_writes_share_one_sample_until_a_reindex(memory: KV) -> None:
    await users(memory, EMAIL).create("ann", ANN)
    await as_version_050_wrote_it(memory)
    for reads in (["get", "list"], ["get"]):
        app = users(memory)
        with counting(memory) as trips:
            await asyncio.gather(*(app.put(str(n), {"email": str(n)}) for n in range(20)))
        assert [one for one in trips.requests if one != "txn"] == reads
        await users(memory, EMAIL).reindex()


# Races


@pytest.mark.parametrize("is_dropped", [False, True])
async def test_a_search_uses_the_catalog_at_the_revision_of_its_page(
    kv: KV, is_dropped: bool
) -> None:
    reader, carry = users(kv, EMAIL), kv._backend.call
    await (reader if is_dropped else users(kv)).create("ann", ANN)
    changes = [users(kv, EMAIL)]

    async def overtaken(*arguments: Any, **options: Any) -> Any:
        if changes:
            other = changes.pop()
            await (other.drop_index("email") if is_dropped else other.reindex())
        return await carry(*arguments, **options)

    with patch.object(kv._backend, "call", overtaken):
        if is_dropped:
            with pytest.raises(IndexIncomplete):
                await reader.find("email")
        else:
            assert await ids(reader, "email") == ["ann"]


async def test_a_record_that_is_written_while_the_catalog_is_created(kv: KV) -> None:
    read, late = kv.list, [b"{}"]

    async def overtaken(*arguments: Any, **options: Any) -> Any:
        page = await read(*arguments, **options)
        if late:
            await Catalogs(kv).put("user:bob", late.pop())
        return page

    with patch.object(kv, "list", overtaken):
        await users(kv, {"email": Index("email")}).create("ann", ANN)
    with pytest.raises(IndexIncomplete):
        await users(kv, EMAIL).find("email")


async def test_no_write_overtakes_the_creation_of_the_catalog(kv: KV) -> None:
    """The second write begins when the object has just seen that there is no catalog."""
    app, read, late = users(kv, EMAIL), kv.list, ["bob"]

    async def overtaken(*arguments: Any, **options: Any) -> Any:
        if late:
            await app.create(late.pop(), {"email": "bob@x"})
        return await read(*arguments, **options)

    with patch.object(kv, "list", overtaken):
        await app.put_to(atomic := kv.atomic(), "ann", ANN)
        await atomic.commit()
    assert await ids(app, "email") == ["ann", "bob"]


async def test_own_transactions_check_the_catalog(kv: KV) -> None:
    script, cities = users(kv), users(kv, {"city": Index("city")})
    await script.put_to(atomic := kv.atomic(), "ann", ANN)
    await users(kv, EMAIL).reindex()
    await atomic.commit()
    assert await ids(users(kv, EMAIL), "email") == ["ann"]

    async def reindex_once() -> None:
        if not await kv.exists("once"):
            await kv.put("once", (await cities.reindex()).seen)

    async def body(txn: Transaction) -> None:
        await script.put_to(txn, "ann", ANN, ttl=600)
        with outside_transaction():
            await reindex_once()

    await kv.transaction().run(body)
    assert await ids(cities, "city") == await ids(users(kv, EMAIL), "email") == ["ann"]
    assert len(script.index_entries(ANN)) == 2


def test_own_transactions_of_threads() -> None:
    with kvorum.open_sync("memory:") as kv:
        people = sync.Collection(kv, "user", indexes=EMAIL)
        people.put_to(atomic := kv.atomic(), "ann", ANN)
        atomic.commit()
        kv.transaction().run(lambda txn: people.put_to(txn, "bob", {"email": "bob@x"}))
        assert people.count("email") == 2


# Types


class Booking(BaseModel):
    at: AwareDatetime
    guest: str = Field("nobody", alias="guestName")

    @property
    def initial(self) -> str:
        return self.guest[0]


class Reservation(msgspec.Struct, omit_defaults=True):
    at: datetime
    guest: str = msgspec.field(default="nobody", name="guestName")


@pytest.mark.parametrize("model", [Booking, Reservation])
@pytest.mark.parametrize("is_typed", [True, False], ids=["typed", "untyped"])
@pytest.mark.parametrize("is_old", [False, True], ids=["new", "0.5.0"])
async def test_all_writers_read_the_fields_of_a_model_alike(
    memory: KV, model: Any, is_typed: bool, is_old: bool
) -> None:
    indexes = {"at": Unique("at"), "guest": Index("guest"), "both": Index(("guest", "at"))}
    app = users(memory, indexes, model if is_typed else None)
    await app.create("1", model(at=NINE))
    if is_old:
        await as_version_050_wrote_it(memory)
        await app.put("1", model(at=NINE))
    for writer in (users(memory), users(memory, indexes)):
        await writer.update("1", {"note": "window seat"})
        with pytest.raises(UniqueViolation):
            await writer.create("2", {"at": "2030-01-07T10:00:00+01:00"})
    await Catalogs(memory).put("user:3", b'{"at": "2030-01-08T09:00:00Z", "guestName": "ann"}')
    assert await ids(app, "both", ("nobody", NINE)) == ["1"]
    assert await ids(app, "guest", "ann") == ["3"]
    assert await ids(app, "at", start=NINE) == ["1", "3"]
    assert [found async for found in app.verify()] == []


@pytest.mark.parametrize("index", [Index("plan"), Unique("plan")])
async def test_a_new_default_does_not_interrupt_an_index(memory: KV, index: Index) -> None:
    old, new = (
        users(memory, {"plan": index}, create_model("User", plan=(str, default)))
        for default in ("free", "trial")
    )
    await old.reindex()
    await users(memory).create("1", {"plan": "trial"})

    async def search(_: object) -> None:
        assert await ids(old, "plan", "free") == []

    await users(memory).create("2", {"plan": "paid"})
    with patch.object(reindexing, "PAGE_RECORDS", 1):
        await new.reindex(progress=search)
    assert await ids(new, "plan", "trial") == ["1"]


class Member(BaseModel):
    roles: list[str] = Field(default_factory=lambda: ["reader"])
    since: datetime = NINE


class Guest(msgspec.Struct):
    roles: set[str] = msgspec.field(default_factory=lambda: {"reader"})
    since: datetime = NINE


@pytest.mark.parametrize("model", [Member, Guest])
async def test_an_old_release_writes_the_defaults_of_new_fields(memory: KV, model: Any) -> None:
    old, new = users(memory), users(memory, {one: Index(one) for one in ("roles", "since")}, model)
    await old.create("1", {})
    await new.reindex()
    await old.create("2", {})
    assert await ids(new, "roles", "reader") == await ids(new, "since", NINE) == ["1", "2"]


async def test_a_new_alias_does_not_free_a_unique_value(memory: KV) -> None:
    class Old(BaseModel):
        email: str

    class New(BaseModel, populate_by_name=True):
        email: str = Field(alias="mail")

    old, new = users(memory, EMAIL, Old), users(memory, EMAIL, New)
    await old.create("1", Old(email="ann@x"))
    with pytest.raises(UniqueViolation):
        await new.create("2", New(mail="ann@x"))
    await new.update("1", {})
    with pytest.raises(UniqueViolation):
        await old.create("2", Old(email="ann@x"))
    await users(memory).update("1", {"seen": True})
    assert await ids(old, "email", "ann@x") == await ids(new, "email", "ann@x") == ["1"]


async def test_a_script_learns_from_a_record_what_an_old_catalog_lacks(memory: KV) -> None:
    app = users(memory, {"at": Unique("at")}, Booking)
    for script in (users(memory), users(memory, {"at": Unique("at")})):
        await app.put("1", Booking(at=NINE))
        await as_version_050_wrote_it(memory)
        await script.update("1", {"note": "window seat"})
        assert await ids(app, "at", NINE) == ["1"]
    await users(memory, {"guest": Index("guest")}, Booking).reindex()
    await as_version_050_wrote_it(memory)
    with pytest.raises(IndexRequired, match="'guest'"):
        await users(memory).update("1", {"note": "aisle"})


@pytest.mark.parametrize(
    ("type", "field", "value", "found"),
    [
        ("msgpack", "at", {"at": NINE}, NINE),
        (Booking, "initial", Booking(at=NINE), "n"),
    ],
)
async def test_fields_that_only_their_type_can_read(
    memory: KV, type: Any, field: str, value: Any, found: Any
) -> None:
    app = users(memory, {"i": Index(field)}, type)
    await app.create("1", value)
    await users(memory, type=type).create("2", value)
    assert await ids(app, "i", found) == ["1", "2"]
    for script in (users(memory), users(memory, {"i": Index(field)})):
        with pytest.raises(IndexRequired, match=getattr(type, "__name__", type)):
            await script.create("3", {})


async def test_a_run_does_not_complete_an_index_that_it_cannot_compute(memory: KV) -> None:
    indexes = {"i": Unique("initial")}
    for key in "12":
        await users(memory).create(key, Booking(at=NINE))
    assert (await users(memory, indexes, Booking).reindex()).conflicts
    with pytest.raises(Conflict, match="cannot compute"):
        await users(memory, indexes).reindex()


@pytest.mark.parametrize(
    ("index", "value"),
    [
        (Index("place"), {"place": (1, 2)}),
        (Index(lambda one: one["place"]), {"place": (1, 2)}),
        (Index("initial"), Booking(at=NINE)),
    ],
)
async def test_entries_that_an_update_would_lose_are_refused(
    memory: KV, index: Index, value: Any
) -> None:
    with pytest.raises(InvalidArgument, match="after it is read back"):
        await users(memory, {"i": index}).create("1", value)


class Address(BaseModel):
    city: str


class Customer(BaseModel):
    name: str
    home: Address
    others: list[Address]

    @model_validator(mode="before")
    @classmethod
    def read_the_earlier_name(cls, stored: Any) -> Any:
        return stored | {"name": stored["login"]} if "login" in stored else stored


async def test_an_update_keeps_the_fields_that_its_model_does_not_know(memory: KV) -> None:
    rome, oslo = {"city": "Rome", "zip": "001"}, {"city": "Oslo", "zip": "002"}
    stored = {"name": "ann", "phone": "555", "home": rome, "others": [rome, oslo]}
    new, old = users(memory, {"phone": Unique("phone")}), users(memory, type=Customer)

    def edit(customer: Customer) -> Customer:
        customer.home.city = "Roma"
        del customer.others[0]
        return customer

    for change, changed in (
        ({"name": "Ann"}, {"name": "Ann"}),
        ({"home": Address(city="Bern")}, {"home": {"city": "Bern"}}),
        (edit, {"home": {"city": "Roma"}, "others": [oslo]}),
    ):
        await new.put("1", stored)
        await old.update("1", change)
        assert [entry.value for entry in await new.find("phone", "555")] == [stored | changed]
    await new.put("1", stored | {"login": "ann"})
    await old.update("1", {"name": "Ann"})
    assert [entry.value.name for entry in await old.list()] == ["Ann"]


async def test_an_update_keeps_the_digits_of_unknown_fields(memory: KV) -> None:
    stored = '{"sums":[0.1234567890123456789,{"é":3.10},"1.0",null],"city":"Rome"}'
    await memory.put("user:1", stored, type="text")
    await users(memory, type=Address).update("1", {"city": "Oslo"})
    assert (await memory.get("user:1", type="text")).value == stored.replace("Rome", "Oslo")


async def test_only_calls_with_values_need_a_valid_type(memory: KV) -> None:
    await users(memory, EMAIL).create("ann", ANN)
    wrong = users(memory, EMAIL, type=dict)
    assert await wrong.count() == await wrong.count("email") == len(wrong.index_entries(ANN)) == 1
    with pytest.raises(InvalidArgument, match="type must be"):
        await wrong.get("ann")
    assert await wrong.delete("ann")


# Lists


async def test_an_index_can_mix_times_and_text(memory: KV) -> None:
    events = users(memory, {"at": Index("at"), "pair": Index(("city", "at"))}, "msgpack")
    for key, city, at in (("1", "Bern", NINE), ("2", "Oslo", "2030"), ("3", "Rome", NINE)):
        await events.create(key, {"city": city, "at": at})
    assert await ids(events, "at", "2030") == await ids(events, "at", start="2030") == ["2"]
    assert await ids(events, "at", "2031") == []
    assert await ids(events, "pair", ("Oslo", "2030")) == ["2"]


async def test_a_time_is_not_compared_with_text(memory: KV) -> None:
    indexes = {
        "text": Index("at"),
        "pair": Index(("city", "at")),
        "time": Index(lambda one: datetime.fromisoformat(one["at"]), type=datetime),
        "any_time": Index(lambda one: datetime.fromisoformat(one["at"])),
        "any_text": Index(lambda one: one["at"]),
    }
    orders = users(memory, indexes)
    await orders.create("1", {"city": "Rome", "at": NINE.isoformat()})
    wrong: list[tuple[str, Any]] = [("text", NINE), ("pair", ("Rome", NINE)), ("time", "2030-01")]
    for index, bound in wrong:
        for side in ("value", "start", "end"):
            with pytest.raises(InvalidArgument, match=r"search it with|convert the"):
                await orders.count(index, **{side: bound})
    for search in (orders.find("any_time", end="2020"), orders.find("any_text", start=NINE)):
        with pytest.raises(InvalidArgument, match="convert the"):
            await search
    assert await ids(orders, "text", start="2030") == await ids(orders, "time", NINE) == ["1"]


async def test_a_paginator_checks_the_catalog(kv: KV) -> None:
    pages, new = Paginator(kv, index="user:city"), users(kv, {"city": Index("city")})
    await users(kv, EMAIL).create("ann", ANN)
    await new.create("bob", {"city": "Rome"})
    for paginator in (pages, Paginator(kv, index="user:city", value="Oslo")):
        with pytest.raises(IndexIncomplete):
            await paginator.page()
    await new.reindex()
    assert [entry.key for entry in await pages.page()] == ["user:ann", "user:bob"]
    by_hand = Paginator(kv, index="user:posts")
    assert not await by_hand.page()
    await kv.put("post:1", 1, index_entries=[kvorum.IndexEntry("user:posts", "ann")])
    assert len(await by_hand.page()) == 1


async def test_a_paginator_shows_the_name_of_an_index_in_the_store(kv: KV) -> None:
    await users(kv, {"city": Index("city")}).create("ann", {"city": "Rome"})
    pages = Paginator(kv, index="city", value="Rome")
    for _ in range(2):
        with pytest.raises(InvalidArgument, match="pass index='user:city'"):
            await pages.page()
    assert not await Paginator(kv, index="town").page()
    await kv.put("shop", 1, index_entries=[kvorum.IndexEntry("city", "Oslo")])
    assert not await pages.page()
    with counting(kv) as trips:
        assert not await pages.page()
    assert trips.requests == ["list"]

    # For an index that the program maintains, the paginator of a request reads no catalog.
    await batch_put(kv, {f"collection:summer:{n}": n for n in range(1001)})
    with counting(kv) as trips:
        assert not await Paginator(kv, index="city", value="Rome").page()
    assert trips.requests == ["list", "list"]


async def test_index_entries_of_a_value_for_another_type(memory: KV) -> None:
    assert len(users(memory, {"at": Index("at")}).index_entries({"at": NINE})) == 1


# Programs without definitions


async def test_a_tool_changes_only_the_entries_of_records(memory: KV) -> None:
    app, tool = users(memory, EMAIL), Catalogs(memory)
    mine, email = kvorum.IndexEntry("mine", "x"), b'{"email": "ann@x"}'
    await app.create("ann", ANN)
    await memory.put("user:eu:7", {}, index_entries=app.index_entries({"email": "eu@x"}))
    await memory.put("collection:book", "not a catalog")
    for key in ("user", "user:ann:profile", "book:1", "a%:1", "k" * 8190 + ":1"):
        await tool.put(key, email, index_entries=[mine])
    assert len(await memory.list(index="mine")) == 5
    await tool.put("user:eu:7", b'{"email": "new@x"}')
    await tool.put("user:total", b"5")
    assert [entry.index_value for entry in await app.find("email")] == ["ann@x", "new@x"]
    with pytest.raises(IndexRequired, match="not valid as json"):
        await tool.put("user:ann", b"\xff")
