"""Counts, searches and changes of keys: no form changes more than its page has shown."""

import asyncio
import html
import re
from itertools import product
from pathlib import Path

import httpx
import pytest

import kvorum._programs.console
from kvorum import KV
from kvorum._programs.console.records import deletion, listing
from kvorum.patterns import Lock, Queue, SessionStore
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.web.consoles import hidden_fields, links

NEW = {"value": "1", "format": "JSON", "ttl": ""}


async def put_all(kv: KV, keys: list[str]) -> None:
    await asyncio.gather(*(kv.put(key, 1) for key in keys))


async def test_folders_are_counted_up_to_a_limit_or_on_request(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "COUNTED_KEYS", 10)
    await put_all(kv, ["top", "few:1", *(f"many:{number}" for number in range(30))])
    page = await site.get("/keys")
    assert all(part in page.text for part in (">1 key<", "+ keys<", "At least"))
    counted = await site.get(links(page, r"/keys\?count")[0])
    assert all(part in counted.text for part in (">1 key<", ">30 keys<", "32 keys"))


async def test_a_search_is_bounded_and_continues(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "SEARCHED_KEYS", 12)
    names = [f"a:{number:02}:{'Bob' if number % 3 else 'Ann'}" for number in range(40)]
    await put_all(kv, [*names, "b:Ann"])
    following, found, pages = ["/keys?prefix=a:&part=aNN"], [], 0
    while following:
        page = await site.get(following[0])
        found, pages = found + links(page, r"/record\?"), pages + 1
        following = [
            html.unescape(one) for one in re.findall('rel="next" href="([^"]+)', page.text)
        ]
        assert not links(page, "/keys/delete")
    assert found == [f"/record?key={name}" for name in names[::3]]
    assert pages > 1


async def test_a_prefix_keeps_the_keys_that_were_written_after_the_confirmation(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletion, "BATCH_RECORDS", 2)
    await put_all(kv, ["b", *(f"a:{number}" for number in range(20))])
    asked = await site.get("/keys/delete?prefix=a:")
    assert "Delete 20 keys" in asked.text
    await put_all(kv, ["a:1", "a:new"])
    (form,) = hidden_fields(asked, "/keys/delete")
    done = await site.post("/keys/delete", data=form)
    assert all(part in done.text for part in ("Deleted 19 keys. Kept 2 keys", "Delete 2 keys"))
    assert (await site.post("/keys/delete", data=form | {"prefix": ""})).status_code == 400
    assert [entry.key for entry in await kv.list()] == ["a:1", "a:new", "b"]


async def test_the_keys_of_patterns_are_not_changed(site: httpx.AsyncClient, kv: KV) -> None:
    job = await Queue(kv, "{pay}").put(5000)
    await put_all(kv, ["queue:{pay}:note", "lock:door:1"])
    async with Lock(kv, "report", ttl=600):
        for prefix, link in (("queue:", "/queues/jobs"), ("lock:", "/locks/line")):
            asked = await site.get("/keys/delete", params={"prefix": prefix})
            assert re.search(f'href="[^"]*{link}', asked.text)
            done = await site.post("/keys/delete", data=hidden_fields(asked, "/keys/delete")[0])
            assert "Deleted 1 key." in done.text
        before = (await kv.list(type="bytes")).entries
        assert len(before) == 3
        for entry in before:
            page = await site.get("/record", params={"key": entry.key})
            assert not re.search('method="post"|/record/edit', page.text)
            assert (f"id={job}" in page.text) == entry.key.startswith("queue:")
            form = NEW | {"key": entry.key, "revision": entry.revision, "restored": entry.revision}
            for action in ("edit", "delete", "restore", "ttl"):
                answer = await site.post(f"/record/{action}", data=form | {"ttl": "1s"})
                assert (answer.status_code, "would damage" in answer.text) == (400, True)
        assert (await kv.list(type="bytes")).entries == before


