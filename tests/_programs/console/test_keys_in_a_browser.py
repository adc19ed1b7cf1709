"""The pages "Keys" and "Record" in Chromium, on a cluster with access control."""

from pathlib import Path

import pytest
from playwright.async_api import expect

from kvorum import KV, IndexEntry, limits
from kvorum.patterns import Queue, SessionStore
from tests.support.web.browser import Visit
from tests.support.web.consoles import HTML, READABLE, GuardedCluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

BOOK = {"title": "Momo", "price": 12.5, "tags": ["novel", HTML], "in_stock": True}


async def test_an_administrator_creates_browses_exports_and_deletes(
    visit: Visit, store: KV
) -> None:
    tab = await visit("/keys")
    page = tab.page
    await expect(page.get_by_text("The store is empty")).to_be_visible()
    await page.get_by_role("link", name="New key").click()
    await page.get_by_label("Key", exact=True).fill("shop:\\xff\\u202e")
    await page.get_by_label("Value").fill("not JSON")
    await page.get_by_role("button", name="Create").click()
    await expect(page.locator(".notice.bad")).to_contain_text("line 1, column 1")
    await tab.check("keys-new")
    await page.get_by_label("Format").select_option("Text")
    await page.get_by_role("button", name="Create").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("shop:\\xff\\u202e")
    assert (await store.get(b"shop:\xff\xe2\x80\xae", type="text")).value == "not JSON"

    await page.get_by_role("link", name="shop:").click()
    await store.put("shop:book:1", BOOK)
    await store.put("shop:images/logo.png", b"\x89PNG\0", type="bytes")
    await store.put(f"shop:{HTML}".replace("/", ""), HTML, type="text", ttl=3600)
    await store.put("shop:motd", BOOK)
    await store.put("shop:reset_token:1", "open sesame")
    await expect(page.get_by_role("row")).to_have_count(7)  # without a reload
    await expect(page.get_by_role("cell", name=HTML, exact=True)).to_be_visible()
    await tab.check("keys")

    async with page.expect_download() as download:
        await page.get_by_role("link", name="Export").click()
    assert Path(await (await download.value).path()).read_bytes().count(b"\n") == 6  # noqa: ASYNC240 - a small file
    await page.get_by_role("link", name="Delete").click()
    await tab.check("keys-delete")
    await page.get_by_role("button", name="Delete 6 keys").click()
    await expect(page.get_by_text("No key has this prefix")).to_be_visible()


async def test_an_edit_meets_a_concurrent_change_and_is_reverted(visit: Visit, store: KV) -> None:
    entries = [IndexEntry("book:title", HTML, unique=True)]
    first = await store.put("book:1", BOOK, ttl=7200, metadata=HTML.encode(), index_entries=entries)
    tab = await visit("/record?key=book:1")
    page = tab.page
    await expect(page.get_by_role("region", name="Value")).to_contain_text('"price": 12.5')
    await expect(page.get_by_text(HTML, exact=True)).to_have_count(2)
    await tab.check("record")

    await page.get_by_role("link", name="Edit").click()
    typed = (await page.get_by_label("Value").input_value()).replace("Momo", "Krabat")
    await page.get_by_label("Value").fill(typed)
    await store.put("book:1", BOOK | {"price": 14})
    await page.get_by_role("button", name="Save").click()
    await expect(page.locator(".differences del").last).to_contain_text('"price": 14')
    await expect(page.get_by_label("Value")).to_have_value(typed)
    await tab.check("record-conflict")
    await page.get_by_role("button", name="Overwrite").click()
    await expect(page.get_by_text("The value was saved")).to_be_visible()
    assert (await store.get("book:1")).value["title"] == "Krabat"

    await page.get_by_role("link", name="History").click()
    await tab.check("record-history")
    await tab.confirm(f"Restore revision {first}", "Restore")
    await expect(page.get_by_text(f"Restored revision {first}")).to_be_visible()
    assert (await store.get("book:1")).value == BOOK


