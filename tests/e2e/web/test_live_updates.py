"""The manual's answer from a job, in each web framework, with compression and behind nginx.

The worker is killed, the web servers restart, and the stream is quiet for longer than the timeout
of nginx. All frameworks show the same answer at the same time, so the test waits only once.
"""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import httpx
import pytest
from playwright.async_api import Browser, Page, expect

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.eventually import eventually
from tests.support.sources import ROOT
from tests.support.typescript import install
from tests.support.web.browser import chromium, missing
from tests.support.web.events import parse_events
from tests.support.web.web_servers import NO_AUTHORITIES
from tools.chaos.nodes import until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]

PROXY_TIMEOUT_SECONDS = 60
"""The default of nginx for `proxy_read_timeout`."""

PACKAGES = (
    "express@5.3.0 compression@1.8.2 hono@5.0.10 @hono/node-server@2.2.1 next@16.5.3"
    " react@19.3.1 react-dom@19.3.1"
)


def examples_of(page: str, heading: str) -> list[str]:
    section = (ROOT / page).read_text("utf-8").partition(heading)[2]
    return re.findall(r"```(?:python|html|js)[^\n]*\n(.*?)```", section, re.S)


FASTAPI, HANDLER, PAGE, *_ = examples_of("docs/web-applications.md", "## Live updates")
DJANGO, FLASK, *_ = examples_of("docs/reference/integrations.md", "## Live updates")
EXPRESS, HONO, NEXT, *_ = examples_of("docs/reference/node-js.md", "### Server-sent events")

# In each application, the cookie `user` stands for a login.
PYTHON = "import os, kvorum\ntarget = os.environ['KVORUM_TARGET']\n"
JAVASCRIPT = """
import { Kvorum } from "kvorum";
const kv = Kvorum.open({ addresses: [process.env.NODE_ADDRESS] });
const userIn = (cookie) => /user=(\\w+)/.exec(cookie ?? "")?.[1];
const userOf = async (request) => userIn(request.headers.get("cookie"));
"""
FILES = {
    "worker.py": f"""{PYTHON}kv = kvorum.open(target)
{HANDLER.replace("writer()", "writer(lease=5)")}
async def model(question):
    async with kv.watch("token:", since=await kv.put("ready", os.getpid())) as tokens:
        async for change in tokens:
            if change.entry.value is None:
                return
            yield change.entry.value
""",
    "with_fastapi.py": f"""{PYTHON}kv = kvorum.open(target)
{FASTAPI}
from fastapi.middleware.gzip import GZipMiddleware
api.add_middleware(GZipMiddleware, minimum_size=0)
async def app(scope, receive, send):
    if scope["type"] == "http":
        scope["session"] = Request(scope).cookies
    await api(scope, receive, send)
""",
    "with_django.py": f"""{PYTHON}
from types import SimpleNamespace
from django.conf import settings
settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test", KVORUM={{"target": target}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    MIDDLEWARE=["django.middleware.gzip.GZipMiddleware", __name__ + ".login"],
)
def login(view):
    def with_user(request):
        user = request.COOKIES.get("user")
        request.user = SimpleNamespace(pk=user, is_authenticated=bool(user))
        return view(request)
    return with_user
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.urls import path
asgi, wsgi = get_asgi_application(), get_wsgi_application()
{DJANGO}
urlpatterns = [path("answers/<uuid:id>", answer_view)]
""",
    "with_flask.py": f"""{PYTHON}store = kvorum.open_sync(target)
{FLASK}
app.secret_key = "test"
app.before_request(lambda: session.update(user=request.cookies.get("user")))
""",
    "with-express.js": f"""{JAVASCRIPT}
import compression from "compression";
import express from "express";
const app = express().use(compression({{ threshold: 0 }}), (request, _, next) => {{
  request.session = {{ user: userIn(request.get("cookie")) }};
  next();
}});
{EXPRESS}
app.listen(process.argv[2], "127.0.0.1");
""",
    "with-hono.js": f"""{JAVASCRIPT}
import {{ serve }} from "@hono/node-server";
import {{ Hono }} from "hono";
import {{ compress }} from "hono/compress";
const app = new Hono().use(compress({{ threshold: 0 }}));
{HONO}
serve({{ fetch: app.fetch, port: process.argv[2], hostname: "127.0.0.1" }});
""",
    "app/answers/[id]/route.js": JAVASCRIPT + NEXT,
}
GUNICORN = "gunicorn --threads 8 --bind 127.0.0.1:{port}"
SERVERS = {
    "fastapi": "uvicorn with_fastapi:app --port {port}",
    "django-asgi": "uvicorn with_django:asgi --port {port}",
    "django-wsgi": f"{GUNICORN} with_django:wsgi",
    "flask": f"{GUNICORN} with_flask:app",
    "express": "node with-express.js {port}",
    "hono": "node with-hono.js {port}",
    "next": "node node_modules/.bin/next start --hostname 127.0.0.1 --port {port}",
}