async def test_a_session_can_be_ended_but_not_written(web: httpx.AsyncClient, memory: KV) -> None:
    sessions = SessionStore(memory, name="login", ttl=600, lifetime=6000)
    token = await sessions.rotate((await sessions.create("ann", data={"a": 1}))[0])
    entries = await memory.list(type="bytes")
    await memory.put("login:0123456789abcdef:data", "similar, but without a TTL")
    assert "/record/edit" in (await web.get("/record?key=login:0123456789abcdef:data&reveal")).text
    asked = await web.get("/keys/delete?prefix=login:")
    await web.post("/keys/delete", data=hidden_fields(asked, "/keys/delete")[0])
    for entry in entries:
        form = NEW | {"key": entry.key, "revision": 0, "restored": entry.revision}
        for action, ttl in product(("new", "edit", "restore"), ("", "1h")):
            answer = await web.post(f"/record/{action}", data=form | {"ttl": ttl})
            assert "would damage" in answer.text
    assert (await sessions.get(token), len(await memory.list())) == (None, 0)


@pytest.mark.parametrize(
    ("key", "is_login"),
    [
        ("sessions::1:django.contrib.sessions.cachek3v9x0q7m2n8b5c1z4l6j0h9g8f7d6s5", True),
        ("sessions:session:Zq3-Xk9_Lm2Vb7Rt5Yw1Nc8Hd4Jf6Gs0PaUeIoTy-Kx", True),
        ("expiring:sessions:Zq3-Xk9_Lm2Vb7Rt5Yw1Nc8Hd4Jf6Gs0", True),
        ("sessions:shop:Zq3-Xk9_Lm2Vb7Rt5Yw1Nc8Hd4Jf6Gs0PaUeIoTy-Kx", True),
        ("expiring:admin-sessions:3f1c2b9e-7a44-4c0e-9d53-0a1b2c3d4e5f", True),
        ("logins:myapp:Zq3-Xk9_Lm2Vb7Rt5Yw1Nc8Hd4Jf6Gs0PaUeIoTy-Kx", True),
        ("logins:replaced:session_Zq3-Xk9_Lm2Vb7Rt5Yw1Nc8Hd4Jf6Gs0PaUeIoTy-Kx", True),
        ("expiring:logins:Zq3-Xk9_Lm2Vb7Rt5Yw1Nc8Hd4Jf6Gs0", True),
        (f"expiring:logins:replaced:{'0a' * 32}", True),
        ("login:Zq3-Xk9_Lm2Vb7Rt:tokens", True),
        ("chat:session:3f1c2b9e-7a44-4c0e-9d53-0a1b2c3d4e5f", False),
        ("article:how-to-build-a-replicated-key-value-store-1", False),
    ],
)
async def test_a_logout_of_django_flask_or_express_is_not_undone(
    web: httpx.AsyncClient, memory: KV, key: str, is_login: bool
) -> None:
    login = await memory.put(key, {"user": "ann"}, ttl=600)
    form = NEW | {"key": key, "restored": login, "at": login}
    emptied = await memory.put(key, {}, ttl=600)
    await web.post("/record/restore", data=form | {"revision": emptied})
    history = await web.get("/record/history", params={"key": key, "reveal": 1})
    assert ((await memory.get(key)).value == {}) == is_login
    assert ("/record/restore" not in history.text) == is_login
    await memory.delete(key)
    assert ("/record/new" not in (await web.get("/record", params={"key": key})).text) == is_login
    for action in ("edit", "new"):
        await web.post(f"/record/{action}", data=form | {"revision": 0})
        assert await memory.exists(key) != is_login


async def test_a_key_with_the_id_of_a_session_can_be_created_and_get_a_ttl(
    site: httpx.AsyncClient, kv: KV
) -> None:
    token = "Zq3-Xk9_Lm2Vb7Rt5Yw1Nc8Hd4Jf6Gs0PaUeIoTy-Kx"
    for key, ttl in ((f"reset:{token}", "1h"), (f"api_key:{token}", "")):
        await site.post("/record/new", data=NEW | {"key": key, "ttl": ttl})
        assert await kv.exists(key)
    (form,) = hidden_fields(await site.get("/record", params={"key": key}), "/record/ttl")
    await site.post("/record/ttl", data=form | {"ttl": "1h"})
    assert (await kv.get(key)).expires_at is not None


async def test_a_form_that_is_sent_again_does_not_undo_a_later_change(
    web: httpx.AsyncClient, memory: KV
) -> None:
    async def send_twice(page: str, action: str) -> None:
        form = hidden_fields(await web.get(page), action)[0]
        await web.post(action, data=form)
        revision = await memory.put("a", "later")
        await web.post(action, data=form)
        assert (await memory.get("a")).revision == revision

    await memory.put("a", 1)
    await send_twice("/record?key=a", "/record/delete")
    await send_twice("/record/history?key=a", "/record/restore")


