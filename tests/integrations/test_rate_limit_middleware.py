"""Rate limits of requests: the status 429, the headers of the draft, and errors of the store."""

import logging
import os
import re
from collections.abc import Iterable
from math import ceil

import pytest
from fastapi import FastAPI
from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import HTTPConnection, Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route, WebSocketRoute
from starlette.types import ASGIApp, Message
from starlette.websockets import WebSocket

import kvorum
from kvorum import KV, InvalidArgument, limits
from kvorum.integrations.starlette import (
    Check,
    RateLimitMiddleware,
    SessionMiddleware,
    client_address,
    too_many_requests,
)
from kvorum.patterns import RateDecisions, RateLimiter, SessionStore
from tests.integrations.asgi import bare_response, client_of
from tests.support.client.round_trips import RoundTrips


async def hello(request: Request) -> Response:
    return PlainTextResponse("hello")


async def echo(socket: WebSocket) -> None:
    await socket.accept()
    await socket.send_text("hello")
    await socket.close()


def application() -> Starlette:
    return Starlette(routes=[Route("/", hello), WebSocketRoute("/echo", echo)])


async def test_an_allowed_request_needs_one_round_trip_and_returns_what_remains(
    kv: KV, round_trips: RoundTrips
) -> None:
    limiter = RateLimiter(kv, "api", limit=2, window=60)
    async with client_of(RateLimitMiddleware(application(), limiter=limiter)) as client:
        answer = await client.get("/")
    assert (answer.status_code, answer.text) == (200, "hello")
    assert answer.headers["RateLimit-Policy"] == '"api";q=2;w=60'
    assert answer.headers["RateLimit"] == '"api";r=1;t=60'
    assert "Retry-After" not in answer.headers
    assert round_trips.requests == ["txn"]


async def test_a_refused_request_gets_429_with_whole_seconds_rounded_up(kv: KV) -> None:
    waits: list[float] = []

    def refusal(connection: HTTPConnection, decisions: RateDecisions) -> Response:
        waits.append(decisions.retry_after)
        return too_many_requests(connection, decisions)

    limited = RateLimitMiddleware(
        application(), limiter=RateLimiter(kv, "api", limit=1, window=60.5), refusal=refusal
    )
    async with client_of(limited) as client:
        await client.get("/")
        answer = await client.get("/")
    assert answer.status_code == 429
    whole = str(ceil(waits[0]))
    assert answer.headers["Retry-After"] == whole
    assert answer.headers["RateLimit"] == f'"api";r=0;t={whole}'
    # 60.5 is not a whole number, which the header needs.
    assert answer.headers["RateLimit-Policy"] == '"api";q=1'
    assert answer.headers["Content-Type"] == "application/problem+json"
    assert answer.json()["violated-policies"] == ["api"]


async def test_clients_have_separate_limits(kv: KV) -> None:
    limited = RateLimitMiddleware(application(), limiter=RateLimiter(kv, "api", limit=1, window=60))
    for address in ("192.0.2.1", "192.0.2.2", "2001:db8::1"):
        async with client_of(limited, address) as client:
            assert (await client.get("/")).status_code == 200
            assert (await client.get("/")).status_code == 429
    async with client_of(limited, "2001:db8::2") as client:  # in the same network
        assert (await client.get("/")).status_code == 429


@pytest.mark.parametrize("prefix", ["::ffff:", "64:ff9b::"])
async def test_ipv4_clients_of_an_ipv6_server_have_separate_limits(kv: KV, prefix: str) -> None:
    limited = RateLimitMiddleware(application(), limiter=RateLimiter(kv, "api", limit=1, window=60))
    for address in ("192.0.2.1", "192.0.2.2"):
        async with client_of(limited, prefix + address) as client:
            assert (await client.get("/")).status_code == 200
        async with client_of(limited, address) as client:  # at a server with only IPv4
            assert (await client.get("/")).status_code == 429


