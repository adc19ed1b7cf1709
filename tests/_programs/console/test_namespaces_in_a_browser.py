"""The page "Namespaces" and the switch, in a browser."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from playwright.async_api import expect

from kvorum import KV
from tests.support.web.browser import Visit
from tests.support.web.consoles import GuardedCluster, guarded_cluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest.fixture(scope="module")
def guarded() -> Iterator[GuardedCluster]:
    """Not the shared cluster: after the first namespace, users see less of the nodes."""
    with ExitStack() as resources:
        yield guarded_cluster(resources)


async def test_the_switch_offers_the_namespaces_of_the_user(
    visit: Visit, guarded: GuardedCluster, store: KV
) -> None:
    await store.namespaces.create("cache", partitions=2, quota=2 << 30)
    await store.namespaces.create("billing")
    await store.namespace("cache/1").put("inside", 1)
    tab = await visit("/namespaces")
    await expect(tab.page.get_by_role("cell", name="healthy")).to_have_count(3)
    await tab.check("namespaces")

    await guarded.add_user("tenant", namespace="cache", write=[""])
    tab = await visit("/", user="tenant")
    page = tab.page
    await expect(page.get_by_text("of cache/0")).to_be_visible()
    await expect(page.locator("#health")).to_be_empty()
    await page.get_by_role("link", name="Namespaces").click()
    await expect(page.get_by_role("rowheader")).to_have_text(["cache"])
    assert "billing" not in await page.content()
    await page.get_by_role("link", name="2 partitions").click()
    await expect(page.get_by_text("leads")).to_have_count(2)
    await tab.check("placement")
    await page.get_by_role("link", name="Keys").click()
    await expect(page.get_by_role("link", name="inside")).to_be_visible()
    await tab.check("keys-partitioned")
    await page.get_by_role("link", name="Watch").click()
    await expect(page.get_by_role("button", name="Pause")).to_be_visible()
    await store.namespace("cache/0").put("first", 1)
    await store.namespace("cache/1").put("second", 1)
    await expect(page.get_by_role("cell", name="put")).to_have_count(2)
    await tab.check("changes-partitioned")
    await page.get_by_role("link", name="Keys").click()
    await page.wait_for_url("**/keys")  # This also waits for the script, which sends the choice.
    await page.get_by_role("combobox", name="Namespace").select_option("cache/1")
    await page.wait_for_url("**/ns/cache/1/keys")
    await expect(page.get_by_role("link", name="inside")).to_be_visible()
    await page.get_by_role("link", name="Changes").click()
    await expect(page.get_by_role("button", name="Pause")).to_be_visible()
    await store.namespace("cache/1").put("later", 1)
    await expect(page.get_by_role("link", name="later")).to_be_visible()
    await page.goto("/ns/cache/1/record/new")
    await tab.check("keys-new-in-partition")
