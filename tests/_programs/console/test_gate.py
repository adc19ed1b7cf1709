"""The security rules of the console, over HTTP."""

import re
import socket
from importlib.resources import files

import httpx
import pytest

from kvorum import KV
from kvorum._programs.console import context
from kvorum._programs.console.app import PAGES, create_app
from kvorum._programs.console.context import Console
from kvorum._programs.console.gate import HEADERS, Secrets
from tests.support.web.consoles import ORIGIN, web_client

ROUTES = [route for page in PAGES for route in page.routes]
POSTS = [route.path for route in ROUTES if "POST" in route.methods] or ["/"]


def stranger(kv: KV, secret: Secrets, host: str = "127.0.0.1") -> httpx.AsyncClient:
    """A client without the cookie."""
    app = create_app(Console(kv, "the-target"), secret, host)
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    return httpx.AsyncClient(transport=transport, base_url=ORIGIN)


async def test_every_page_needs_the_cookie(memory: KV) -> None:
    secret = Secrets()
    client = stranger(memory, secret)
    for path in ("/health", "/nowhere", *(route.path for route in ROUTES)):
        for method in ("GET", "POST"):
            answer = await client.request(method, path, headers={"Origin": ORIGIN})
            assert answer.status_code == 401
            assert "the-target" not in answer.text
    for wrong in (secret.token, Secrets().cookie, ""):
        answer = await client.get("/", headers={"Cookie": f"kvorum-console-7900={wrong}"})
        assert answer.status_code == 401
    assert (await client.get("/static/%2e%2e/gate.py")).status_code == 404


async def test_a_request_without_the_cookie_gets_no_page_of_the_application(memory: KV) -> None:
    """The page for a missing static file would otherwise show the target and the messages."""
    answer = await stranger(memory, Secrets()).get("/static/missing.css")
    assert answer.status_code == 404
    assert "the-target" not in answer.text


async def test_the_token_is_exchanged_for_a_cookie_and_leaves_the_address(memory: KV) -> None:
    secret = Secrets()
    client = stranger(memory, secret)
    for wrong in ("", "ä", secret.cookie, secret.token[:-1]):
        answer = await client.get("/", params={"token": wrong}, follow_redirects=True)
        assert (answer.status_code, answer.url, dict(client.cookies)) == (401, f"{ORIGIN}/", {})

    answer = await client.get("/keys", params={"prefix": "a b", "token": secret.token})
    assert (answer.status_code, answer.headers["location"]) == (303, "/keys?prefix=a+b")
    cookie, *attributes = answer.headers["set-cookie"].split("; ")
    assert cookie == f"kvorum-console-7900={secret.cookie}"
    assert sorted(attributes) == ["HttpOnly", "Path=/", "SameSite=strict"]
    page = await client.get("/")
    assert page.status_code == 200
    assert secret.token not in page.text
    assert secret.cookie not in page.text


async def test_the_token_for_the_command_line_of_a_browser_works_once(memory: KV) -> None:
    secret = Secrets()
    address = f"/?token={secret.single_use_token()}"
    assert "set-cookie" in (await stranger(memory, secret).get(address)).headers
    assert "set-cookie" not in (await stranger(memory, secret).get(address)).headers


@pytest.mark.parametrize("path", ["//other.test/", "/%2Fother.test/", "/%5Cother.test/"])
async def test_the_exchange_does_not_redirect_to_another_host(memory: KV, path: str) -> None:
    answer = await stranger(memory, Secrets()).get(f"{ORIGIN}{path}?token=x")
    assert re.fullmatch(r"/(%5C)?other\.test/", answer.headers["location"])


@pytest.mark.parametrize(
    ("listening", "host", "is_accepted"),
    [
        ("127.0.0.1", "localhost:7900", True),
        ("127.0.0.1", "[::1]:8000", True),  # through a tunnel
        ("127.0.0.1", "rebound.test:7900", False),
        ("127.0.0.1", "127.0.0.1.rebound.test:7900", False),
        ("127.0.0.1", "rebound.test@127.0.0.1:7900", False),
        ("127.0.0.1", "192.0.2.1:7900", False),
        ("127.0.0.1", "", False),
        ("0.0.0.0", "192.0.2.1:7900", True),
        ("0.0.0.0", "rebound.test:7900", False),
        ("Office.test", "office.test:7900", True),
    ],
)
async def test_the_host_is_checked(
    memory: KV, listening: str, host: str, is_accepted: bool
) -> None:
    secret = Secrets()
    client = stranger(memory, secret, listening)
    answer = await client.get(f"/?token={secret.token}", headers={"Host": host})
    assert answer.status_code == (303 if is_accepted else 421)