async def test_a_client_without_an_identifier_has_no_limit(kv: KV, round_trips: RoundTrips) -> None:
    limiter = RateLimiter(kv, "api", limit=1, window=60)
    limited = RateLimitMiddleware(
        application(), limiter=limiter, identify=lambda connection: connection.headers.get("key")
    )
    async with client_of(limited) as client:
        for _ in range(3):
            answer = await client.get("/")
            assert answer.status_code == 200
            assert "RateLimit" not in answer.headers
    assert round_trips.count == 0


async def test_a_client_can_be_identified_by_its_session(kv: KV) -> None:
    async def user_or_address(connection: HTTPConnection) -> str:
        session = await connection.state.session.load()
        return client_address(connection) if session is None else session.user

    async def log_in(request: Request) -> Response:
        await request.state.session.login("ann")
        return PlainTextResponse("welcome")

    app = Starlette(routes=[Route("/", hello), Route("/login", log_in)])
    limiter = RateLimiter(kv, "api", limit=1, window=60)
    app.add_middleware(RateLimitMiddleware, limiter=limiter, identify=user_or_address)
    app.add_middleware(SessionMiddleware, store=SessionStore(kv, ttl=60))  # added last, runs first
    async with client_of(app) as client:
        answers = [await client.get(path) for path in ("/login", "/", "/")]
    assert [answer.status_code for answer in answers] == [200, 200, 429]


@pytest.mark.parametrize("identifier", ["", "x" * limits.MAX_KEY_BYTES, "\udc80"])
async def test_an_identifier_may_be_any_text(kv: KV, identifier: str) -> None:
    limited = RateLimitMiddleware(
        application(),
        limiter=RateLimiter(kv, "api", limit=1, window=60),
        identify=lambda connection: identifier if "x" in connection.headers else "another",
    )
    async with client_of(limited) as client:
        assert (await client.get("/", headers={"X": "1"})).status_code == 200
        assert (await client.get("/", headers={"X": "1"})).status_code == 429
        assert (await client.get("/")).status_code == 200


async def test_the_time_in_the_header_is_never_later_than_retry_after(
    kv: KV,
) -> None:
    evenly = RateLimiter(kv, "evenly", limit=60, window=60_000, algorithm="gcra", burst=3)
    hourly = RateLimiter(kv, "hourly", limit=100, window=3600)
    limited = RateLimitMiddleware(
        application(), checks=lambda connection: [(evenly, "ann", 1), (hourly, "ann", 1)]
    )
    async with client_of(limited) as client:
        answers = [await client.get("/") for _ in range(4)]
    assert [answer.status_code for answer in answers] == [200, 200, 200, 429]
    # Three events are taken. All of them are available again after 3,000 seconds, and the next
    # one after 1,000.
    pattern = r'"evenly";r=0;t=(1000|9\d\d), "hourly";r=97;t=3[56]\d\d'
    assert re.fullmatch(pattern, answers[2].headers["RateLimit"])
    retry_after = answers[3].headers["Retry-After"]
    assert 0 < int(retry_after) <= 1000
    assert answers[3].headers["RateLimit"] == f'"evenly";r=0;t={retry_after}, "hourly";r=97'


async def test_a_preflight_request_takes_nothing_and_a_refusal_has_cors_headers(kv: KV) -> None:
    app = Starlette(routes=[Route("/", hello, methods=["PUT"])])
    app.add_middleware(
        CORSMiddleware,
        allow_origins=["https://a.test"],
        allow_methods=["PUT"],
        expose_headers=["Retry-After"],
    )
    app.add_middleware(RateLimitMiddleware, limiter=RateLimiter(kv, "api", limit=1, window=60))
    for one in (app, RateLimitMiddleware(app, limiter=RateLimiter(kv, "out", limit=1, window=60))):
        async with client_of(one, "192.0.2.7" if one is app else "192.0.2.8") as client:
            client.headers["Origin"] = "https://a.test"
            for _ in range(3):
                asked = {"Access-Control-Request-Method": "PUT"}
                assert (await client.options("/", headers=asked)).status_code == 200
            assert (await client.put("/")).status_code == 200
            refused = await client.put("/")
            assert refused.status_code == 429
            assert refused.headers["Access-Control-Allow-Origin"] == "https://a.test"
            assert refused.headers["Access-Control-Expose-Headers"] == "Retry-After"