@dataclass(frozen=True)
class Site:
    folder: Path
    variables: dict[str, str]

    @contextmanager
    def running(self, command: str) -> Iterator[None]:
        """The program is killed at the end of the block."""
        process = subprocess.Popen(
            command.split(), cwd=self.folder, env=self.variables, start_new_session=True
        )
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    @contextmanager
    def serving(self, ports: dict[str, int]) -> Iterator[None]:
        with ExitStack() as servers:
            for name, command in SERVERS.items():
                servers.enter_context(self.running(command.format(port=ports[name])))
            yield

    @contextmanager
    def nginx(self, upstreams: dict[int, int]) -> Iterator[None]:
        kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
        settings = [f"{kind}_temp_path {kind};" for kind in kinds] + [
            f"server {{ listen 127.0.0.1:{port};"
            f" location / {{ proxy_pass http://127.0.0.1:{upstream}; }} }}"
            for port, upstream in upstreams.items()
        ]
        (self.folder / "nginx.conf").write_text(
            "daemon off; master_process off; pid nginx.pid; events {}"
            f" http {{ access_log off; {' '.join(settings)} }}"
        )
        with self.running(f"nginx -e nginx.log -p {self.folder} -c nginx.conf"):
            yield


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not shutil.which("nginx"):
        missing("no nginx here: apt-get install nginx")
    root = tmp_path_factory.mktemp("live")
    install(folder := root / "project", root / "checkout")
    subprocess.run(f"npm install --no-audit {PACKAGES}".split(), cwd=folder, check=True)
    for name, code in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(code)
    variables = os.environ | {"NEXT_TELEMETRY_DISABLED": "1", "NODE_ADDRESS": "127.0.0.1:1"}
    subprocess.run(
        ["node", "node_modules/.bin/next", "build"], cwd=folder, env=variables, check=True
    )
    return folder


class Listener:
    """An HTTP client that does what the page does."""

    def __init__(self) -> None:
        self.text = self.last_event = self._last_id = ""
        self.connections = 0

    async def listen(self, http: httpx.AsyncClient, url: str) -> None:
        while self.last_event not in ("end", "expired"):
            with suppress(httpx.TransportError):
                async with http.stream(
                    "GET", url, headers={"Last-Event-ID": self._last_id}
                ) as sent:
                    if sent.status_code != 502:
                        self.connections += 1
                        await self._receive(sent.raise_for_status())
            await asyncio.sleep(0.5)

    async def _receive(self, response: httpx.Response) -> None:
        rest = ""
        async for chunk in response.aiter_text():
            for event in parse_events(rest + chunk):
                self.last_event, self._last_id = (
                    event.get("event", ""),
                    event.get("id", self._last_id),
                )
                if self.last_event == "reset":
                    self.text = ""
                elif not self.last_event:
                    self.text += json.loads(event["data"])
            rest = (rest + chunk).rpartition("\n\n")[2]


