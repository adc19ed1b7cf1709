"""`kvorum queue work` with a URL: what a route receives, and what its response decides."""

import asyncio
import base64
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from email.utils import formatdate
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
from aiohttp import web
from standardwebhooks import Webhook

from kvorum import KV
from kvorum import open as open_store
from kvorum._programs.cli.patterns.route import Route
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns import Outcome, Queue
from tests.support.command_line import kvorum
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow

SECRETS = [f"whsec_{base64.b64encode(bytes([number]) * 32).decode()}" for number in (1, 2)]


@pytest.fixture
async def kv() -> AsyncIterator[KV]:
    async with open_store("memory:") as store:
        yield store


@asynccontextmanager
async def serving(
    handler: Callable[[web.Request], Awaitable[Any]], port: int
) -> AsyncIterator[str]:
    app = web.Application()
    app.router.add_route("*", "/{path}", handler)
    runner = web.AppRunner(app, handler_cancellation=True)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield f"http://127.0.0.1:{port}/jobs"
    finally:
        await runner.cleanup()


async def work(
    kv: KV, url: str, outcomes: list[Outcome[bytes]], secrets: Path | None = None, **options: Any
) -> None:
    async def note(outcome: Outcome[bytes]) -> None:
        outcomes.append(outcome)

    async with Route(url, "application/json", secrets, options.get("time_limit")) as route:
        queue = Queue(kv, "jobs", type="bytes")
        await queue.run(route, backoff=100, on_outcome=note, **{"until_empty": True} | options)


async def test_a_request_has_the_job_and_a_signature_for_each_secret(
    kv: KV, tmp_path: Path
) -> None:
    async def route(request: web.Request) -> web.Response:
        received.append((await request.read(), request.headers))
        return web.Response(status=204, headers={"Content-Security-Policy": "x" * 20_000})

    received, group = [], "Zoë\r\nX-Admin: 1, 100%"
    (file := tmp_path / "secrets").write_text("\r\n".join(SECRETS), "utf-8-sig")
    job = await Queue(kv, "jobs").put({"to": "zoë"}, group=group)
    async with serving(route, *free_ports(1)) as url:
        await work(kv, url, outcomes := [], file)
    [(body, headers)] = received
    assert [Webhook(one).verify(body, dict(headers)) for one in SECRETS] == [{"to": "zoë"}] * 2
    assert [headers[f"Kvorum-{name}"] for name in ("Job-Id", "Run-Id", "Attempt")] == [
        job,
        job,
        "1",
    ]
    assert (unquote(headers["Kvorum-Group"]), "X-Admin" in headers) == (group, False)
    assert [one.state for one in outcomes] == ["finished"]


@pytest.mark.parametrize(
    ("status", "retry_after", "state", "pause"),
    [
        (500, None, "failed", 100),
        (307, None, "failed", 100),
        (429, "5000", "failed", 5000),
        (503, "in an hour as a date", "failed", 3600),
        (503, "9" * 400, "failed", 7 * 86_400),
        (503, "-1", "failed", 100),
        (503, "nan", "failed", 100),
        (410, "5", "dead", None),
    ],
    ids=lambda one: str(one)[:20],
)
async def test_the_response_decides(
    kv: KV, status: int, retry_after: str | None, state: str, pause: int | None
) -> None:
    async def route(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response(status=status, body=b"no\n\xff " + b"x" * 10**6, headers=headers)

    paths, headers, began = [], {"Location": "/elsewhere"}, time.time()
    if retry_after:
        date = formatdate(began + 3600, usegmt=True)
        headers["Retry-After"] = date if "date" in retry_after else retry_after
    job = await (queue := Queue(kv, "jobs")).put(1)
    async with serving(route, *free_ports(1)) as url:
        await work(kv, url, outcomes := [])
    assert ([one.state for one in outcomes], paths) == ([state], ["/jobs"])
    info = await queue.get(job)
    assert info.errors == (f"HTTP {status}: no \ufffd {'x' * 295}",)
    if pause:
        assert began + pause - 2 <= info.due_at.timestamp() <= time.time() + pause + 2


@pytest.mark.parametrize(
    ("fault", "error"),
    [("breaks", "no complete"), ("breaks after 200", "no complete"), ("hangs", "time limit")],
)
async def test_a_route_without_a_complete_response_fails(kv: KV, fault: str, error: str) -> None:
    async def route(request: web.Request) -> None:
        if fault == "breaks after 200":
            await (response := web.StreamResponse()).prepare(request)
            await response.write(b"working")
        if fault != "hangs":
            request.transport.close()
        await asyncio.Future()

    await Queue(kv, "jobs").put(1)
    async with serving(route, *free_ports(1)) as url:
        await work(kv, url, outcomes := [], time_limit=2 if fault == "hangs" else None)
    assert [(one.state, error in one.error) for one in outcomes] == [("failed", True)]


async def test_jobs_lose_no_attempt_while_the_route_refuses_connections(kv: KV) -> None:
    async def route(request: web.Request) -> web.Response:
        received.append((await request.json(), request.headers["Kvorum-Attempt"]))
        return web.Response()

    received, outcomes, [port], stop = [], [], free_ports(1), asyncio.Event()
    for number in range(3):
        await Queue(kv, "jobs").put(number, group="ann")
    options = {"max_attempts": 1, "concurrency": 3, "until_empty": False, "stop": stop}
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(work(kv, f"http://localhost:{port}/jobs", outcomes, **options))
        await eventually(lambda: len(outcomes) >= 2)
        assert {one.state for one in outcomes} == {"released"}
        async with serving(route, port):
            await eventually(lambda: len(received) == 3)
        stop.set()
    assert received == [(0, "1"), (1, "1"), (2, "1")]


@pytest.mark.parametrize(
    ("arguments", "secret", "error"),
    [
        (["https://ann:hunter2@shop.invalid/jobs?key=hunter2"], None, "give --secret-file"),
        (["ftp://127.0.0.1/jobs"], None, "needs a URL"),
        (["http://127.0.0.1:port/jobs"], None, "needs a URL"),
        (["http://127.0.0.1/jobs", "--processes"], None, "only for a function"),
        (["tasks:send"], SECRETS[0], "only for a URL"),
        (["http://127.0.0.1/jobs"], "", "openssl rand"),
        (["http://127.0.0.1/jobs"], "hunter2 !", "openssl rand"),
        (["http://127.0.0.1/jobs"], "whsec_c2hvcnQ=", "openssl rand"),
    ],
)
def test_a_wrong_command_is_refused(
    arguments: list[str], secret: str | None, error: str, tmp_path: Path
) -> None:
    if secret is not None:
        (tmp_path / "secret").write_text(secret)
        arguments = [*arguments, "--secret-file", str(tmp_path / "secret")]
    ran = kvorum("queue", "work", "jobs", *arguments, "--until-empty", "-t", "memory:")
    assert ran.status
    assert error in " ".join(ran.err.split())
    assert "hunter2" not in ran.err
