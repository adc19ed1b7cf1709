"""Applications under real web servers with several workers, on a cluster and on a directory."""

import asyncio
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import FeatureFlags
from kvorum_node.storage.directory_lock import last_pid
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.pages import blocks_of
from tests.support.web.web_servers import new_browser, running

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes

WORKERS = 2
BROWSERS = 6
WSGI = "tests.e2e.web.wsgi_application:application"
ASGI = "tests.e2e.web.asgi_application:application"
CACHE_SITE = "tests.e2e.web.cache_application:application"


@dataclass(frozen=True)
class Server:
    command: str
    """`{fd}` stands for the file descriptor of the listening socket."""
    pages: tuple[str, ...] = ("/django", "/flask/page")


GUNICORN = f"gunicorn {WSGI} --bind fd://{{fd}} --workers {WORKERS}"
UWSGI = (
    f"uwsgi --module {WSGI} --http-socket fd://{{fd}} --processes {WORKERS} --master --need-app "
    "--enable-threads --die-on-term --disable-logging"
)
SERVERS = {
    **{
        f"gunicorn-{kind}{preload}": Server(f"{GUNICORN} --worker-class {kind} {options} {preload}")
        for kind, options in {"sync": "", "gthread": "--threads 4", "gevent": ""}.items()
        for preload in ("", "--preload")
    },
    "uwsgi": Server(UWSGI),
    "uwsgi--hooks": Server(f"{UWSGI} --py-call-uwsgi-fork-hooks --threads 4"),
    "uwsgi--lazy-apps": Server(f"{UWSGI} --lazy-apps --threads 4"),
    "uvicorn": Server(f"uvicorn {ASGI} --fd {{fd}} --workers {WORKERS}", ("/fastapi",)),
}


class Visitors:
    """Browsers that each request one page again and again, and check every response."""

    def __init__(self, address: str) -> None:
        self.requests = 0
        self.served: set[tuple[int, str, bool]] = set()
        """The worker, the page and the feature flag of each response."""
        self.have_left = False
        self._address = address

    async def browse(self, page: str) -> None:
        async with new_browser() as browser:
            for visits in count(1):
                body = (await browser.get(self._address + page)).raise_for_status().json()
                assert (body["visits"], body["greeting"]) == (visits, "hello")
                self.requests += 1
                self.served.add((body["worker"], page, body["sale"]))
                if self.have_left:
                    return
                await asyncio.sleep(0.01)

    async def reach_all_workers(self, pages: tuple[str, ...], *, sale: bool) -> None:
        await eventually(
            lambda: sum(flag is sale for _, _, flag in self.served) >= WORKERS * len(pages),
            pause_seconds=0.02,
        )


@pytest.mark.parametrize(
    "name", ["gunicorn-sync", "gunicorn-gthread--preload", "gunicorn-gevent", "uwsgi--hooks"]
)
async def test_workers_that_restart_share_a_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    # Calls can wait for the start of a helper process, which takes long on a busy machine.
    monkeypatch.setenv("SITE_TIMEOUT", str(DEADLINE_SECONDS))
    server, data = SERVERS[name], tmp_path / "data"
    # uWSGI does not restart a worker that has run for less than a second.
    command = f"{server.command} --max-requests 10 {'--min-worker-lifetime 1' * ('uwsgi' in name)}"
    owners: set[str] = set()

    def has_restarted() -> bool:
        owners.add(last_pid(data))
        has_new_owner = "--preload" in name or "uwsgi" in name or len(owners - {"unknown"}) > 1
        return has_new_owner and len({worker for worker, _, _ in visitors.served}) >= 2 * WORKERS

    async with kvorum.open(data) as kv:
        await FeatureFlags(kv).turn_off("sale")
    with running(command, str(data), tmp_path / "server.log") as address:
        visitors = Visitors(address)
        async with asyncio.TaskGroup() as tasks:
            for page in server.pages:
                tasks.create_task(visitors.browse(page))
            await eventually(lambda: visitors.requests, pause_seconds=0.02)
            await eventually(has_restarted, pause_seconds=0.02)
            visitors.have_left = True
    async with kvorum.open(data) as kv:
        assert await kv.add("requests", 0) == visitors.requests  # each write was applied once


