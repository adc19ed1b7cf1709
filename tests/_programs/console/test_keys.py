"""The pages "Keys" and "Record", without a browser."""

import asyncio
import pickle
import re
import time
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvorum import KV, IndexEntry, limits
from kvorum._programs.json_lines import json_text, records
from kvorum.errors import DeadlineExceeded
from kvorum.patterns import Collection, Index, Unique
from tests.support.web.consoles import hidden_fields, links, web_client

MAIL = IndexEntry("mail", "ann@example.org")


async def save(web: httpx.AsyncClient, revision: int | str, value: str) -> httpx.Response:
    fields = {"key": "a", "revision": revision, "value": value, "format": "JSON"}
    return await web.post("/record/edit", data=fields)


async def test_the_links_of_the_pages_lead_to_each_key(site: httpx.AsyncClient, kv: KV) -> None:
    await asyncio.gather(*(kv.put(b"a:\xff%03d" % number, number) for number in range(130)))
    (folder,) = links(await site.get("/keys"), r"/keys\?prefix")
    first = await site.get(folder)
    second = await site.get(links(first, r"/keys\?prefix=a:&amp;from")[0])
    found = links(first, r"/record\?") + links(second, r"/record\?")
    assert found == [f"/record?key=a:%5Cxff{number:03}" for number in range(130)]
    assert "Next page" not in second.text
    assert f'rel="prev" href="{first.url.raw_path.decode()}"' in second.text
    assert ">129<" in (await site.get(found[-1])).text
    searched = await site.get("/keys", params={"prefix": r"a:\xff12 "})
    assert links(searched, r"/record\?") == found[120:]


async def test_an_open_list_slows_down_when_its_values_become_large(
    web: httpx.AsyncClient, memory: KV
) -> None:
    await memory.put("a", "x")
    assert 'data-interval="0"' in (await web.get("/keys")).text
    await memory.put("a", "x" * limits.MIB)
    # A refresh replaces only the contents of the live part, and not its attributes.
    assert 'data-interval="300"' in (await web.get("/keys")).text.partition("data-live>")[2]


async def test_an_export_can_be_imported(site: httpx.AsyncClient, kv: KV) -> None:
    await kv.put(b"a:\xff", b"\0", type="bytes", ttl=60, metadata=b"m", index_entries=[MAIL])
    await kv.put("b", 1)
    answer = await site.get("/keys/export?prefix=a:")
    assert answer.headers["content-disposition"] == 'attachment; filename="a.jsonl"'
    record = records.parse_record(json_text.loads(answer.text))
    ttl, expiry = pytest.approx(60, abs=30), pytest.approx(time.time() + 60, abs=30)
    assert record == records.Record("a:\udcff", b"\0", ttl, b"m", (MAIL,), expires_at=expiry)


async def test_an_export_does_not_parse_large_json(web: httpx.AsyncClient, memory: KV) -> None:
    await memory.put("a", ["x" * limits.MIB])
    line = (await web.get("/keys/export")).json()
    assert line.keys() == {"key", "text"}
    assert records.parse_record(line).value == (await memory.get("a", type="bytes")).value


async def test_a_new_key_does_not_replace_a_record(site: httpx.AsyncClient, kv: KV) -> None:
    fields = {"key": r"a\xff", "value": '{"n": 1.10}', "format": "JSON", "ttl": "5m"}
    for wrong in ({"ttl": "soon"}, {"key": ""}, {"key": "a\\"}):
        refused = await site.post("/record/new", data=fields | wrong)
        assert (refused.status_code, "1.10" in refused.text) == (400, True)
    await site.post("/record/new", data=fields)
    refused = await site.post("/record/new", data=fields | {"value": "777"})
    assert (refused.status_code, "777</textarea>" in refused.text) == (409, True)
    assert (await kv.get(b"a\xff", type="bytes")).value == b'{"n":1.10}'
    assert 200 < await kv.ttl(b"a\xff") <= 300


async def test_an_edit_shows_a_concurrent_change_and_keeps_the_rest_of_the_record(
    site: httpx.AsyncClient, kv: KV
) -> None:
    seen = await kv.put("a", 1)
    await kv.put("a", 222, ttl=60, metadata=b"m", index_entries=[MAIL])
    theirs = await kv.get("a")
    conflict = await save(site, seen, "333")
    assert conflict.status_code == 409
    assert all(part in conflict.text for part in ("<del>222</del>", "333</textarea>"))
    assert await kv.get("a") == theirs

    await save(site, hidden_fields(conflict, "/record/edit")[0]["revision"], "333")
    ours = await kv.get("a")
    assert (ours.value, ours.metadata, ours.index_entries) == (333, b"m", (MAIL,))
    assert ours.expires_at == theirs.expires_at

    await kv.delete("a")
    assert "deleted or has expired" in (await save(site, ours.revision, "444")).text
    await save(site, 0, "444")
    assert (await kv.get("a")).index_entries == (MAIL,)
    assert await kv.ttl("a")


