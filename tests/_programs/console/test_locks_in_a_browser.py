"""The page "Locks" in a browser."""

import asyncio

import pytest
from playwright.async_api import expect

from kvorum import KV
from kvorum.patterns import Election, Lock, Semaphore
from tests.support.web.browser import Visit
from tests.support.web.consoles import HTML, GuardedCluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


async def test_the_pages_follow_the_callers(visit: Visit, store: KV) -> None:
    tab = await visit("/locks", read_only=True)
    page = tab.page
    await expect(page.get_by_role("heading", name="No lock is held")).to_be_visible()
    await tab.check("locks-empty")
    await store.put(b"lock:\xff\xfe:1", {"owner": "binary", "token": ""})
    await store.put(b"lock:of the program", b"\x80", type="bytes")
    lock, next_one = Lock(store, HTML, owner=HTML), Lock(store, HTML, owner="web-2:4711")
    held = await lock.acquire()
    waiting = asyncio.create_task(next_one.acquire())
    async for term in Election(store, "scheduler", candidate="web-1"):
        async with (
            term,
            Lock(store, "invoice:7", owner="web-1:815"),
            Semaphore(store, "payment-api", permits=5, owner="web-3:42"),
        ):
            for row in (r"\xff\xfe binary", "payment-api web-3:42 1 of 5", "scheduler web-1"):
                await expect(page.get_by_role("row", name=row)).to_be_visible()
            await expect(page.get_by_role("row", name="web-2:4711")).to_contain_text(HTML)
            await tab.check("locks")
        break
    await page.get_by_role("link", name=HTML).click()
    await expect(page.get_by_role("row", name="web-2:4711 waits")).to_be_visible()
    await tab.check("locks-callers")
    await lock.release(held)
    await expect(page.get_by_role("row", name="web-2:4711 holds")).to_be_visible()
    await next_one.release(await waiting)
    await expect(page.get_by_role("heading", name="This lock is free")).to_be_visible()


async def test_a_user_with_one_prefix_finds_its_locks(
    visit: Visit, store: KV, guarded: GuardedCluster
) -> None:
    await guarded.add_user("accountant", read=["lock:invoice%3A"])
    async with Lock(store, "invoice:7"), Lock(store, "other"):
        tab = await visit("/locks", user="accountant")
        page = tab.page
        await expect(page.get_by_role("heading", name="You may not read")).to_be_visible()
        await page.get_by_label("Name begins with").fill("invoice:")
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("link", name="invoice:7")).to_be_visible()
        await expect(page.get_by_text("You may not read these elections")).to_be_visible()
        await tab.check("locks-one-prefix")
