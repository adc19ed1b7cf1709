"""Steps with a reload or the Back button, which the tests of each browser take.

Browsers differ in what they restore: the fields of a form, a whole page, or a POST request.
`page` is a `Page` of Playwright, or a `FirefoxPage`.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from playwright.async_api import Error

import kvorum
from kvorum import KV
from kvorum.patterns import FeatureFlags
from tests.support.web.consoles import console_of
from tests.support.web.firefox import CommandFailed

RETURNS = ("reload", "back", "back reload", "reload back")
"""The ways from the page of a conflict to the form."""


@asynccontextmanager
async def _console(page: Any) -> AsyncIterator[tuple[KV, str]]:
    async with kvorum.open("memory:") as kv, console_of(kv) as console:
        await page.goto(console.url)
        yield kv, console.origin
        await page.goto("about:blank")


@asynccontextmanager
async def _leaving(page: Any) -> AsyncIterator[None]:
    """Wait for the next page. One from the cache of the browser has no event `load`."""
    await page.evaluate("""window.isLeft = true;
        addEventListener("pageshow", () => { window.isLeft = false })""")
    yield
    async with asyncio.timeout(60):
        while True:
            with suppress(Error, CommandFailed):  # The page is being replaced.
                if await page.evaluate("!window.isLeft && document.readyState === 'complete'"):
                    return
            await asyncio.sleep(0.05)


async def _go(page: Any, steps: str, field: str) -> str:
    """Return the text of a field after the steps."""
    for step in steps.split():
        action = {"reload": "location.reload()", "back": "history.back()"}[step]
        async with _leaving(page):
            await page.evaluate(f"setTimeout(() => {action})")
    return await page.evaluate(f"document.querySelector('{field}').value")


async def _save(page: Any) -> str:
    """Return the text of the answer."""
    async with _leaving(page):
        await page.press("form[data-draft] .primary", "Enter")
    return await page.evaluate("document.body.innerText")


async def return_from_a_conflict_of_a_record(page: Any, steps: str) -> None:
    async with _console(page) as (kv, origin):
        await kv.put("a", 1)
        await page.goto(f"{origin}/record/edit?key=a")
        await page.fill("#value", "222")
        await kv.put("a", 3)
        assert "Another client has changed" in await _save(page)
        assert await _go(page, steps, "#value") == "222"
        assert "Another client has changed" in await _save(page)
        assert (await kv.get("a")).value == 3
        assert "The value was saved" in await _save(page)
        assert (await kv.get("a")).value == 222


async def return_from_a_conflict_of_a_flag(page: Any, step: str) -> None:
    async with _console(page) as (kv, origin):
        flags = FeatureFlags(kv)
        await flags.set("a", percentage=5)
        await page.goto(f"{origin}/flags/flag?name=a")
        await page.fill("[name=percentage]", "50")
        await flags.set("a", percentage=7)
        assert "Now stored" in await _save(page)
        assert await _go(page, step, "[name=percentage]") == "50"
        assert "Now stored" in await _save(page)
        assert (await flags.get("a")).percentage == 7
        assert "The rules were saved" in await _save(page)
        assert (await flags.get("a")).percentage == 50


async def return_to_a_form_after_another_change(page: Any, step: str) -> None:
    async with _console(page) as (kv, origin):
        await kv.put("a", 1)
        await page.goto(f"{origin}/record/edit?key=a")
        await page.fill("#value", "222")
        if step == "back":
            await page.goto(f"{origin}/queues")
        await kv.put("a", 3)
        assert await _go(page, step, "#value") == "222"
        assert "Another client has changed" in await _save(page)
        assert (await kv.get("a")).value == 3
