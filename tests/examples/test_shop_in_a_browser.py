"""The bookshop in a real browser, with the width of a desktop and of a phone.

Skipped if neither chromium nor Chrome is installed. If KVORUM_SCREENSHOTS is a directory, the test
stores screenshots of the pages there.
"""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.web.browser import chromium
from tests.support.web.shop import running_shop

WIDTHS = {"desktop": (1280, 800), "phone": (375, 667)}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
async def browser() -> AsyncIterator[Browser]:
    async with chromium() as running:
        yield running


async def test_a_user_signs_up_and_buys_a_book(browser: Browser, tmp_path: Path) -> None:
    complaints: list[str] = []

    async def look(name: str) -> None:
        """Check the page at each width. The test continues with the last one."""
        await page.wait_for_load_state()
        for width, (across, down) in WIDTHS.items():
            await page.set_viewport_size({"width": across, "height": down})
            if pictures := os.environ.get("KVORUM_SCREENSHOTS"):
                await page.screenshot(path=Path(pictures, f"{width}-{name}.png"), full_page=True)
            wide = await page.evaluate("document.documentElement.scrollWidth")
            assert wide <= across, f"{name} is {wide} pixels wide"

    async with running_shop(None, tmp_path / "shop.log") as address:
        page: Page = await browser.new_page()
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        await page.goto(address)
        await expect(page.get_by_role("heading", name="Books")).to_be_visible()
        await look("home")

        await page.get_by_role("link", name="Sign up").click()
        await page.get_by_label("Name").fill("Ann")
        await page.get_by_label("E-mail").fill("ann@example.org")
        await page.get_by_label("Password").fill("correct horse battery")
        await look("signup")
        await page.get_by_role("button", name="Sign up").click()
        await expect(page.get_by_role("heading", name="Ann")).to_be_visible()

        await page.get_by_role("link", name="Kvorum Books").click()
        await page.get_by_role("link", name="Kindred").click()
        await look("book")
        await page.get_by_role("button", name="Buy").click()
        await expect(page.get_by_text("Kindred")).to_be_visible()
        await page.get_by_role("button", name="Make a link").click()
        await expect(page.get_by_text("signup?invitation=")).to_be_visible()
        await look("account")

        await page.get_by_role("link", name="Desk").click()
        await page.get_by_label("Shown to").fill("100")
        await page.get_by_role("button", name="Set").click()
        await look("desk")
        await page.get_by_role("link", name="Kvorum Books").click()
        await expect(page.get_by_text("Pick of the day")).to_be_visible()
        await look("pick")
        await page.get_by_role("link", name="Members").click()
        await look("members")
        await page.get_by_role("button", name="Log out").click()
        await expect(page.get_by_role("link", name="Log in")).to_be_visible()
    assert complaints == []