async def test_the_browser_changes_no_line_ending(visit: Visit, store: KV) -> None:
    page = (await visit("/keys")).page
    for value in (b"\n\ta\n", b"\r\na\r\n", b"\xef\xbb\xbf\ra\r\n\\n\n", b"</textarea>&amp;"):
        await store.put("note", value, type="bytes")
        await page.goto("/record/edit?key=note")
        await page.get_by_label("Value").press("Control+End")
        await page.keyboard.type("!")
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_text("The value was saved")).to_be_visible()
        assert (await store.get("note", type="bytes")).value == value + b"!"


async def test_the_longest_binary_key_with_the_largest_value(visit: Visit, store: KV) -> None:
    key = b"\xff" * limits.MAX_KEY_BYTES
    await store.put(key, bytes(range(256)) * (limits.MAX_VALUE_BYTES // 256), type="bytes")
    tab = await visit("/keys")
    await tab.page.get_by_role("link", name="\\xff").click()
    await tab.page.get_by_role("link", name="Last").click()
    await expect(tab.page.get_by_role("region", name="Value")).to_contain_text("018ffff0  f0 f1")
    await tab.check("record-large")
    await tab.confirm("Delete", "Delete")
    await expect(tab.page.get_by_text("The store is empty")).to_be_visible()


async def test_a_user_with_one_readable_prefix(
    visit: Visit, store: KV, guarded: GuardedCluster
) -> None:
    await guarded.add_user("public-reader", read=[READABLE])
    await store.put(f"{READABLE}motd", "hello")
    await SessionStore(store, ttl=60).create("ann")
    tab = await visit("/keys", user="public-reader")
    page = tab.page
    await tab.check("keys-reader")
    await page.get_by_role("link", name=f"Open {READABLE}").click()
    await page.get_by_role("link", name="motd").click()
    await page.get_by_role("link", name="Edit").click()
    await page.get_by_label("Value").fill('"my text"')
    await page.get_by_role("button", name="Save").click()
    await expect(page.locator(".notice.bad")).to_contain_text("no role of the user allows")
    await expect(page.get_by_label("Value")).to_have_value('"my text"')
    await page.goto(f"/record/history?key={READABLE}motd")
    await expect(page.get_by_text("hello")).to_be_visible()
    await page.goto("/keys")
    await page.get_by_label("Prefix").fill("session:")
    await page.keyboard.press("Enter")
    await expect(page.get_by_text("You may not list this prefix")).to_be_visible()


async def test_a_draft_keeps_its_revision_after_back_while_another_tab_saves(
    visit: Visit, store: KV
) -> None:
    await store.put("config", 1)
    page = (await visit("/record/edit?key=config")).page
    await page.get_by_label("Value").fill("222")
    await page.get_by_role("link", name="Queues").click()
    other = await page.context.new_page()
    await other.goto("/record/edit?key=config")
    await other.get_by_label("Value").fill("99")
    await other.get_by_role("button", name="Save").click()
    await expect(other.get_by_text("The value was saved")).to_be_visible()
    await page.go_back()
    await expect(page.get_by_label("Value")).to_have_value("222")
    await page.get_by_role("button", name="Save").click()
    await expect(page.locator(".differences del")).to_have_text("99")
    assert (await store.get("config")).value == 99


async def test_a_search_and_the_keys_of_a_queue(visit: Visit, store: KV) -> None:
    await Queue(store, "mails").put("welcome")
    await store.put("queue:notes", 1)
    tab = await visit("/keys/delete?prefix=queue:")
    page = tab.page
    await tab.check("keys-delete-pattern")
    await page.get_by_role("link", name="Cancel").click()
    await page.get_by_label("Key contains").fill("JOB")
    await page.keyboard.press("Enter")
    await expect(page.get_by_text("1 match.")).to_be_visible()
    await tab.check("keys-search")
    await page.get_by_role("link", name="mails:job:").click()
    await tab.check("record-pattern")
    await page.get_by_role("link", name="Open the job").click()
    await expect(page.get_by_text("welcome")).to_be_visible()