async def test_a_change_just_before_the_write_or_an_outage_loses_no_text(
    web: httpx.AsyncClient, memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, put = await memory.put("a", 1), memory.put

    async def overtaken(*arguments: Any, **options: Any) -> int:
        await put("a", 222)
        return await put(*arguments, **options)

    async def failing(*arguments: Any, **options: Any) -> int:
        raise DeadlineExceeded("no answer", maybe_applied=True)

    monkeypatch.setattr(memory, "put", overtaken)
    assert "<del>222</del>" in (await save(web, seen, "333")).text
    monkeypatch.setattr(memory, "put", failing)
    page = await save(web, seen + 1, "333")
    assert all(part in page.text for part in ("may have been saved", "333</textarea>"))


async def test_delete_and_restore_check_the_revision(site: httpx.AsyncClient, kv: KV) -> None:
    await kv.put("d", 1, metadata=b"m", index_entries=[MAIL])
    await kv.put("d", 2)
    (delete,) = hidden_fields(await site.get("/record?key=d"), "/record/delete")
    (restore,) = hidden_fields(await site.get("/record/history?key=d"), "/record/restore")
    newest = await kv.put("d", 3)
    assert "was not deleted" in (await site.post("/record/delete", data=delete)).text
    assert "Nothing was restored" in (await site.post("/record/restore", data=restore)).text
    assert (await kv.get("d")).value == 3

    await site.post("/record/delete", data=delete | {"revision": newest})
    assert (await site.get("/record?key=d")).status_code == 404
    forms = hidden_fields(await site.get("/record/history?key=d"), "/record/restore")
    await site.post("/record/restore", data=forms[-1])
    entry = await kv.get("d")
    assert (entry.value, entry.metadata, entry.index_entries) == (1, b"m", (MAIL,))


async def test_the_indexes_of_a_collection_follow_each_write(
    site: httpx.AsyncClient, kv: KV
) -> None:
    users = Collection(kv, "{user}", indexes={"mail": Unique("mail")})
    first, key = await users.create("1", {"mail": "a"}), {"key": "{user}:1", "format": "JSON"}

    async def mails() -> list[str | None]:
        return [entry.index_value for entry in await users.find("mail")]

    await site.post("/record/edit", data=key | {"revision": first, "value": '{"mail": "b"}'})
    new = key | {"key": "{user}:2", "ttl": ""}
    page = await site.post("/record/new", data=new | {"value": '{"mail": "b"}'})
    assert "Nothing was saved" in page.text
    await site.post("/record/new", data=new | {"value": '{"mail": "c"}'})
    assert await mails() == ["b", "c"]
    history = "/record/history?key={user}:1"
    await site.post(
        "/record/restore", data=hidden_fields(await site.get(history), "/record/restore")[-1]
    )
    assert await mails() == ["a", "c"]

    await Collection(kv, "{user}", indexes={"size": Index(len)}).reindex()
    revision = (await kv.get(key["key"])).revision
    page = await site.post("/record/edit", data=key | {"revision": revision, "value": "{}"})
    assert "drop_index" in page.text
    oldest = hidden_fields(await site.get(history), "/record/restore")[-1]
    assert "drop_index" in (await site.post("/record/restore", data=oldest)).text
    await users.delete("1")  # The last version has the entries that only a program can compute.
    newest = hidden_fields(await site.get(history), "/record/restore")[0]
    assert "Restored" in (await site.post("/record/restore", data=newest)).text
    assert len(await kv.list(index="{user}:size")) == 2


async def test_none_is_a_ttl(web: httpx.AsyncClient, memory: KV) -> None:
    await web.post("/record/new", data={"key": "a", "value": "1", "format": "JSON", "ttl": "none"})
    assert (await memory.get("a")).expires_at is None


async def test_a_deleted_key_leads_to_its_history(web: httpx.AsyncClient, memory: KV) -> None:
    await memory.put("a:10", 1)
    revision = await memory.put("a:1", 1)
    for page in (
        await web.post("/record/delete", data={"key": "a:1", "revision": revision}),
        await web.get("/keys?prefix=a:1"),
        await web.get("/changes/following", params={"since": revision}),
    ):
        assert links(page, "/record/history") == ["/record/history?key=a:1"]


async def test_an_expired_record_needs_a_new_ttl(site: httpx.AsyncClient, kv: KV) -> None:
    await kv.put("a", 1, ttl=0.001)
    while await kv.exists("a"):
        await kv.put("b", 1)
    history = await site.get("/record/history?key=a")
    assert 'name="ttl"' in history.text
    form = hidden_fields(history, "/record/restore")[0]
    for refused in (await site.post("/record/restore", data=form), await save(site, 0, "2")):
        assert (refused.status_code, "needs a new TTL" in refused.text) == (400, True)
    await site.post("/record/restore", data=form | {"ttl": "1h"})
    assert 3000 < await kv.ttl("a") <= 3600


async def test_a_lease_that_is_not_restored_is_named(site: httpx.AsyncClient, kv: KV) -> None:
    async with kv.partition("a").lease(ttl=600) as lease:
        for key in ("a", "a", "{a}b"):
            await kv.put(key, 1, lease=lease)
        kept = await site.get("/record/history?key=a")
        done = await site.post("/record/restore", data=hidden_fields(kept, "/record/restore")[0])
        assert "lease is not restored" not in kept.text
        assert ("Restored" in done.text, "no longer has a lease" in done.text) == (True, False)
    page = await site.get("/record/history?key=a")
    assert "Its lease is not restored" in page.text
    restored = await site.post("/record/restore", data=hidden_fields(page, "/record/restore")[0])
    edit = {"key": "{a}b", "value": "2", "format": "JSON", "revision": 0}
    for answer in (restored, await site.post("/record/edit", data=edit)):
        assert "no longer has a lease, so it does not expire" in answer.text


async def test_the_history_has_pages(site: httpx.AsyncClient, kv: KV) -> None:
    for number in range(1, 14):
        await kv.put("h", number)
    first = await site.get("/record/history?key=h")
    second = await site.get(links(first, r"/record/history\?key=h&amp;at")[0])
    assert re.findall(r"<ins>(\d+)", first.text + second.text) == [*map(str, range(13, 0, -1))]
    assert re.findall(r"<del>(\d+)", first.text + second.text) == [*map(str, range(12, 0, -1))]
    await site.post("/record/restore", data=hidden_fields(second, "/record/restore")[0])
    assert (await kv.get("h")).value == 3


async def test_a_session_is_shown_only_on_request(site: httpx.AsyncClient, kv: KV) -> None:
    cookie = "k3v9x0q7m2n8b5c1z4l6j0h9g8f7d6s5"
    folder = "django::1:"
    await kv.put(f"{folder}django.contrib.sessions.cache{cookie}", "ann-the-user")
    listed = await site.get("/keys", params={"prefix": folder})
    (link,) = links(listed, r"/record\?")
    others = (link, link.replace("/record", "/record/history"), f"/keys/delete?prefix={folder}")
    for page in (listed, *[await site.get(address) for address in others]):
        assert page.status_code == 200
        assert cookie[4:] not in page.text
        assert "ann-the-user" not in page.text
    revealed = await site.get(f"{link}&reveal=1")
    assert all(part in revealed.text for part in (cookie, "ann-the-user"))


async def test_a_pickle_is_not_loaded(site: httpx.AsyncClient, kv: KV, tmp_path: Path) -> None:
    class Touching:
        def __reduce__(self) -> Any:
            return Path.touch, (tmp_path / "loaded",)

    value = pickle.dumps(Touching())
    await kv.put("a", value, type="bytes", metadata=value)
    for path in ("/keys", "/record", "/record/history", "/record/edit"):
        assert (await site.get(path, params={"key": "a"})).status_code == 200
    download = await site.get("/record/download?key=a")
    assert download.content == value
    assert download.headers["content-type"] == "application/octet-stream"
    assert download.headers["content-disposition"].startswith("attachment")
    assert not (tmp_path / "loaded").exists()


async def test_a_read_only_console_offers_no_changes(memory: KV) -> None:
    await memory.put("a:1", 1)
    await memory.put("a:1", 2)
    async with web_client(memory, read_only=True) as web:
        for address in ("/keys?prefix=a:", "/record?key=a:1", "/record/history?key=a:1"):
            page = await web.get(address)
            assert not re.search('method="post"|/edit|/new|/delete', page.text)
        for address in ("/keys/delete?prefix=a:", "/record/edit?key=a:1", "/record/new"):
            assert (await web.get(address)).status_code == 403


@pytest.mark.parametrize(
    "address",
    ["/record", "/record?key=a&offset=-1", "/record/history?key=a&at=999999", "/keys?prefix=%5C"],
)
async def test_a_wrong_address_is_refused(site: httpx.AsyncClient, kv: KV, address: str) -> None:
    await kv.put("a", 1)
    assert (await site.get(address)).status_code == 400


@pytest.mark.slow
async def test_the_pages_of_the_largest_values_are_small(
    web: httpx.AsyncClient, memory: KV
) -> None:
    for key, byte in (("a", b"<"), ("a", b"&"), ("b", b"\xff")):
        await memory.put(key, byte * limits.MAX_VALUE_BYTES, type="bytes")
    for path in ("/keys?", "/record?key=a", "/record?key=b&view=text", "/record/history?key=a"):
        page = await web.get(path)
        assert page.status_code == 200
        assert len(page.content) < limits.MIB // 2
    assert (await web.get("/record/edit?key=a")).status_code == 400
