"""The worker of the bookshop, and the processes that `make shop` starts."""

import asyncio
import re
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

import kvorum
from examples.shop.shop import Shop
from examples.shop.work import Work
from tests.support.client.jobs import take
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.web.shop import ROOT, running_shop


async def test_several_workers_pack_each_order_once_and_count_the_sales() -> None:
    async with kvorum.open("memory:") as kv, Shop(kv) as shop:
        for book, order in (("kindred", "1"), ("kindred", "1"), ("kindred", "2")):
            await shop.buy("ann", book, order)
        await shop.buy("bob", "invisible-cities", "1")
        workers = [Work(kv), Work(kv)]
        await asyncio.gather(*(work.orders.run(work.pack, until_empty=True) for work in workers))
        assert [order.version async for order in kv.scan("order:")] == [2] * 3  # packed once
        await shop.work.reports.put(None)
        async with await take(shop.work.reports) as job:
            await shop.work.count_sales(job)
        assert await shop.bestsellers() == ["kindred", "invisible-cities"]


@pytest.mark.slow
async def test_the_console_shows_the_store_of_the_shop_and_its_worker(tmp_path: Path) -> None:
    log = tmp_path / "shop.log"
    async with (
        running_shop(None, log, "--console", "--port", "0") as address,
        httpx.AsyncClient(follow_redirects=True, timeout=DEADLINE_SECONDS) as client,
        asyncio.timeout(DEADLINE_SECONDS),
    ):
        await eventually(lambda: "?token=" in log.read_text())
        shop, console = re.findall(r"http://\S+", log.read_text())
        assert shop == f"{address}/"
        await client.get(console)
        origin = console.partition("/?")[0]
        assert "picks" in (await client.get(f"{origin}/flags")).text
        while "reports" not in (await client.get(f"{origin}/queues")).text:  # noqa: ASYNC110 - sets no event
            await asyncio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize("busy", ["shop", "console"])
def test_a_busy_port_is_explained(busy: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = str(other.getsockname()[1])
        options = [port] if busy == "shop" else ["0", "--console", "--port", port]
        ran = subprocess.run(
            [sys.executable, "-m", "examples.shop", "--port", *options],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
    assert ran.returncode == 1
    assert f"port {port} is in use" in ran.stderr
    assert "Traceback" not in ran.stderr
