"""The search by an index of a collection, without a browser."""

import html
import re
from dataclasses import dataclass
from typing import Any

import httpx
import pytest

from kvorum import KV, IndexEntry
from kvorum._programs.console.records import indexes
from kvorum.patterns import Collection, Index, Unique
from tests.support.client.round_trips import counting
from tests.support.web.consoles import links, web_client

INDEXES = {
    "mail": Unique("mail", type=str, ignore_case=True),
    "age": Index("age", type=int),
    "price": Index("order.price", type=float),
    "place": Index(("city", "age"), type=(str, int)),
    "code": Index("code"),
}
USERS = [
    {"mail": "Ann@a.org", "age": 37, "order": {"price": 12.5}, "city": "Rome", "code": 42},
    {"mail": "anna@a.org", "age": 3, "city": "Rome, Ohio", "code": "42"},
    {"mail": "bob@b.org", "age": 370, "city": "Rome", "code": "42"},
]


async def fill(kv: KV, **more: Index) -> None:
    for number, user in enumerate(USERS):
        await Collection(kv, "{u}", indexes=INDEXES | more).put(number, user)


async def find(web: httpx.AsyncClient, index: str, value: str, match: str = "") -> httpx.Response:
    """A bar separates the texts of the inputs."""
    query = {"prefix": "{u}:", "index": f"{{u}}:{index}", "value": value.split("|"), "match": match}
    return await web.get("/keys", params=query)


async def test_records_are_found_by_a_value_or_its_beginning_in_pages(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(indexes, "PAGE_CHILDREN", 1)
    await fill(
        kv,
        domain=Index(lambda user: user["mail"].partition("@")[2]),
        pair=Index(lambda user: (user["city"], user["age"])),
    )
    for search, expected in {
        ("mail", " ANN@a.org "): "0",
        ("mail", "ann"): "",
        ("mail", "ANN", "beginning"): "01",
        ("age", "37"): "0",
        ("price", "12.50"): "0",
        ("place", "Rome"): "02",
        ("place", "Rome|370"): "2",
        ("place", "Rome, Ohio|"): "1",
        ("place", "Ro", "beginning"): "021",
        ("code", "42"): "012",
        ("domain", "b.org"): "2",
        ("pair", "Rome"): "02",
        ("pair", "Rome|370"): "2",
        ("pair", "Ro", "beginning"): "021",
    }.items():
        page, found = await find(site, *search), ""
        while True:
            assert page.status_code == 200
            found += "".join(link[-1] for link in links(page, r"/record\?"))
            if not (following := re.search('rel="next" href="([^"]+)', page.text)):
                break
            page = await site.get(html.unescape(following[1]))
        assert found == expected, search
    assert "pair (Part 1, Part 2)" in page.text


async def test_values_and_errors_have_the_types_of_the_catalog(
    web: httpx.AsyncClient, memory: KV
) -> None:
    await fill(memory)
    record = (await web.get("/record?key={u}:0")).text
    shown = re.findall('<dd class="mono">(.*)</dd>', record)
    assert sorted(shown) == ["12.5", "37", "42", "Rome, 37", "ann@a.org"]
    new = {"key": "{u}:9", "value": '{"age": "thirty"}', "format": "JSON", "ttl": ""}
    for page in (
        await find(web, "age", "thirty"),
        await find(web, "age", "true"),
        await find(web, "age", "3", "beginning"),
        await web.post("/record/new", data=new),
    ):
        assert (page.status_code, "age must be an integer" in page.text) == (400, True)
        assert "drop_index" not in page.text
    assert (await find(web, "other", "1")).status_code == 404


async def test_a_field_that_a_model_has_stored_with_another_type_prevents_no_edit(
    web: httpx.AsyncClient, memory: KV
) -> None:
    @dataclass
    class Order:
        number: int
        count: int

    indexes = {"number": Index("number"), "count": Index("count")}
    await Collection(memory, "order", type=Order, indexes=indexes).put(1, Order(7, 1))
    old = await memory.get("order:1")
    revision = await memory.put(
        "order:1", {"number": "7", "count": 1}, index_entries=old.index_entries
    )
    form = {"key": "order:1", "revision": revision, "format": "JSON"}
    page = await web.post("/record/edit", data=form | {"value": '{"number": "7", "count": "1"}'})
    assert "count must be an integer" in page.text
    page = await web.post("/record/edit", data=form | {"value": '{"number": "7", "count": 2}'})
    assert "The value was saved" in page.text


async def test_null_in_a_later_field_is_found_as_it_is_shown(
    web: httpx.AsyncClient, memory: KV
) -> None:
    await fill(memory, team=Index(("city", "team")))
    await Collection(memory, "{u}").put(3, {"city": "Rome", "age": None, "team": "red"})
    assert '<dd class="mono">Rome, null</dd>' in (await web.get("/record?key={u}:3")).text
    for search, expected in {
        ("place", "Rome|null"): "3",
        ("team", "Rome|null"): "02",
        ("mail", "null"): "",
        ("code", "null"): "",
    }.items():
        page = await find(web, *search)
        found = "".join(link[-1] for link in links(page, r"/record\?"))
        assert (page.status_code, found) == (200, expected), search


async def test_an_incomplete_index_is_refused(web: httpx.AsyncClient, memory: KV) -> None:
    await fill(memory)
    catalog = (await memory.get("collection:{u}")).value
    building = {"indexes": {"city": {"unique": False, "fields": ["city"]}}}
    await memory.put("collection:{u}", catalog | {"reindexing": building})
    page = await find(web, "city", "Rome")
    assert (page.status_code, "call reindex first" in page.text) == (400, True)


async def test_the_values_of_a_secret_index_are_hidden(web: httpx.AsyncClient, memory: KV) -> None:
    await Collection(memory, "{u}", indexes={"token": Index("t")}).put(1, {"t": "hunter2"})
    assert "hunter2" not in (await web.get("/record?key={u}:1")).text
    assert "<bdi>(hidden, because" in (await find(web, "token", "h", "beginning")).text


@pytest.mark.slow
async def test_a_search_among_100_000_records_reads_only_its_page(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    users = Collection(memory, "{u}", indexes={"mail": Unique("mail", type=str)})
    await users.put(0, {"mail": "m0@a.org"})
    for first in range(0, 100_000, 500):  # This needs much less time than `put_many`.
        atomic = memory.atomic()
        for number in range(first, first + 500):
            entry = IndexEntry("{u}:mail", f"m{number}@a.org", unique=True)
            atomic.put(f"{{u}}:{number}", {"mail": entry.value}, index_entries=[entry])
        await atomic.commit()
    revision, read, carry = await memory.revision(), list[int](), memory._backend.call

    async def call(*arguments: Any, **options: Any) -> Any:
        reply = await carry(*arguments, **options)
        read.append(reply.ByteSize())
        return reply

    monkeypatch.setattr(memory._backend, "call", call)
    monkeypatch.setattr(memory, "partition", lambda _: memory)  # All calls use this backend.
    async with web_client(memory, read_only=True) as web:
        for search, rows in ((("m99999@a.org",), 1), (("m", "beginning"), 100)):
            read.clear()
            with counting(memory) as trips:
                assert len(links(await find(web, "mail", *search), r"/record\?")) == rows
            assert trips.requests == ["get", "list", "txn"]  # the catalog, the keys, their values
            assert sum(read) < 500 + 300 * rows
    assert await memory.revision() == revision
