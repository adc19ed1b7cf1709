"""The page "Changes" in a browser, on a cluster with access control."""

import pytest
from playwright.async_api import expect

from kvorum import KV
from tests.support.web.browser import Visit
from tests.support.web.consoles import HTML, READABLE, GuardedCluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

KEYS = "#list tbody a"


async def test_a_reader_follows_its_prefix(visit: Visit, store: KV) -> None:
    tab = await visit("/changes", user="reader", read_only=True)
    page = tab.page
    await expect(page.get_by_role("heading", name="No permission")).to_be_visible()
    await page.get_by_label("Prefix").fill(READABLE)
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", name="No changes yet")).to_be_visible()
    await tab.check("changes-empty")
    await store.put("private", 1)
    await store.put(READABLE + HTML, HTML, type="text")
    await store.put(READABLE.encode() + b"\xff\0", b"\xff", type="bytes")
    await store.put(f"{READABLE}cart", {"items": [1, 2]})
    await store.delete(f"{READABLE}cart")
    names = ("cart", "cart", r"\xff\x00", HTML)
    await expect(page.locator(KEYS)).to_have_text([READABLE + name for name in names])
    await tab.check("changes")


async def test_a_pause_and_a_failover_leave_no_gap(
    visit: Visit, store: KV, guarded: GuardedCluster
) -> None:
    page = (await visit("/changes?prefix=k")).page
    written: list[str] = []

    async def write() -> None:
        for _ in range(5):
            written.insert(0, f"k{len(written)}")
            await store.put(written[0], 1)

    await write()
    await expect(page.locator(KEYS)).to_have_text(written)
    await page.get_by_role("button", name="Pause").click()
    await write()
    async with page.expect_response("**/health"):  # takes longer than a poll
        pass
    await expect(page.locator(KEYS)).to_have_count(5)
    await page.route("**/following?*", lambda route: route.abort())
    await page.get_by_role("button", name="Resume").click()
    await expect(page.locator("#state")).to_have_text("Interrupted")
    await page.unroute("**/following?*")
    leader = await guarded.local.leader()
    guarded.local.kill(leader)
    try:
        await write()
        await expect(page.locator(KEYS)).to_have_text(written, timeout=60_000)
    finally:
        await guarded.local.restart(leader)


async def test_a_pause_loses_no_change_that_the_page_can_keep(visit: Visit, store: KV) -> None:
    page = (await visit("/changes?prefix=k")).page
    await page.get_by_role("button", name="Pause").click()
    for numbers in (range(512), range(512, 600)):
        flood = store.atomic()
        for number in numbers:
            flood.put(f"k{number}", number)
        await flood.commit()
    for number in range(80):
        await store.put("other", number)
    await page.get_by_role("button", name="Resume").click()
    await expect(page.locator(KEYS)).to_have_count(600)
    await expect(page.get_by_text("too many")).to_have_count(0)


async def test_eight_tabs_keep_working_and_keep_a_limited_number_of_rows(
    visit: Visit, store: KV
) -> None:
    """A browser opens at most six connections to a host."""
    pages = [(await visit("/changes")).page]
    for _ in range(7):
        pages.append(await pages[0].context.new_page())
        await pages[-1].goto("/changes?prefix=last")
    for batch in range(3):
        flood = store.atomic()
        for number in range(400):
            flood.put(f"k{batch}:{number}", number)
        await flood.commit()
        await expect(pages[0].locator("#detail")).to_contain_text(f"{400 * (batch + 1):,} changes")
    await store.put("last", 1)
    for page in pages:
        await expect(page.locator(KEYS).first).to_have_text("last")
    await expect(pages[0].locator("#list tbody tr")).to_have_count(1000)