async def test_a_response_can_omit_headers(kv: KV) -> None:
    limited = RateLimitMiddleware(bare_response, limiter=RateLimiter(kv, "api", limit=2, window=60))
    async with client_of(limited) as client:
        assert (await client.get("/")).headers["RateLimit"] == '"api";r=1;t=60'
    [accepted] = await messages_of_websocket(limited)
    assert accepted["type"] == "websocket.accept"
    assert b"ratelimit" in dict(accepted["headers"])


async def test_several_limits_are_taken_from_together_or_not_at_all(
    kv: KV, round_trips: RoundTrips
) -> None:
    users = RateLimiter(kv, 'a "user"', limit=5, window=60)
    addresses = RateLimiter(kv, "address", limit=2, window=1000, algorithm="gcra")

    def checks(connection: HTTPConnection) -> Iterable[Check]:
        yield users, "ann", 1
        yield addresses, client_address(connection), 1

    async with client_of(RateLimitMiddleware(application(), checks=checks)) as client:
        answers = [await client.get("/") for _ in range(3)]
    assert round_trips.count == 3
    assert [answer.status_code for answer in answers] == [200, 200, 429]
    policy = r'"a \"user\"";q=5;w=60, "address";q=2;w=1000'
    assert {answer.headers["RateLimit-Policy"] for answer in answers} == {policy}
    assert answers[2].json()["violated-policies"] == ["address"]
    assert 400 <= int(answers[2].headers["Retry-After"]) <= 500
    assert (await users.peek("ann")).remaining == 3  # the refused request took nothing


async def test_nested_limits_are_all_in_the_headers(kv: KV) -> None:
    inner = RateLimitMiddleware(application(), limiter=RateLimiter(kv, "in", limit=1, window=60))
    outer = RateLimitMiddleware(inner, limiter=RateLimiter(kv, "out", limit=2, window=60))
    async with client_of(outer) as client:
        answer = await client.get("/")
        assert answer.headers["RateLimit"] == '"in";r=0;t=60, "out";r=1;t=60'
        answer = await client.get("/")
        assert (answer.status_code, answer.json()["violated-policies"]) == (429, ["in"])
        answer = await client.get("/")
        assert (answer.status_code, answer.json()["violated-policies"]) == (429, ["out"])
        assert len(answer.headers.get_list("Retry-After")) == 1


async def test_the_application_gets_the_decisions_and_can_create_the_refusal(kv: KV) -> None:
    async def left(request: Request) -> Response:
        decisions: RateDecisions = request.state.rate_limits
        return PlainTextResponse(str(decisions.tightest.remaining))

    def sorry(connection: HTTPConnection, decisions: RateDecisions) -> Response:
        return PlainTextResponse("sorry", 429)

    limited = RateLimitMiddleware(
        Starlette(routes=[Route("/", left)]),
        limiter=RateLimiter(kv, "api", limit=1, window=60),
        refusal=sorry,
    )
    async with client_of(limited) as client:
        assert (await client.get("/")).text == "0"
        answer = await client.get("/")
    assert (answer.status_code, answer.text) == (429, "sorry")
    assert "Retry-After" in answer.headers


async def test_on_unavailable_decides_when_the_store_is_unavailable(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.WARNING):
        async with kvorum.open("kvorum://127.0.0.1:1") as away:
            limiter = RateLimiter(away, "api", limit=1, window=60)
            allows = RateLimitMiddleware(application(), limiter=limiter, timeout=0.2)
            refuses = RateLimitMiddleware(
                application(), limiter=limiter, timeout=0.2, on_unavailable="refuse"
            )
            async with client_of(allows) as client:
                answers = [await client.get("/") for _ in range(2)]
            assert [answer.status_code for answer in answers] == [200, 200]
            assert "RateLimit" not in answers[0].headers
            async with client_of(refuses) as client:
                answer = await client.get("/")
            assert (answer.status_code, answer.headers["Retry-After"]) == (503, "1")
    said = [record.getMessage() for record in caplog.records if "rate limits" in record.message]
    assert [message.split(": ")[1] for message in said] == [
        "the store is unavailable, requests pass without limits",
        "the store is unavailable, requests are refused",
    ]


