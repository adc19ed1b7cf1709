"""No list that refreshes itself moves the row that has the pointer or the keyboard's focus."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import expect

import kvorum
from kvorum import KV
from kvorum.patterns import FeatureFlags, Queue
from tests.support.client.jobs import fail
from tests.support.web.browser import Visit

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(loop_scope="module", autouse=True)
async def local() -> AsyncIterator[KV]:
    """A store in memory. With `autouse`, it is closed only after the pages of `visit`."""
    async with kvorum.open("memory:") as kv:
        yield kv


async def test_the_job_under_the_pointer_is_retried(visit: Visit, local: KV) -> None:
    queue = Queue(local, "mails")
    first, second = [await queue.put(number) for number in range(2)]
    await fail(queue, 1)
    page = (await visit("/queues/jobs?name=mails&state=dead", kv=local)).page
    await page.get_by_role("button", name=f"Retry the job {first}").hover()
    await fail(queue, 1)
    await expect(page.get_by_text("Updates wait")).to_be_visible()
    await page.mouse.down()
    await page.mouse.up()
    await expect(page.get_by_role("status")).to_contain_text(first)
    assert [(await queue.get(job)).state for job in (first, second)] == ["waiting", "dead"]


async def test_a_row_with_the_focus_stays_while_others_change(visit: Visit, local: KV) -> None:
    flags = FeatureFlags(local)
    await flags.set("m")
    page = (await visit("/flags", kv=local)).page
    names, switch = page.locator("tbody a"), page.get_by_role("switch", name="m")
    await switch.press("Shift")
    await flags.set("z")
    await expect(names).to_have_text(["m", "z"])
    place = await switch.bounding_box()
    await flags.set("a")
    await expect(page.get_by_text("Updates wait")).to_be_visible()
    assert await switch.bounding_box() == place
    await switch.blur()
    await expect(names).to_have_text(["a", "m", "z"])
    await expect(page.get_by_text("Updates wait")).to_be_hidden()


async def test_a_tap_stops_no_updates(visit: Visit, local: KV) -> None:
    await Queue(local, "m").put(1)
    page = (await visit("/queues", kv=local, has_touch=True)).page
    await page.locator("tbody td").last.tap()
    await Queue(local, "a").put(1)
    await expect(page.locator("tbody th")).to_have_text(["a", "m"])


async def test_changes_wait_while_the_pointer_is_on_one(visit: Visit, local: KV) -> None:
    page = (await visit("/changes", kv=local)).page
    keys = page.locator("#list tbody a")
    await local.put("first", 1)
    await keys.hover()
    await local.put("second", 1)
    await expect(page.get_by_text("until you leave the row", exact=True)).to_be_visible()
    await expect(keys).to_have_text(["first"])
    await page.mouse.move(0, 0)
    await expect(keys).to_have_text(["second", "first"])