@pytest.mark.parametrize(
    "origin", [None, "null", "http://other.test", "http://127.0.0.1:8000", "https://127.0.0.1:7900"]
)
async def test_a_post_needs_the_origin_of_the_console(
    web: httpx.AsyncClient, origin: str | None
) -> None:
    del web.headers["Origin"]
    for path in POSTS:
        answer = await web.post(path, headers={"Origin": origin} if origin else {})
        assert (answer.status_code, "other sites" in answer.text) == (403, True)


async def test_other_sites_can_only_link_to_a_page(web: httpx.AsyncClient) -> None:
    del web.headers["Origin"]
    for site in ("same-site", "cross-site"):
        for use, status in {"document": 200, "iframe": 403, "script": 403, "empty": 403}.items():
            answer = await web.get("/", headers={"Sec-Fetch-Site": site, "Sec-Fetch-Dest": use})
            assert answer.status_code == status
    assert (await web.get("/", headers={"Origin": "http://127.0.0.1:8000"})).status_code == 403


async def test_only_post_changes_data(web: httpx.AsyncClient, memory: KV) -> None:
    revision = await memory.put("a", 1)
    fields = {"key": "a", "prefix": "a", "name": "a", "value": "2", "revision": revision}
    for route in ROUTES:
        await web.get(route.path, params=fields)
    for method in ("PUT", "DELETE", "PATCH", "OPTIONS"):
        assert (await web.request(method, POSTS[0], data=fields)).status_code == 405
    assert (await memory.list()).revision == revision


async def test_a_request_cannot_choose_the_target(web: httpx.AsyncClient) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        other.setblocking(False)
        address = f"127.0.0.1:{other.getsockname()[1]}"
        fields = dict.fromkeys(("target", "host", "address", "node", "url", "name"), address)
        for route in ROUTES:
            await web.get(route.path, params=fields)
            await web.post(route.path, data=fields)
        with pytest.raises(BlockingIOError):
            other.accept()


async def test_read_only_mode_refuses_every_post(memory: KV) -> None:
    async with web_client(memory, read_only=True) as web:
        for path in POSTS:
            answer = await web.post(path)
            assert (answer.status_code, "is read-only" in answer.text) == (403, True)


async def test_every_response_has_the_policy_and_no_cors_headers(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = Secrets()
    client = stranger(memory, secret)
    paths = ("/", f"/?token={secret.token}", "/", "/nowhere", "/static/console.js")
    answers = [await client.get(path, headers={"Origin": ORIGIN}) for path in paths]
    answers.append(await client.options("/", headers={"Origin": "http://other.test"}))
    monkeypatch.setattr(memory, "list", None)
    answers.append(await client.get("/"))
    assert [answer.status_code for answer in answers] == [401, 303, 200, 404, 200, 403, 500]
    for answer in answers:
        assert {name: answer.headers[name] for name in HEADERS} == HEADERS
        assert not any(name.startswith("access-control") for name in answer.headers)
    assert answers[2].headers["cache-control"] == "no-store"
    policy = answers[2].headers["content-security-policy"]
    assert policy.startswith("default-src 'none';")
    assert set(re.findall(r" (?![a-z-]+ ')([^ ;]+)", policy)) == {"'none'", "'self'"}


def test_templates_and_scripts_cannot_turn_text_into_markup_or_load_from_other_hosts() -> None:
    assert context.TEMPLATES.autoescape is True
    forbidden = re.compile(
        r"\|\s*safe\b|autoescape|\b(inner|outer|insertAdjacent)HTML|\sstyle=\"[^\"]|<style"
        r"|(src=\"|url\(|from \")(https?:)?//"
    )
    for folder in ("templates", "static"):
        for file in (files("kvorum._programs.console") / folder).rglob("*.*"):
            assert not forbidden.search(file.read_text()), file