async def test_a_full_store_refuses_a_blocked_client_and_logs_once_that_others_pass(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("shop", quota=50_000)
        limiter = RateLimiter(root.namespace("shop"), "api", limit=1, window=3600)
        await limiter.check("ann")
        await limiter.kv.put("upload", os.urandom(50_000), type="bytes")
        app = RateLimitMiddleware(application(), limiter=limiter, identify=lambda c: c.url.query)
        async with client_of(app) as client:
            answers = [await client.get(f"/?{user}") for user in ("ann", "bob") * 3]
    assert [answer.status_code for answer in answers] == [429, 200] * 3
    [warning] = [message for message in caplog.messages if "rate limits" in message]
    assert "the store is full, uncounted requests pass" in warning


async def test_errors_of_the_program_are_raised(kv: KV) -> None:
    limiter = RateLimiter(kv, "api", limit=1, window=60)
    costly = RateLimitMiddleware(application(), checks=lambda connection: [(limiter, "a", -1)])
    async with client_of(costly) as client:
        with pytest.raises(InvalidArgument):
            await client.get("/")
    with pytest.raises(InvalidArgument, match="not both"):
        RateLimitMiddleware(application())
    with pytest.raises(
        InvalidArgument, match=r"a RateLimiter of kvorum\.patterns, .*opening\.Opening$"
    ):
        RateLimitMiddleware(application(), limiter=kvorum.open("memory:"))  # type: ignore[arg-type]  # on purpose
    with pytest.raises(InvalidArgument, match="a timeout must be a number of seconds"):
        RateLimitMiddleware(application(), limiter=limiter, timeout="1")  # type: ignore[arg-type]  # on purpose
    with pytest.raises(InvalidArgument, match="allow or refuse"):
        RateLimitMiddleware(application(), limiter=limiter, on_unavailable="maybe")  # type: ignore[arg-type]  # on purpose


async def test_fastapi_with_a_limiter_from_the_lifespan(kv: KV) -> None:
    app = FastAPI()
    app.add_middleware(RateLimitMiddleware, limiter=lambda connection: connection.app.state.limiter)

    @app.get("/")
    async def root() -> str:
        return "hello"

    app.state.limiter = RateLimiter(kv, "api", limit=1, window=60)
    async with client_of(app) as client:
        assert (await client.get("/")).json() == "hello"
        assert (await client.get("/")).status_code == 429


async def test_a_websocket_is_limited_when_it_is_opened(kv: KV) -> None:
    limiter = RateLimiter(kv, "socket", limit=1, window=60)
    limited = RateLimitMiddleware(application(), limiter=limiter)
    opened = await messages_of_websocket(limited)
    assert [message["type"] for message in opened] == [
        "websocket.accept",
        "websocket.send",
        "websocket.close",
    ]
    assert (b"ratelimit", b'"socket";r=0;t=60') in opened[0]["headers"]
    [refused] = await messages_of_websocket(limited)
    assert (refused["type"], refused["code"]) == ("websocket.close", 1013)


async def messages_of_websocket(app: ASGIApp) -> list[Message]:
    """The messages that the application sends to the server, for a client that only listens."""
    sent: list[Message] = []

    async def receive() -> Message:
        return {"type": "websocket.connect"}

    async def send(message: Message) -> None:
        sent.append(message)

    scope = {
        "type": "websocket",
        "path": "/echo",
        "headers": [],
        "query_string": b"",
        "client": ("192.0.2.1", 50_000),
        "subprotocols": [],
    }
    await app(scope, receive, send)
    return sent


async def test_a_cost_above_the_limit_gets_429(kv: KV) -> None:
    limiter = RateLimiter(kv, "tokens", limit=10, window=60)
    app = RateLimitMiddleware(application(), checks=lambda _: [(limiter, "ann", 11)])
    async with client_of(app) as client:
        answer = await client.get("/")
    assert (answer.status_code, answer.headers["Retry-After"]) == (429, "60")
    assert "costs more than the limit" in answer.json()["detail"]
