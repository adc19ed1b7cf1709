"""Chromium, and the checks that every page of the console has to pass.

Tests are skipped without Chromium or axe-core. If REQUIRE_BROWSER is set, as in continuous
integration, they fail instead. If KVORUM_SCREENSHOTS is a directory, each check stores screenshots.
"""

import base64
import hashlib
import os
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import NoReturn

import pytest
from playwright.async_api import Browser, ConsoleMessage, Page, async_playwright, expect

PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The first one has no user interface of its own, so it needs much less processor time."""

_CACHE_OPTIONS = [
    "--enable-bfcache",
    "--enable-features=CacheControlNoStoreEnterBackForwardCache:level/restore-unless-cookie-change",
]

AXE_VERSION = "4.14.2"
AXE_SHA512 = (
    "POyDiMUcBlYvKLxbdT37keTrHmXPypL5mdSbI3teL1D0hVD4WyRkz/qSZ8xgS+xnHf10W2cd1Ss6VzMWX7cVWA=="
)

DESKTOP = {"width": 1280, "height": 800}
PHONE = {"width": 360, "height": 740}
LOOKS = (
    ("dark", "dark", DESKTOP),
    ("phone", "light", PHONE),
    ("light", "light", DESKTOP),
)
"""The name, color scheme and size of each check. Tests continue with the last one."""

VIOLATIONS = """async () => (await axe.run({resultTypes: ["violations"], preload: false}))
    .violations
    .filter(found => ["serious", "critical"].includes(found.impact))
    .flatMap(found => found.nodes.map(node => `${found.id}: ${node.html} ${node.failureSummary}`))
"""

expect.set_options(timeout=30_000)  # pages refresh every two seconds, and machines can be busy


def missing(what: str) -> NoReturn:
    if os.environ.get("REQUIRE_BROWSER"):
        pytest.fail(what)
    pytest.skip(what)


@cache
def axe_source() -> str:
    """Return the script of axe-core. npm downloads it once into the cache directory of the user."""
    directory = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvorum-tests"
    archive = directory / f"axe-core-{AXE_VERSION}.tgz"
    if not archive.exists():
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory) as place:
            command = ["npm", "pack", "--silent", f"axe-core@{AXE_VERSION}"]
            try:
                subprocess.run(command, cwd=place, check=True, capture_output=True, timeout=60)
            except (OSError, subprocess.SubprocessError) as error:
                missing(f"npm could not download axe-core: {error}")
            Path(place, archive.name).replace(archive)
    digest = base64.b64encode(hashlib.sha512(archive.read_bytes()).digest()).decode()
    assert digest == AXE_SHA512, f"{archive} is damaged: delete it"
    with tarfile.open(archive) as files:
        return files.extractfile("package/axe.min.js").read().decode()


@asynccontextmanager
async def chromium(*, caches_pages: bool = False) -> AsyncIterator[Browser]:
    """`caches_pages` enables the back/forward cache, with which `Page.go_back` does not work."""
    found = filter(None, map(shutil.which, PROGRAMS))
    program = next(found, None) or missing(f"no Chromium here: apt-get install {PROGRAMS[0]}")
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=program,
            args=["--no-sandbox"] * (os.geteuid() == 0) + _CACHE_OPTIONS * caches_pages,
            ignore_default_args=["--disable-back-forward-cache"] * caches_pages,
        )
        yield browser
        await browser.close()


class Tab:
    """A page of the browser, and everything that has gone wrong in it."""

    def __init__(self, page: Page, origin: str) -> None:
        self.page = page
        self.origin = origin
        self.complaints: list[str] = []
        """Errors of scripts, violations of the content security policy, alerts, foreign hosts."""
        page.on("console", self._note_message)
        page.on("pageerror", lambda error: self.complaints.append(str(error)))
        page.on("dialog", lambda dialog: self.complaints.append(f"alert: {dialog.message}"))
        page.on("request", lambda request: self._note_request(request.url))

    def _note_message(self, message: ConsoleMessage) -> None:
        # Pages for errors have a status such as 403 on purpose, and Chromium logs each of them.
        is_page = "Failed to load resource" in message.text and "status of 500" not in message.text
        if message.type == "error" and (not is_page or "/static/" in message.location["url"]):
            self.complaints.append(f"{message.text} ({message.location['url']})")

    def _note_request(self, address: str) -> None:
        if not address.startswith(f"{self.origin}/"):
            self.complaints.append(f"request to {address}")

    async def confirm(self, button: str, answer: str) -> None:
        """Click a button, and then the button `answer` of its dialog."""
        await self.page.wait_for_load_state()  # Until the script has loaded, no dialog opens.
        await self.page.get_by_role("button", name=button).click()
        await self.page.get_by_role("dialog").get_by_role("button", name=answer).click()

    async def check(self, name: str) -> None:
        """Check the page in light and dark mode and at 360 pixels. `name` is for screenshots."""
        page = self.page
        await page.wait_for_load_state()
        if not await page.evaluate("'axe' in window"):
            await page.evaluate(axe_source())
        for look, scheme, size in LOOKS:
            await page.emulate_media(color_scheme=scheme)
            await page.set_viewport_size(size)
            if pictures := os.environ.get("KVORUM_SCREENSHOTS"):
                path = Path(pictures, f"{name}-{look}.png")
                await page.screenshot(path=path, full_page=True, caret="initial")
            width = await page.evaluate("document.documentElement.scrollWidth")
            assert width <= size["width"], f"{name} is {width} pixels wide"
            if look != "light":  # the phone has the same colors
                assert await page.evaluate(VIOLATIONS) == [], f"{name}, {look}"
        assert self.complaints == []


type Visit = Callable[..., Awaitable[Tab]]
"""The type of the fixture `visit`."""
