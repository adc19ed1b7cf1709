"""The groups of a queue in a browser: finding, opening and pausing one that floods the queue."""

import re
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import expect

import kvorum
from kvorum import KV
from kvorum.patterns import Queue
from kvorum.testing import advance
from tests.support.web.browser import DESKTOP, PHONE, Visit
from tests.support.web.consoles import HTML

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(loop_scope="module", autouse=True)
async def local() -> AsyncIterator[KV]:
    """A store in memory. With `autouse`, it is closed only after the pages of `visit`."""
    async with kvorum.open("memory:") as kv:
        yield kv


async def test_a_flooding_group_is_found_and_paused(visit: Visit, local: KV) -> None:
    queue, flood = Queue(local, "mails"), "tenant:9"
    for _ in range(6):
        adding = local.atomic()
        for number in range(100):
            queue.put_to(adding, number, group=flood)
        await adding.commit()
    for number in range(42):
        await queue.put("small", group=f"shop:{number % 14}")
    for group in ("shop:7", "shop:8", HTML):
        await queue.pause(group)
    tab = await visit("/queues/jobs?name=mails", kv=local)
    page, groups = tab.page, tab.page.get_by_role("region", name="The largest and the paused")
    for size in (PHONE, DESKTOP):
        await page.set_viewport_size(size)
        await expect(groups).to_be_in_viewport(ratio=0.99)
    await expect(groups.get_by_role("row").nth(1)).to_contain_text(f"{flood} 600")
    await expect(groups.get_by_text("paused", exact=True)).to_have_count(3)
    await tab.check("queue-groups")

    await groups.get_by_role("link", name=flood).click()
    await expect(page.get_by_text("600 jobs wait for their turn")).to_be_visible()
    await page.get_by_role("link", name="Next page").click()
    await expect(page.locator("td.job .muted")).to_have_text([*map(str, range(25, 50))])
    await page.get_by_role("button", name="Pause").click()
    await expect(page.get_by_text("Workers take no job of this group")).to_be_visible()
    assert (await queue.statistics()).largest_groups[0].is_paused
    await tab.check("queue-group")
    await page.get_by_role("link", name="mails").click()
    await page.get_by_role("button", name=f"Resume the group {flood}").click()
    await expect(page.get_by_role("status")).to_contain_text("is resumed")
    assert not (await queue.statistics()).largest_groups[0].is_paused


async def test_each_page_says_that_waiting_jobs_are_paused(visit: Visit, local: KV) -> None:
    queue = Queue(local, "mails")
    await queue.pause("a")
    job = await queue.put(1, group="a")
    await advance(local, 23 * 60)
    page = (await visit("/queues", kv=local, read_only=True)).page
    await expect(page.locator("tbody tr")).to_contain_text("1 paused group")
    await expect(page.locator("tbody td").last).to_have_text(re.compile(r"2\dm.*\s+\(paused\)"))
    await page.get_by_role("link", name="mails", exact=True).click()
    await expect(page.get_by_text("Its group is paused")).to_contain_text(re.compile(r"for 2\dm"))
    await expect(page.get_by_role("button")).to_have_count(0)
    await page.get_by_role("link", name=job).click()
    await expect(page.locator(".facts")).to_contain_text("a paused")
    await page.get_by_role("link", name="a", exact=True).click()
    await expect(page.get_by_text("1 job waits for its turn")).to_be_visible()
    await expect(page.get_by_role("button")).to_have_count(0)


async def test_the_names_of_groups_can_be_shown(visit: Visit, local: KV) -> None:
    names = [f"session:3f2a{digit}b9e-7a44-4c0e-9d53-0a1b2c3d4e5f" for digit in "12"]
    family = "\N{HEAVY BLACK HEART}\ufe0f\N{MAN}\u200d\N{WOMAN}"
    for name in (*names, family):
        await Queue(local, "chats").put(1, group=name)
    page = (await visit("/queues/jobs?name=chats", kv=local)).page
    assert "7a44" not in await page.content()
    await page.get_by_role("link", name="Show the names").click()
    await page.get_by_role("button", name=f"Pause the group {names[1]}").click()
    await expect(page.locator("th.group")).to_have_text([names[0], f"{names[1]} paused", family])
