"""Takes the screenshot of the console for the README, docs/console.png. It needs Chromium.

The picture shows a local cluster with measured rates and latencies, so use an idle machine. Its
system font should be Inter: with a wider one, the legends wrap and the table is cut off.
"""

import asyncio
import math
import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

from playwright.async_api import async_playwright

import kvorum
from kvorum import KV
from kvorum._base.security.connection import Security
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.console.context import Console
from kvorum._programs.console.monitor import Monitor
from kvorum._programs.console.server import listen, serving
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.local_tls import create_certificates, tls_of

PICTURE: Final = Path(__file__).resolve().parents[2] / "docs/console.png"
LOAD_SECONDS: Final = 40


async def load(kv: KV) -> None:
    """Read and write at a rate that rises and falls, so that the charts show something."""
    loop = asyncio.get_running_loop()
    end = loop.time() + LOAD_SECONDS
    while (left := end - loop.time()) > 0:
        keys = [f"user:{number}" for number in range(round(16 + 8 * math.sin(left / 4)))]
        writes = (kv.put(key, {"seen": left}) for key in keys[::3])
        await asyncio.gather(*map(kv.get, keys), *writes, asyncio.sleep(0.05))


async def draw(cluster: LocalCluster) -> None:
    await cluster.up(nodes=3, base_port=0, flags=create_certificates(cluster.directory))
    tls = tls_of(cluster.directory)
    async with (
        kvorum.open(cluster.target, tls=tls) as kv,
        AccessAdmin((node.address for node in cluster.nodes), security=Security(tls)) as admin,
        async_playwright() as playwright,
    ):
        await admin.enable()
        browser = await playwright.chromium.launch(
            executable_path=shutil.which("chromium-headless-shell") or shutil.which("chromium"),
            args=["--no-sandbox"] if os.geteuid() == 0 else [],
        )
        page = await browser.new_page(viewport={"width": 1100, "height": 650})
        console = Console(kv, cluster.target, Monitor(admin))
        async with serving(console, listen("127.0.0.1", 0), "127.0.0.1") as address:
            await load(kv)
            await page.goto(address.url)
            await page.screenshot(path=PICTURE)
        await browser.close()


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        cluster = LocalCluster(Path(directory, "cluster"))
        try:
            asyncio.run(draw(cluster))
        finally:
            cluster.kill_all()


if __name__ == "__main__":
    main()
