"""The page "Flags" in a browser, on a cluster with access control."""

import pytest
from playwright.async_api import expect

from kvorum import KV
from kvorum.patterns import FeatureFlags, Flag
from tests.support.web.browser import Visit
from tests.support.web.consoles import HTML, READABLE

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


async def test_an_administrator_rolls_out_a_flag(visit: Visit, store: KV) -> None:
    flags = FeatureFlags(store)
    tab = await visit("/flags")
    page = tab.page
    await expect(page.get_by_role("heading", name="No flags yet")).to_be_visible()
    await tab.check("flags-empty")
    await page.get_by_label("Name of a new flag").fill("checkout")
    async with page.expect_event("load"):  # A user sees a page only after its script has run.
        await page.keyboard.press("Enter")
    await page.locator("[name=percentage]").fill("25%")
    await page.get_by_label("One user id").fill("ann\nbob")
    for number, name, value in ((1, "red", "#f00"), (2, "blue", "#00f")):
        await page.get_by_label(f"Name of variant {number}").fill(name)
        await page.get_by_label(f"Value of variant {number}").fill(value)
    async with page.expect_event("load"):
        await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("On for 25% of users, 2 listed users")).to_be_visible()
    await page.get_by_label("User id", exact=True).fill("ann")
    await page.keyboard.press("Enter")
    await expect(page.locator("#answer")).to_contain_text("The user is in the list")
    await tab.check("flag")

    await page.get_by_label("Remove variant 1").check()
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Variants: red 100%")).to_be_visible()
    await page.get_by_role("navigation", name="Path").get_by_role("link").click()
    await page.get_by_role("switch", name="checkout").press("Space")
    await expect(page.get_by_role("switch", name="checkout")).not_to_be_checked()
    assert await flags.get("checkout") == Flag(
        "checkout", 25, {"ann", "bob"}, variants={"red": "#f00"}, enabled=False, salt="checkout"
    )

    await flags.set(HTML, percentage=60, variants={HTML: 1}, description=HTML)
    await store.put(b"flag:\xff\x00", b"\xff", type="bytes")
    await expect(page.get_by_text("This record is not a flag")).to_be_visible()
    await tab.check("flags")
    await page.get_by_role("link", name=HTML).click()
    await tab.confirm("Delete", "Delete")
    await expect(page.get_by_text(f"{HTML} was deleted")).to_be_visible()
    assert await flags.get(HTML) is None


async def test_a_reader_sees_only_its_prefix_and_changes_nothing(visit: Visit, store: KV) -> None:
    rules = {"users": [HTML], "where": {"country": [HTML]}, "variants": {HTML: HTML}}
    await FeatureFlags(store, READABLE.rstrip(":")).set(HTML, description=HTML, **rules)
    tab = await visit("/flags", user="reader", read_only=True)
    page = tab.page
    await expect(page.get_by_role("heading", name="No permission")).to_be_visible()
    await page.get_by_label("Key prefix").fill(READABLE)
    await page.keyboard.press("Enter")
    await page.get_by_role("link", name=HTML).click()
    await page.get_by_label("Attributes").fill(f"country={HTML}")
    await page.get_by_role("button", name="Explain").click()
    await expect(page.locator("#answer")).to_contain_text("The attributes match")
    await expect(page.locator("[name=percentage]")).to_be_disabled()
    await expect(page.locator("form[method=post] button")).to_have_count(0)
    await expect(page.get_by_role("heading", name="Rules read-only")).to_be_visible()
    await tab.check("flag-read-only")