@pytest.mark.parametrize("name", SERVERS)
async def test_no_request_fails_when_the_leader_is_killed(
    three_nodes: LocalCluster, tmp_path: Path, name: str
) -> None:
    server = SERVERS[name]
    async with kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv:
        flags = FeatureFlags(kv)
        await flags.turn_off("sale")
        with running(server.command, three_nodes.target, tmp_path / "server.log") as address:
            visitors = Visitors(address)
            async with asyncio.TaskGroup() as tasks:
                for page in server.pages * (BROWSERS // len(server.pages)):
                    tasks.create_task(visitors.browse(page))
                await visitors.reach_all_workers(server.pages, sale=False)
                await asyncio.to_thread(three_nodes.kill, await three_nodes.leader())
                await flags.turn_on("sale")
                await visitors.reach_all_workers(server.pages, sale=True)
                visitors.have_left = True
        assert len({worker for worker, _, _ in visitors.served}) == WORKERS  # none was replaced
        assert await kv.add("requests", 0) == visitors.requests  # each write was applied once


@pytest.mark.parametrize("name", ["gunicorn-gevent--preload", "uwsgi"])
async def test_workers_that_are_forked_during_an_outage_recover(
    three_nodes: LocalCluster, tmp_path: Path, name: str
) -> None:
    three_nodes.kill_all()
    command = SERVERS[name].command.replace(WSGI, CACHE_SITE)
    with running(command, three_nodes.target, tmp_path / "server.log") as address:
        async with new_browser() as browser:
            assert (await browser.get(address)).json()["visits"] is None
            await three_nodes.up()
            recovered: set[int] = set()
            async with asyncio.timeout(DEADLINE_SECONDS):
                while len(recovered) < WORKERS:
                    body = (await browser.get(address)).json()
                    if body["visits"] is not None:
                        recovered.add(body["worker"])


OBSERVERS = """
import flask
add = Counter.add

def observed_add(counter):
    try:
        return add(counter)
    except kvorum.KvorumError as error:
        flask.g.has_waited = "earlier call" not in str(error)
        raise

Counter.add = observed_add

@app.after_request
def describe(response):
    response.headers.update(Worker=os.getpid(), Waited=flask.g.get("has_waited", False))
    return response
"""
"""Adds headers that say which worker has answered, and whether it has waited for a timeout."""


@pytest.mark.parametrize("options", ["", "--preload"])
async def test_the_application_of_the_manual_starts_and_answers_during_an_outage(
    three_nodes: LocalCluster, tmp_path: Path, options: str
) -> None:
    async def all_workers_answer(*, sale: bool, has_views: bool) -> None:
        workers: set[str] = set()
        async with new_browser() as browser, asyncio.timeout(DEADLINE_SECONDS):
            while len(workers) < WORKERS:
                requests = [browser.get(f"{address}/books/emma") for _ in range(WORKERS)]
                for response in await asyncio.gather(*requests):
                    body = response.raise_for_status().json()
                    if response.headers["Waited"] == "True":
                        waits.append(response.headers["Worker"])
                    elif (body["sale"], body["views"] is not None) == (sale, has_views):
                        workers.add(response.headers["Worker"])
                await asyncio.sleep(0.02)

    waits: list[str] = []
    (tmp_path / "books.py").write_text(blocks_of("docs/web-applications.md")[0] + OBSERVERS)
    command = f"{GUNICORN.replace(WSGI, 'books:app')} --pythonpath {tmp_path} {options}"
    async with kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv:
        await FeatureFlags(kv).turn_on("sale")
        three_nodes.kill_all()
        with running(command, three_nodes.target, tmp_path / "server.log") as address:
            await all_workers_answer(sale=False, has_views=False)
            assert len(waits) == len(set(waits)) == WORKERS
            await three_nodes.up()
            await all_workers_answer(sale=True, has_views=True)
            await FeatureFlags(kv).turn_off("sale")
            await all_workers_answer(sale=False, has_views=True)