@asynccontextmanager
async def opened(browser: Browser, url: str, id: str) -> AsyncIterator[Page]:
    async with await browser.new_page() as page:
        await page.context.add_cookies([{"name": "user", "value": "ann", "url": url}])
        await page.route(
            f"{url}/", lambda route: route.fulfill(body=PAGE, content_type="text/html")
        )
        await page.goto(f"{url}/")
        await page.evaluate("(id) => show(id)", id)
        yield page


async def test_each_page_shows_exactly_the_last_attempt(
    project: Path, empty_cluster: LocalCluster
) -> None:
    async def all_show(text: str, event: str, state: str) -> None:
        for name in SERVERS:
            print("waiting for", name, text, state)
            one = listeners[name]
            await eventually(lambda one=one: (one.text, one.last_event) == (text, event))
            await expect(pages[name].locator("#state")).to_contain_text(state)
            assert await pages[name].text_content("#answer") == text

    async def say(*tokens: str | None) -> None:
        for token in tokens:
            await kv.put("token:next", token)

    async def all_answer() -> bool:
        with suppress(httpx.TransportError):
            return all([(await http.get(url)).status_code == 404 for url in urls.values()])
        return False

    await empty_cluster.up(nodes=1, base_port=0)
    site = Site(
        project,
        os.environ
        | {"KVORUM_TARGET": empty_cluster.target, "NODE_ADDRESS": empty_cluster.nodes[0].address}
        | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        | dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(project))
        | {"NEXT_TELEMETRY_DISABLED": "1"},
    )
    ports, fronts = (dict(zip(SERVERS, free_ports(len(SERVERS)), strict=True)) for _ in range(2))
    urls = {name: f"http://127.0.0.1:{port}" for name, port in fronts.items()}
    worker = "kvorum queue work questions worker:write_answer --lease 10"
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        kv, browser = await enter(kvorum.open(empty_cluster.target)), await enter(chromium())
        options = {"timeout": None, "trust_env": False, "verify": NO_AUTHORITIES}
        http = await enter(httpx.AsyncClient(headers={"Cookie": "user=ann"}, **options))
        tasks = await enter(asyncio.TaskGroup())
        stack.enter_context(site.nginx({fronts[name]: ports[name] for name in SERVERS}))

        with site.serving(ports):
            with site.running(worker):
                await until("all servers answer", all_answer)
                answer_id = (await http.post(f"{urls['fastapi']}/answers?question=Pay")).json()
                listeners, pages = {name: Listener() for name in SERVERS}, {}
                for name, url in urls.items():
                    tasks.create_task(listeners[name].listen(http, f"{url}/answers/{answer_id}"))
                    pages[name] = await enter(opened(browser, url, answer_id))
                    anonymous = await http.get(f"{url}/answers/{answer_id}", headers={"Cookie": ""})
                    assert anonymous.status_code in (302, 401)
                    for path, user in ((answer_id, "bob"), (uuid4(), "ann")):
                        other = await http.get(
                            f"{url}/answers/{path}", headers={"Cookie": f"user={user}"}
                        )
                        assert [one["event"] for one in parse_events(other.text)] == [
                            "reset",
                            "expired",
                        ]
                await until("the first attempt runs", lambda: kv.get("ready"))
                await say("Do ", "pay")
                await all_show("Do pay", "", "Writing")
            await kv.delete("ready")
            await all_show("Do pay", "failed", "Interrupted")

            stack.enter_context(site.running(worker))
            await until("the second attempt runs", lambda: kv.get("ready"))
            await say("<b>Do ")
            await all_show("<b>Do ", "", "Writing")

        await say("not\n\n")  # No web server is running.
        for page in pages.values():  # The browser gets the status 502, and gives up.
            async with page.expect_response(lambda response: response.status == 502):
                pass
        with site.serving(ports):
            await until("all servers answer", all_answer)
            await all_show("<b>Do not\n\n", "", "Writing")
            await asyncio.sleep(PROXY_TIMEOUT_SECONDS + 3)
            await say("pay.", None)
            await all_show("<b>Do not\n\npay.", "end", "Complete")
    assert {name: one.connections for name, one in listeners.items()} == dict.fromkeys(SERVERS, 2)
