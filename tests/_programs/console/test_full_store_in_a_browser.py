"""The console in a browser, while real nodes exceed their quota."""

import os
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from playwright.async_api import expect

from kvorum.limits import MIB
from tests.support.web.browser import Visit
from tests.support.web.consoles import GuardedCluster, guarded_cluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

QUOTA = 4 * MIB


@pytest.fixture(scope="module")
def guarded() -> Iterator[GuardedCluster]:
    with ExitStack() as resources:
        yield guarded_cluster(resources, f"--log-max-bytes={MIB}", f"--quota-bytes={QUOTA}")


async def test_a_full_store(visit: Visit, guarded: GuardedCluster) -> None:
    tab = await visit("/")
    page = tab.page
    state = page.locator(".stats dd").first
    await expect(state).to_have_text("Healthy")
    async with guarded.open() as kv:
        # This record alone fills the store, so the alarm cannot end when the log is deleted.
        await kv.put("large", os.urandom(QUOTA), type="bytes")
    await expect(state).to_have_text("Full")
    await expect(page.get_by_text("Writes are refused").first).to_be_visible()
    await tab.check("cluster-full")
    await page.goto("/record/new?key=a")
    await page.get_by_label("Value").fill("222")
    await page.get_by_role("button", name="Create").click()
    await expect(page.get_by_text("Nothing was saved")).to_be_visible()
    await expect(page.get_by_label("Value")).to_have_value("222")
