"""A browser shows an answer token by token with the manual's recipes, while servers restart."""

import asyncio
import re
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from playwright.async_api import expect

import kvorum
from kvorum.patterns import Stream
from tests.support.sources import ROOT
from tests.support.web.browser import chromium

pytestmark = pytest.mark.slow


def examples_of(page: str) -> list[str]:
    section = (ROOT / page).read_text("utf-8").partition("## Live updates")[2]
    return re.findall(r"```(?:python|html)\n(.*?)```", section, re.S)


FASTAPI, PAGE, *_ = examples_of("docs/web-applications.md")
DJANGO, *_ = examples_of("docs/reference/integrations.md")
PROGRAMS = {
    "fastapi": FASTAPI
    + """
from fastapi.responses import HTMLResponse
app = api
app.get("/")(lambda: HTMLResponse(PAGE))
""",
    "django": DJANGO
    + """
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
urlpatterns = [path("", lambda _: HttpResponse(PAGE)), path("answers/<int:id>", answer_view)]
app = get_asgi_application()
""",
}


@asynccontextmanager
async def web_server(directory: Path, listener: socket.socket) -> AsyncIterator[None]:
    """The server is killed at the end of the block."""
    descriptor = listener.fileno()
    command = sys.executable, "-m", "uvicorn", "site_of_test:app", "--fd", str(descriptor)
    process = await asyncio.create_subprocess_exec(*command, cwd=directory, pass_fds=[descriptor])
    try:
        yield
    finally:
        process.kill()
        await process.wait()


@pytest.mark.parametrize("framework", PROGRAMS)
async def test_a_browser_misses_and_repeats_no_token(tmp_path: Path, framework: str) -> None:
    store = tmp_path / "store"
    beginning = f"import kvorum\nkv = kvorum.open({str(store)!r})\nPAGE = {PAGE!r}\n"
    (tmp_path / "site_of_test.py").write_text(beginning + PROGRAMS[framework])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with kvorum.open(store) as kv, chromium() as browser:
            stream, page = Stream(kv, "answer:9"), await browser.new_page()
            shown = expect(page.locator("#answer"))
            await stream.append("An earlier answer")
            async with web_server(tmp_path, listener):
                await page.goto(f"http://127.0.0.1:{listener.getsockname()[1]}/")
                await shown.to_have_text("An earlier answer")
            await stream.delete()
            async with stream.writer() as out:
                async with web_server(tmp_path, listener):
                    for count, token in enumerate("<b>", start=1):
                        await out.append(token)
                        await shown.to_have_text("<b>"[:count])
                await out.append("c")  # No server is running.
                await out.append("d")
            async with web_server(tmp_path, listener):
                await page.wait_for_function("events.readyState === EventSource.CLOSED")
            assert await page.inner_text("#answer") == "<b>cd"