async def test_a_ttl_is_changed_only_as_it_was_shown(site: httpx.AsyncClient, kv: KV) -> None:
    async def forms() -> list[dict[str, str]]:
        return hidden_fields(await site.get("/record?key=a"), "/record/ttl")

    await kv.put("a", 1)
    (outdated,) = await forms()
    await kv.put("a", 2)
    assert "not changed" in (await site.post("/record/ttl", data=outdated | {"ttl": "1h"})).text
    (form,) = await forms()
    assert (await site.post("/record/ttl", data=form | {"ttl": " "})).status_code == 400
    await site.post("/record/ttl", data=form | {"ttl": "1h"})
    assert "not changed" in (await site.post("/record/ttl", data=form | {"ttl": "1s"})).text
    assert 3000 < await kv.ttl("a") <= 3600
    await site.post("/record/ttl", data=(await forms())[1])
    assert (await kv.get("a")).expires_at is None


async def test_the_ttl_runs_down_in_a_store_without_writes(
    web: httpx.AsyncClient, memory: KV
) -> None:
    await memory.put("a", 1, ttl=3600)
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not re.search(r">5\dm[^<]*</span>", (await web.get("/record?key=a")).text):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.05)


async def test_the_changes_of_a_prefix_appear_once(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum._programs.console.pages.changes.READ_SECONDS", 60)
    monkeypatch.setattr("kvorum._programs.console.pages.changes.STORE_SECONDS", 60)
    page = await site.get("/changes?prefix=a:")
    for names in ([f"a:{number}" for number in range(8)], ["a:last"]):
        await put_all(kv, names)
        since = re.search('data-revision="([0-9,]+)"', page.text)[1]
        page = await site.get("/changes/following", params={"prefix": "a:", "since": since})
        assert sorted(links(page, "/record")) == [f"/record?key={name}" for name in names]


async def test_a_foreign_key_needs_the_option(web: httpx.AsyncClient, memory: KV) -> None:
    await memory.namespaces.create("cache", partitions=4)
    cache, form = memory.namespace("cache"), NEW | {"key": "user:1"}  # of the partition 3
    assert (await web.post("/ns/cache/0/record/new", data=form)).url.path == "/ns/cache/3/record"
    assert (await web.post("/ns/cache/0/record/edit", data=form)).status_code == 400
    assert [entry.key for entry in await cache.list()] == ["user:1"]
    await web.post("/ns/cache/0/record/new", data=form | {"foreign": "1"})
    page = await web.get("/ns/cache/keys?prefix=user:")
    for part in ("foreign key in cache/0", "/ns/cache/0/record?key=", "/ns/cache/record?key="):
        assert part in page.text


async def test_a_form_does_not_outlive_its_namespace(web: httpx.AsyncClient, memory: KV) -> None:
    await memory.namespaces.create("shop")
    await memory.namespace("shop").put("a", "old")
    pages = {"/record/edit": "/record/edit?key=a", "/record/delete": "/record?key=a"}
    forms = {to: hidden_fields(await web.get(f"/ns/shop{at}"), to)[0] for to, at in pages.items()}
    await memory.namespaces.drop("shop")
    await memory.namespaces.create("shop")
    await memory.namespace("shop").put("a", "new")
    for action, form in forms.items():
        answer = await web.post(f"/ns/shop{action}", data=form | NEW)
        assert (answer.status_code, "dropped and created again" in answer.text) == (409, True)
    assert (await memory.namespace("shop").get("a")).value == "new"


async def test_a_record_leads_back_only_to_a_list_of_the_console(
    web: httpx.AsyncClient, memory: KV
) -> None:
    await memory.put("a", 1)
    for back, is_list in (
        ("/ns/a/1/keys?part=a", True),
        ("//keys", False),
        ("/keys/export", False),
    ):
        page = await web.get("/record", params={"key": "a", "back": back})
        assert (f'href="{back}">Back to the list' in page.text) == is_list


def test_every_form_names_its_namespace() -> None:
    for path in Path(kvorum._programs.console.__file__).with_name("templates").iterdir():
        for form in re.findall('(?s)method="post".*?</form>', path.read_text()):
            assert '{% include "namespace_field.html" %}' in form, path.name
