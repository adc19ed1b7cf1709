"""client/typescript and Python maintain the same indexes of collections."""

import asyncio
import json
from datetime import datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, Field

import kvorum
from kvorum import UniqueViolation
from kvorum.patterns import (
    Collection,
    FeatureFlags,
    Index,
    Unique,
    batch_put,
)
from tests.support.node.secured import SecuredNode
from tests.support.sources import ROOT
from tests.support.typescript import (
    USERS,
    Thrown,
    bookings,
    both,
    collection,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SEARCH = "typeof wanted === 'object' ? range(wanted) : wanted"


async def test_the_shared_vectors(example: Path, node: SecuredNode) -> None:
    vectors = json.loads((ROOT / "tests/patterns/collection/index_vectors.json").read_bytes())
    async with both(example, node) as (kv, ts):
        for vector in vectors:
            await kv.put("collection:v", {"indexes": {"i": vector["index"] | {"complete": True}}})
            for case in vector["cases"]:
                put = f"{collection('v')}.put('1', record).catch(String)"
                entries, outcome = None, await ts(put, record=case["record"])
                if "beyond 2^53" in str(outcome):  # TypeScript stores no such numbers at all.
                    continue
                if outcome is True:
                    [stored] = await kv.list("v:")
                    entries = sorted(one.value for one in stored.index_entries)
                assert entries == (case["entries"] and sorted(case["entries"])), case


async def test_declarations_give_the_catalog_and_the_results_of_python(
    example: Path, node: SecuredNode
) -> None:
    indexes = {
        "mail": Unique("profile.mail", ignore_case=True),
        "sum": Index("sum", type=Decimal),
        "at": Index(("n", "at"), type=(int, datetime)),
    }
    declared = {
        "mail": {"fields": ["profile.mail"], "unique": True, "ignoreCase": True},
        "sum": {"fields": ["sum"], "types": ["decimal"]},
        "at": {"fields": ["n", "at"], "types": ["integer", "time"]},
    }
    async with both(example, node) as (kv, ts):
        await ts("void (globalThis.a = await Collection.open(kv, 'a', all))", all=declared)
        await ts("a.put('1', {profile: {mail: 'Ann'}, sum: 10, n: 1, at: '2030-01-02T09:00:00Z'})")
        for name in "ab":
            await Collection(kv, name, indexes=indexes).put("2", {"sum": "9.50"})
        theirs, ours = await kv.list("collection:")
        assert theirs.value == ours.value
        assert [one async for one in Collection(kv, "a", indexes=indexes).verify()] == []
        for search, ids in {
            "'mail', 'ANN'": ["1"],
            "'mail', range({prefix: 'AN'})": ["1"],
            "'sum', range({start: 0})": ["2", "1"],
            "'sum', 9.5": ["2"],
            "'at', range({start: [1, new Date(0)]})": ["1"],
        }.items():
            assert [one["id"] for one in (await ts(f"a.find({search})"))["entries"]] == ids
        untyped = "(await Collection.open(kv, 'a', {at: {fields: ['n', 'at']}}))"
        for bounds, count in {
            "range({start: [1, new Date(0)], end: [1, '~']})": 1,
            "[1, null]": 0,
        }.items():
            assert len((await ts(f"{untyped}.find('at', {bounds})"))["entries"]) == count
        other = "(await Collection.open(kv, 'a', {sum: {fields: ['sum'], types: ['text']}}))"
        for code, message in {
            f"{other}.put('3', {{profile: {{mail: 'aNN'}}}})": "UNIQUE_VIOLATION",
            f"{other}.find('sum', '1')": "catalog has .*decimal.* declares .*text.*another name",
            "a.find('at', range({prefix: ['1']}))": "not of the type integer",
            f"{untyped}.find('at', range({{prefix: ['1']}}))": "not of the type integer",
            "a.find('at', [1])": r"needs \[n, at\]",
            "a.find('mail', ['Ann', 'Bob'])": "needs no array",
            "Collection.open(kv, 'c', {x: {fields: ['x'], type: 'time'}})": "unknown option",
            "Collection.open(kv, 'c', {x: {fields: ['x'], types: ['int']}})": "unknown type",
        }.items():
            with pytest.raises(Thrown, match=message):
                await ts(code)


@pytest.mark.parametrize(
    "write",
    [
        "a.put('bob', {n: 1})",
        "((change) => (a.putTo(change, 'bob', {n: 1}), change.commit()))(kv.atomic())",
        "kv.transaction((txn) => a.putTo(txn, 'bob', {n: 1}))",
    ],
)
async def test_only_an_index_that_was_complete_stops_a_program_without_it(
    example: Path, node: SecuredNode, write: str
) -> None:
    put = f"((a) => {write}.then(() => a.get('bob')))({collection('a')})"
    async with both(example, node) as (kv, ts):
        await Collection(kv, "a", indexes={"n": Unique("n")}).put("ann", {"n": 1})
        for fields, message in ((["n"], "UNIQUE_VIOLATION"), (None, "needs the index")):
            index = {"unique": True, "fields": fields}
            run = {"reindexing": {"indexes": {"n": index}}}
            await kv.put("collection:a", {"indexes": {"n": index | {"was_complete": True}}} | run)
            with pytest.raises(Thrown, match=message):
                await ts(put)
            await kv.put("collection:a", {"indexes": {"n": index}} | run)
            assert await ts(put)
            [catalog] = await kv.list("collection:")
            assert catalog.value == {"indexes": {}, "reindexing": None}
        await kv.put("collection:a", {"reindexing": {"indexes": {"m": {"fields": ["m"]}}}})
        assert await ts(f"{collection('a')}.put('eve', {{m}})", m=[*range(70)])


async def test_an_update_keeps_a_time_in_its_index(example: Path, node: SecuredNode) -> None:
    at, precise = "2030-01-02T09:00:00Z", "2030-01-02T09:00:00.000001Z"
    as_text, as_time = bookings("one.at"), bookings("new Date(one.at)")
    async with both(example, node) as (kv, ts):
        index = Unique(lambda one: datetime.fromisoformat(one["at"]))
        ours = Collection(kv, "booking", indexes={"at": index})
        await ours.put("ann", {"at": at})
        await ours.put("eve", {"at": precise})
        assert await ts(f"{as_time}.put('ann', {{at, paid: true}})", at=at)
        for code, message in {
            f"{as_text}.put('ann', {{at}})": "would lose its time",
            f"{as_time}.put('eve', {{at: precise}})": "microseconds",
            f"{as_text}.put('ann', {{at: new Date(at)}})": '"at" has the type Date',
            f"{as_time}.put('bob', {{at}})": "UNIQUE_VIOLATION",
        }.items():
            with pytest.raises(Thrown, match=message):
                await ts(code, at=at, precise=precise)


class Ticket(BaseModel):
    seat: int = 1
    tags: list[str] = []
    at: datetime | None = None
    holder: str = Field("", alias="holderName")


async def test_a_running_writer_maintains_the_indexes_that_python_adds(
    example: Path, node: SecuredNode
) -> None:
    indexes = {"at": Unique("at"), "tags": Index("tags"), "place": Index(("holder", "seat"))}
    at = "2030-01-02T10:00:00.000001+01:00"
    async with both(example, node) as (kv, ts):
        ours = Collection(kv, "ticket", indexes=indexes, type=Ticket)
        await ts(f"void (globalThis.tickets = {collection('ticket')})")
        await ts("tickets.put('0', {})")
        writes = (
            ts("tickets.put(id, {holderName: id, tags: [id, id]})", id=n) for n in "123456789"
        )
        await asyncio.gather(ours.reindex(), *writes)
        await ts("tickets.put('ann', {at, holderName: 'ann', tags: ['a', 'b']})", at=at)
        assert [difference async for difference in ours.verify()] == []
        assert [one.key for one in await ours.find("place", ("ann", 1))] == ["ann"]
        with pytest.raises(UniqueViolation):
            await ours.put("bob", Ticket.model_validate({"at": at}))
        for record, message in [
            ({"at": "2030-01-02T09:00:00.000001Z"}, "UNIQUE_VIOLATION"),
            ({"at": "2030-02-30T09:00:00Z"}, 'index "at".*expected a time'),
            ({"tags": [["a"]]}, 'index "tags"'),
            ({"seat": 1.5}, 'index "place"'),
        ]:
            with pytest.raises(Thrown, match=message):
                await ts("tickets.put('bob', record)", record=record)

        await Collection(kv, "ticket", indexes=indexes | {"n": Index(len)}).reindex()
        with pytest.raises(Thrown, match=r'needs the index "n".*drop_index'):
            await ts("tickets.put('bob', {})")
        await ours.drop_index("n")
        assert await ts("tickets.put('bob', {}, 0n)")


@pytest.mark.parametrize(
    ("value", "stored", "is_shared"),
    [
        ("one.code", "a", True),
        ("one.code", "2030-01-02T09:00:00Z", True),
        ("new Date(one.code)", "2030-01-02T09:00:00Z", True),
        ("one.code.toLowerCase()", "A", False),
    ],
)
async def test_writers_without_an_index_keep_the_one_that_typescript_has_created(
    example: Path, node: SecuredNode, value: str, stored: str, is_shared: bool
) -> None:
    record, owner = {"code": stored}, collection("key", code=value)
    async with both(example, node) as (kv, ts):
        await ts(f"{owner}.put('ann', one)", one=record)
        assert (await kv.list("collection:")).entries[0].version == (
            1 if value == "one.code" else 2
        )
        # The second catalog is that of 0.5.0, which does not say how the field is read.
        old = {"indexes": {"code": {"unique": True, "fields": ["code"], "complete": True}}}
        for _ in range(2):
            with pytest.raises(Thrown, match="UNIQUE_VIOL" if is_shared else "needs the index"):
                await ts(f"{collection('key')}.put('bob', one)", one=record)
            with pytest.raises(UniqueViolation if is_shared else kvorum.IndexRequired):
                await Collection(kv, "key").put("bob", record)
            with pytest.raises(Thrown, match="UNIQUE_VIOLATION"):
                await ts(f"{owner}.put('bob', one)", one=record)
            assert len((await ts(f"{owner}.find('code', {value})", one=record))["entries"]) == 1
            await kv.put("collection:key", old)


async def test_no_writer_ignores_a_function_on_fields(example: Path, node: SecuredNode) -> None:
    lower, record = collection("a", v="one.v.toLowerCase()"), {"v": "2030-01-02T09:00:00Z"}
    async with both(example, node) as (kv, ts):
        for name in ("ann", "Bob"):  # The first record of the index shows no difference.
            await ts(f"{lower}.put(v, {{v}})", v=name)
        with pytest.raises(kvorum.IndexRequired):
            await Collection(kv, "a").put("3", {"v": "Bob"})
        typed = lower.replace("'a'", "'b'").replace("unique: true", "types: ['text']")
        with pytest.raises(Thrown, match="set fields to null"):
            await ts(f"{typed}.put('1', {{v: 'Bob'}})")
        timed = collection("c", v="new Date(one.v)")
        await ts(f"{timed}.put('1', one)", one=record)
        await kv.delete("c:1")
        await Collection(kv, "c").put("2", record)
        assert (await ts(f"{timed}.find('v', new Date(one.v))", one=record))["entries"]


async def test_a_date_keeps_the_microseconds_of_its_field(example: Path, node: SecuredNode) -> None:
    at = "2030-01-02T09:00:00.000001Z"
    async with both(example, node) as (kv, ts):
        await ts(f"{collection('a', at='new Date(one.at)')}.put('ann', {{at}})", at=at)
        ours = Collection(kv, "a", indexes={"at": Unique("at")}, type=Ticket)
        with pytest.raises(UniqueViolation):
            await ours.put("bob", Ticket.model_validate({"at": at}))


async def test_find_selects_what_python_selects(example: Path, node: SecuredNode) -> None:
    indexes = {"email": Unique("email"), "place": Index(("email", "floor"))}
    first = datetime.fromisoformat("2030-01-02T09:00:00Z")
    async with both(example, node) as (kv, ts):
        ours = Collection(kv, "{user}", indexes=indexes)
        for floor, email in enumerate(["a", "ab", "b", "c"]):
            await ours.put(email, {"email": email, "floor": floor})
        selections: list[Any] = [{}, {"start": "ab"}, {"end": "b"}, {"prefix": "a"}]
        selections += [{"start": "a", "end": "c", "reverse": True}]
        for index, given, wanted in [
            *(("email", one, one) for one in selections),
            ("place", {"prefix": ["a"]}, {"prefix": ("a",)}),
        ]:
            bounds = {name: one for name, one in given.items() if name != "reverse"}
            find = partial(ts, index=index, bounds=bounds, reverse="reverse" in given)
            search = f"{USERS}.find(index, range(bounds), {{reverse, "
            page = await find(search + "limit: 1})")
            keys = [one["id"] for one in page["entries"]]
            assert len(keys) == 1
            if page["cursor"]:
                rest = await find(search + "cursor})", cursor=page["cursor"])
                keys += [one["id"] for one in rest["entries"]]
            assert keys == [one.key for one in await ours.find(index, **wanted)]

        await Collection(kv, "slot", indexes={"at": Unique("at")}, type=Ticket).put(
            "ann", Ticket.model_validate({"at": first})
        )
        slots = collection("slot", at="new Date(one.at)")
        assert (await ts(f"{slots}.find('at', range({{start: new Date(0)}}))"))["entries"]
        with pytest.raises(Thrown, match="search it with a Date"):
            await ts(f"{slots}.find('at', range({{start: '2020-01-01'}}))")

        await ts(f"(globalThis.users = {USERS}).find('email', 'a')")
        await Collection(kv, "{user}").drop_index("email")
        with pytest.raises(Thrown, match="reindex"):
            await ts("users.find('email', 'a')")


async def test_the_ttls_and_the_list_of_a_collection(example: Path, node: SecuredNode) -> None:
    theirs = "(await Collection.open(kv, 'note', {}))"
    async with both(example, node) as (kv, ts):
        for options in ({"ttlMs": 900_000}, {"keepTtl": True}, {}):
            await ts(f"{theirs}.put('a:b', 1, options)", options=options)
            [entry] = await kv.list("note:")
            assert (entry.expires_at is not None) == bool(options)
        await batch_put(kv, {f"note:{name}": 1 for name in (*range(120), "1:draft")})
        first = await ts(f"{theirs}.list({{cursor: undefined}})")
        last = await ts(f"{theirs}.list(cursor)", cursor=first["cursor"])
        ours = await Collection(kv, "note", indexes={}).list(limit=200)
        assert [one["id"] for one in first["entries"] + last["entries"]] == [
            one.key for one in ours
        ]
        assert last["cursor"] == ""
        assert len((await ts(f"{theirs}.list()"))["entries"]) == len(ours)


async def test_a_search_without_a_limit_is_complete(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        ours = Collection(kv, "a", indexes={"tag": Index("tags", type=str)})
        await ours.put_many({n: {"tags": ["a", "b"]} for n in range(101)})
        await ts("void (globalThis.a = await Collection.open(kv, 'a', {tag: {fields: ['tags']}}))")
        searches = ("a.findBy('tag', 'a')", "a.find('tag', range())", "a.list()")
        for search in searches:
            assert await ts(f"(await {search}).entries.length") == 101
        await ours.put_many({n: {"tags": ["a"], "text": "a" * 2**20} for n in range(4)})
        for search in searches:
            assert await ts(f"(await {search}).entries.length") == 101


async def test_no_write_bypasses_the_indexes(example: Path, node: SecuredNode) -> None:
    record = "{put: {key: Buffer.from('a:1'), value: Buffer.from('{}')}}"
    async with both(example, node) as (kv, ts):
        await ts(f"{collection('a', v='one.v')}.put('1', {{v: 1}})")
        await FeatureFlags(kv).turn_on("checkout")
        for code, message in {
            "kv.put('a:1', {})": "use put of the Collection",
            "batchPut(kv, {'a:2': {}})": "use put of the Collection",
            f"kv.txn({{operations: [{record}]}})": "use put of the Collection",
            f"kv.txn({{otherwise: [{record}]}})": "use put of the Collection",
            f"{collection('a', w='one.w')}.put('2', {{w: 1}})": '"w" .* not enforced.*reindex',
            collection("flag"): "choose another name",
        }.items():
            with pytest.raises(Thrown, match=message):
                await ts(code)
        await ts("batchPut(kv, {'a:1:photo': 1, 'ab:1': 1, 'flag:1': {post: 7}})")
        assert await ts(f"{collection('flag')}.put('2', {{}})")
        await FeatureFlags(kv).turn_on("checkout")
        assert await ts(f"{collection('flag')}.count()") == 2
        for call in ("put('checkout', {})", "delete('checkout')"):
            with pytest.raises(Thrown, match="belongs to another pattern"):
                await ts(f"{collection('flag')}.{call}")
        for commit, own in {
            "async (add, change = kv.atomic()) => (add(change), change.commit())": "1",
            "(add) => kv.transaction(async (txn) => add(txn))": "2",
        }.items():
            add = f"((flags) => (change) => flags.deleteFrom(change, id))({collection('flag')})"
            with pytest.raises(Thrown, match="belongs to another pattern"):
                await ts(f"void await ({commit})({add})", id="checkout")
            await ts(f"void await ({commit})({add})", id=own)
        assert [one.key for one in await kv.list("flag:")] == ["flag:checkout"]


async def test_the_entries_show_that_a_number_has_another_class(
    example: Path, node: SecuredNode
) -> None:
    indexes = "{i: {fields: ['n']}, both: {fields: ['n', 'm']}}"
    async with both(example, node) as (_, ts):
        for right, wrong in ((int, str), (str, int)):
            theirs = f"(await Collection.open(kv, '{right.__name__}', {indexes}))"
            await ts(f"{theirs}.put('1', {{n, m: 'a'}})", n=right(42))
            count = f"{theirs}.count(index, {SEARCH})"
            for index, wanted in (
                ("i", wrong(42)),
                ("i", {"start": wrong(41)}),
                ("i", {"end": wrong(43)}),
                ("both", {"prefix": [wrong(42)]}),
            ):
                with pytest.raises(Thrown, match=r"another type|search it with"):
                    await ts(count, index=index, wanted=wanted)
            for wanted in (right(7), "guest", {"start": right(43)}, {"end": right(41)}):
                assert await ts(count, index="i", wanted=wanted) == 0
            within = {"start": ["guest"], "end": ["guest", right(41)]}
            await ts(f"{theirs}.put('2', {{n: 'guest', m}})", m=right(42))
            assert await ts(count, index="both", wanted=within) == 0


async def test_an_index_of_an_earlier_release_never_hides_a_nested_float(
    example: Path, node: SecuredNode
) -> None:
    index = {"fields": ["a.n"], "json": [{"key": "a.n"}], "complete": True}
    theirs = "(await Collection.open(kv, 'a', {i: {fields: ['a.n']}}))"
    count = f"(await {theirs}.find('i', {SEARCH})).entries.length"
    async with both(example, node) as (kv, ts):
        await kv.put("collection:a", {"indexes": {"i": index}})
        await ts(f"{theirs}.put('1', {{a: {{n: 5}}}})")
        assert [await ts(count, wanted=one) for one in ("a", {"prefix": "a"})] == [0, 0]
        for wanted in (5, 0, {"start": 4}):
            with pytest.raises(Thrown, match=r"float.*reindex"):
                await ts(count, wanted=wanted)
        assert await ts(count.replace("['a.n']", "['a.n'], types: ['integer']"), wanted=5) == 1
        await Collection(kv, "a", indexes={"i": Index("a.n")}).reindex()
        assert await ts(count, wanted={"start": 4}) == 1


async def test_an_index_of_an_earlier_release_never_hides_null_in_a_later_field(
    example: Path, node: SecuredNode
) -> None:
    index = {"fields": ["n", "m"], "json": [{"key": "n"}, {"key": "m"}], "complete": True}
    theirs = "(await Collection.open(kv, 'a', {i: {fields: ['n', 'm']}}))"
    ids = f"(await {theirs}.find('i', range(bounds))).entries.map((one) => one.id)"
    async with both(example, node) as (kv, ts):
        witness = {"fields": ["n", "n"], "codec": "unknown", "complete": True}
        await kv.put("collection:a", {"indexes": {"i": index, "i@witness": witness}})
        await ts(f"{theirs}.put('1', {{n: 1, m: 1}})")
        await ts(f"{theirs}.put('2', {{n: 1}})")
        await kv.put("a:3", {"n": 1}, index_entries=[])  # as version 0.12.0 writes it
        assert await ts(ids, bounds={"start": [1], "end": [1, 5]}) == ["1"]
        with pytest.raises(Thrown, match=r"can lack .* null in a later field.*reindex"):
            await ts(ids, bounds={"prefix": [1]})
        assert (await Collection(kv, "a", indexes={"i": Index(("n", "m"))}).reindex()).changed == 1
        assert await ts(ids, bounds={"prefix": [1]}) == ["2", "3", "1"]
        await kv.put("collection:a", {"indexes": {"i": index | {"not_null": True}}})
        assert await ts(ids, bounds={"prefix": [1]}) == ["2", "3", "1"]


async def test_a_scan_misses_no_record_that_moves(example: Path, node: SecuredNode) -> None:
    scan = """await (async (players, seen = []) => {
        for await (const {id} of players.scan('score', range({start: 0}))) {
            if (!seen.length) await players.put('1004', {score: 0});
            if (id === '1') await players.put(id, {score: 5000});
            seen.push(Number(id));
        }
        return seen;
    })(await Collection.open(kv, 'player', {score: {fields: ['score']}}))"""
    async with both(example, node) as (kv, ts):
        players = Collection(kv, "player", indexes={"score": Index("score")})
        await players.put_many({n: {"score": n} for n in range(1005)})
        assert await ts(scan) == [*range(1000), 1004, *range(1000, 1004)]


async def test_lists_of_large_records_are_whole(example: Path, node: SecuredNode) -> None:
    theirs = "(await Collection.open(kv, 'big', {n: {fields: ['n']}}))"
    async with both(example, node) as (kv, ts):
        ours = Collection(kv, "big", indexes={"n": Index("n")})
        await ours.put_many({n: {"n": n, "x": "x" * 2_200_000} for n in range(4)})
        await kv.put("big:0:photo", 0)
        for call in ("list(options)", "find('n', range({start: 0}), options)"):
            ids = f"(await {theirs}.{call}).entries.map((one) => one.id).join('')"
            assert await ts(ids, options={"limit": 3}) == "012"
            assert await ts(ids, options={}) == "0123"


async def test_a_script_cannot_drop_the_entries_of_a_record(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        await Collection(kv, "guest", indexes={"n": Index("n")}).put(1, {"n": 1})
        with pytest.raises(Thrown, match="is a record of a collection"):
            await ts("kv.put('guest:1', {})")
        put = "{key: Buffer.from('guest:1'), value: Buffer.from('{}'), indexEntries: []}"
        await ts(f"void await kv.txn({{operations: [{{put: {put}}}]}})")
        assert not await kv.list(index="guest:n")


async def test_a_cursor_can_belong_to_a_newer_catalog(example: Path, node: SecuredNode) -> None:
    items = "await Collection.open(kv, 'item', {price: {fields: ['price'], unique: false}})"
    async with both(example, node) as (kv, ts):
        await ts(f"void (globalThis.earlier = {items})")
        await Collection(kv, "item").drop_index("price")
        typed = Collection(kv, "item", indexes={"price": Index("price", type=float)})
        await typed.reindex()
        for name in "ab":
            await typed.put(name, {"price": 5})
        first = await ts(f"({items}).find('price', 5, {{limit: 1}})")
        rest = await ts("earlier.find('price', 5, {cursor})", cursor=first["cursor"])
        assert [one["id"] for one in rest["entries"]] == ["b"]
        with pytest.raises(Thrown, match="INVALID_PAGE_TOKEN"):
            await ts("earlier.find('price', 6, {cursor})", cursor=first["cursor"])
