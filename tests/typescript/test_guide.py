"""The shop of docs/node-js.md sells its seats while leaders are killed."""

import asyncio
import json
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import httpx
import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.local_tls import create_certificates, tls_of, variables_of
from kvorum.patterns import Cache, Counter, Queue
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.typescript_manual import SHOP, START

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]

SEATS = [f"A{number}" for number in range(100)]
LOGIN = """
app.post("/as/:user", (request, response, next) => {
  [request.session.user, request.url] = [request.params.user, `/seats/${request.query.seat}`];
  app.handle(request, response, next);
});
"""
LISTEN = START.replace(
    "process.env.PORT", '0, "127.0.0.1", () => console.log(server.address().port)'
)


@asynccontextmanager
async def web_worker(site: Path, cluster: LocalCluster) -> AsyncIterator[str]:
    variables = {"KVORUM_TARGET": cluster.target, "SESSION_SECRET": "test"}
    env = os.environ | variables_of(cluster.directory) | variables
    process = await asyncio.create_subprocess_exec(
        "node", "shop.js", cwd=site, env=env, stdout=subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        yield (url := f"http://127.0.0.1:{int(await process.stdout.readline())}")
        async with (
            asyncio.timeout(DEADLINE_SECONDS),
            httpx.AsyncClient(timeout=None, trust_env=False) as http,
            http.stream("GET", f"{url}/sales"),
        ):
            process.terminate()  # It stops although a browser is listening.
            assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def test_each_seat_is_sold_once(site: Path, empty_cluster: LocalCluster) -> None:
    cluster = empty_cluster
    # All buyers have one address, and must outlast an election on a busy machine.
    program = SHOP.replace("limit: 100", "limit: 20_000").replace("5000", "120_000")
    (site / "shop.js").write_text(program + LOGIN + LISTEN)
    await cluster.up(nodes=3, base_port=0, flags=create_certificates(cluster.directory))
    answers: list[tuple[str, int]] = []
    finished: list[str] = []
    slots = asyncio.Semaphore(8)

    async def buy(number: int) -> None:
        url, seat = urls[number % 2], SEATS[number // 3]
        async with slots:
            response = await http.post(f"{url}/as/u{number}?seat={seat}", headers={"cookie": ""})
        answers.append((seat, response.status_code))

    async def browse(url: str, has_begun: asyncio.Event) -> list[str]:
        """Like an EventSource that loses its connection after each 30 sales."""
        seats: list[str] = []
        headers: dict[str, str] = {}
        while len(seats) < len(SEATS):
            goal = min(len(seats) + 30, len(SEATS))
            async with http.stream("GET", f"{url}/sales", headers=headers) as response:
                has_begun.set()
                async for line in response.aiter_lines():
                    field, _, text = line.partition(": ")
                    if field == "id":
                        headers["last-event-id"] = text
                    elif field == "data" and text != "null":
                        seats.append(json.loads(text)["seat"])
                    elif not line and len(seats) >= goal:
                        break
        return seats

    async def work() -> None:
        async for job in Queue(kv, "mails").consume():
            async with job:
                await job.finish(kv.atomic().add(f"mailed:{job.value['order']}", 1))
            finished.append(job.value["order"])
            if len(finished) == len(SEATS):
                return

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        tls = tls_of(cluster.directory)
        kv = await enter(kvorum.open(cluster.target, tls=tls, timeout=DEADLINE_SECONDS))
        http = await enter(httpx.AsyncClient(timeout=DEADLINE_SECONDS, trust_env=False))
        await Counter(kv, "stock").add(len(SEATS))
        await Cache(kv, "pages", ttl=900).set("plan", "all free", tags=["seats"])
        urls, since = [await enter(web_worker(site, cluster)) for _ in "ab"], await kv.revision()
        async with asyncio.timeout(4 * DEADLINE_SECONDS), asyncio.TaskGroup() as tasks:
            browsers = []
            for url in urls:
                browsers.append(tasks.create_task(browse(url, has_begun := asyncio.Event())))
                await has_begun.wait()
            tasks.create_task(work())
            for first in (0, 150):
                for number in range(first, first + 150):
                    tasks.create_task(buy(number))
                await eventually(lambda first=first: len(answers) >= first + 50)
                cluster.kill(leader := await cluster.leader())
                await eventually(lambda first=first: len(answers) == first + 150)
                await cluster.restart(leader)

        assert sorted(answers) == sorted((seat, code) for seat in SEATS for code in (201, 409, 409))
        orders = sorted(await kv.list("order:"), key=lambda order: order.revision)
        assert orders[0].revision > since
        for browser in browsers:
            assert browser.result() == [order.value["seat"] for order in orders]
        assert sorted(finished) == sorted(order.key.removeprefix("order:") for order in orders)
        assert [one.value for one in await kv.list("mailed:")] == [1] * len(SEATS)
        assert await Counter(kv, "stock").get() == 0
        assert await Cache(kv, "pages", ttl=900).get("plan") is None
        assert not await kv.list("queue:")
