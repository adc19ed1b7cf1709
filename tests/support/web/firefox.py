"""An installed Firefox, controlled through WebDriver BiDi. Playwright needs its own build."""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, Literal

from websockets.asyncio.client import ClientConnection, connect

from tests.support.web.browser import missing

_SECONDS = 120
_PREFERENCES = {
    # Otherwise Firefox would contact the servers of its vendor.
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.disabled": True,
    "network.proxy.type": 0,
    # A prepared process costs more time than it saves.
    "dom.ipc.processPrelaunch.enabled": False,
}
_KEYS = {"Enter": "\ue007"}


class CommandFailed(Exception):
    pass


class FirefoxPage:
    """The only tab, with some methods of Playwright's `Page`. Its selectors are CSS."""

    def __init__(self, connection: ClientConnection) -> None:
        self._connection, self._numbers, self._context = connection, count(), ""

    async def begin(self) -> None:
        await self._call("session.new", capabilities={})
        self._context = (await self._call("browsingContext.create", type="tab"))["context"]

    async def goto(self, url: str) -> None:
        await self._call(
            "browsingContext.navigate", context=self._context, url=url, wait="complete"
        )

    async def evaluate(self, expression: str) -> Any:
        target = {"context": self._context}
        answer = await self._call(
            "script.evaluate", expression=expression, target=target, awaitPromise=False
        )
        if answer["type"] != "success":
            raise CommandFailed(answer["exceptionDetails"]["text"])
        return answer["result"].get("value")

    async def press(self, selector: str, key: Literal["Enter"]) -> None:
        await self._type(selector, _KEYS[key])

    async def fill(self, selector: str, value: str) -> None:
        await self.evaluate(f"document.querySelector({json.dumps(selector)}).select()")
        await self._type(selector, value)

    async def _type(self, selector: str, keys: str) -> None:
        await self.evaluate(f"document.querySelector({json.dumps(selector)}).focus()")
        strokes = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        actions = [{"type": "key", "id": "keyboard", "actions": strokes}]
        await self._call("input.performActions", context=self._context, actions=actions)

    async def _call(self, method: str, **params: Any) -> Any:
        number = next(self._numbers)
        await self._connection.send(json.dumps({"id": number, "method": method, "params": params}))
        async with asyncio.timeout(_SECONDS):
            while (answer := json.loads(await self._connection.recv())).get("id") != number:
                pass
        if answer["type"] == "error":
            raise CommandFailed(f"{method}: {answer['message']}")
        return answer["result"]


@asynccontextmanager
async def firefox(profile: Path) -> AsyncIterator[FirefoxPage]:
    """`profile` is an empty directory."""
    program = shutil.which("firefox-esr") or shutil.which("firefox")
    lines = (f'user_pref("{name}", {json.dumps(value)});\n' for name, value in _PREFERENCES.items())
    (profile / "user.js").write_text("".join(lines))
    process = await asyncio.create_subprocess_exec(
        program or missing("no Firefox here: apt-get install firefox-esr"),
        *("--headless", "--no-remote", "--profile", profile, "--remote-debugging-port=0"),
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        async with asyncio.timeout(_SECONDS):
            while (port := _port(profile)) is None:
                assert process.returncode is None, "Firefox has ended"
                await asyncio.sleep(0.1)
        async with connect(
            f"ws://127.0.0.1:{port}/session", proxy=None, ping_interval=None
        ) as link:
            page = FirefoxPage(link)
            await page.begin()
            yield page
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


def _port(profile: Path) -> int | None:
    with suppress(FileNotFoundError, ValueError):
        return int(json.loads((profile / "WebDriverBiDiServer.json").read_text())["ws_port"])
    return None
