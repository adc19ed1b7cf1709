"""The limit of one route answers like the middleware, wherever the application is served."""

import httpx
import pytest
from fastapi import APIRouter, Depends, FastAPI, Request, WebSocket
from starlette.requests import HTTPConnection
from starlette.responses import PlainTextResponse

import kvorum
from kvorum import KV
from kvorum.integrations.starlette import (
    RateLimitDependency,
    RateLimitMiddleware,
    RequestRefused,
    client_address,
    refusal_response,
    route_path,
)
from kvorum.patterns import RateLimiter
from tests.integrations.asgi import client_of
from tests.support.client.outages import unreachable_target


def site(*dependencies, handler=True) -> FastAPI:
    app, router = FastAPI(), APIRouter(dependencies=[Depends(one) for one in dependencies])
    if handler:
        app.add_exception_handler(RequestRefused, refusal_response)

    @router.post("/login")
    def log_in() -> str:
        return "welcome"

    @router.websocket("/socket")
    async def talk(socket: WebSocket) -> None:
        await socket.accept()

    @app.get("/health")
    async def health(request: Request) -> str:
        return route_path(request)

    app.include_router(router)
    return app


async def logins(app, count=3) -> list[tuple[int, dict[str, str], bytes]]:
    async with client_of(app) as client:
        answers = [await client.post("/login") for _ in range(count)]
    return [(answer.status_code, dict(answer.headers), answer.content) for answer in answers]


BUSY = PlainTextResponse("busy", 420)


@pytest.mark.parametrize("options", [{}, {"refusal": lambda *_: BUSY}], ids=["default", "constant"])
async def test_the_responses_are_those_of_the_middleware(kv: KV, options) -> None:
    limiter = RateLimiter(kv, "logins", limit=1, window=3600)

    async def answers(app):
        await limiter.reset("192.0.2.1")
        found = await logins(app)
        for status, headers, _ in found:  # Only these seconds depend on the speed of the test.
            headers["ratelimit"], _, seconds = headers["ratelimit"].partition(";t=")
            assert headers.pop("retry-after", None) == (None if status == 200 else seconds)
        return found

    expected = await answers(RateLimitMiddleware(site(), limiter=limiter, **options))
    assert [status for status, *_ in expected] == [200, *[420 if options else 429] * 2]
    assert expected[1] == expected[2]
    dependency = RateLimitDependency(limiter=limiter, **options)
    assert await answers(site(dependency)) == expected

    plain = await answers(site(dependency, handler=False))
    for (status, headers, _), (wanted, wanted_headers, _) in zip(plain, expected, strict=True):
        assert (status, headers["ratelimit"]) == (wanted, wanted_headers["ratelimit"])


@pytest.mark.parametrize(("choice", "status"), [("allow", 200), ("refuse", 503)])
async def test_an_outage_has_the_same_effect(choice, status, caplog) -> None:
    with unreachable_target() as target:
        async with kvorum.open(target) as away:
            limiter = RateLimiter(away, "logins", limit=1, window=60)
            options = {"limiter": limiter, "timeout": 0.2, "on_unavailable": choice}
            found = await logins(site(RateLimitDependency(**options)))
            assert caplog.text.count("rate limits: the store is unavailable") == 1
            assert found == await logins(RateLimitMiddleware(site(), **options))
    assert [one for one, *_ in found] == [status] * 3


@pytest.mark.parametrize("root", ["", "/api"])
@pytest.mark.parametrize("mount", ["", "/v1"])
async def test_a_root_path_or_a_mount_changes_nothing(kv: KV, root: str, mount: str) -> None:
    app = site(RateLimitDependency(limiter=RateLimiter(kv, "logins", limit=2, window=600)))
    app.add_middleware(
        RateLimitMiddleware,
        limiter=RateLimiter(kv, "all", limit=4, window=600),
        identify=lambda given: None if route_path(given) == "/health" else client_address(given),
    )
    if mount:
        inner, app = app, FastAPI()
        app.mount(mount, inner)
    transport = httpx.ASGITransport(app, root_path=root)
    async with httpx.AsyncClient(
        transport=transport, base_url=f"http://a.test{root}{mount}"
    ) as web:
        assert [(await web.get("/health")).json() for _ in range(5)] == ["/health"] * 5
        answers = [await web.post("/login") for _ in range(3)]
    assert [answer.status_code for answer in answers] == [200, 200, 429]
    assert answers[0].headers["RateLimit-Policy"] == '"logins";q=2;w=600, "all";q=4;w=600'
    assert answers[2].json()["violated-policies"] == ["logins"]


@pytest.mark.parametrize("path", ["/login", "/apiary"])
def test_a_path_from_which_a_proxy_has_removed_the_root_is_unchanged(path: str) -> None:
    assert route_path(HTTPConnection({"type": "http", "path": path, "root_path": "/api"})) == path


async def test_a_websocket_is_limited_when_it_is_opened(kv: KV) -> None:
    app = site(RateLimitDependency(limiter=RateLimiter(kv, "sockets", limit=1, window=600)))
    sent = []

    async def receive():
        return {"type": "websocket.connect"}

    async def send(message):
        sent.append((message["type"], message.get("code")))

    for _ in range(2):
        scope = {"type": "websocket", "path": "/socket", "headers": [], "query_string": b""}
        await app(scope, receive, send)
    assert sent == [("websocket.accept", None), ("websocket.close", 1013)]


async def test_by_default_no_request_reaches_the_view_uncounted(kv: KV) -> None:
    limiter = RateLimiter(kv, "logins", limit=1, window=3600)
    app = site(limit := RateLimitDependency(limiter=limiter))
    app.options("/login", dependencies=[Depends(limit)])(lambda: "welcome")
    preflight = {"Origin": "https://shop.test", "Access-Control-Request-Method": "POST"}
    async with client_of(app) as client:
        answers = [await client.options("/login", headers=preflight) for _ in range(2)]
        await kv.close()
        answers.append(await client.post("/login"))
    assert [answer.status_code for answer in answers] == [200, 429, 503]


def test_identify_is_not_ignored() -> None:
    with pytest.raises(kvorum.InvalidArgument, match="identify has no effect"):
        RateLimitDependency(checks=lambda _: [], identify=lambda _: "ann")
