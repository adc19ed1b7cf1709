"""`request.session`, from kvorum's middleware or from that of Starlette."""

from typing import Any
from unittest.mock import create_autospec, patch

import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware, sessions
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Mount, Route

from kvorum import KV, InvalidArgument, Unavailable
from kvorum.integrations.starlette import SessionMiddleware
from kvorum.patterns import SessionStore
from tests.integrations.asgi import client_of
from tests.support.client.round_trips import RoundTrips


async def view(request: Request) -> Response:
    """Carry out the steps in the query."""
    for step, value in request.query_params.multi_items():
        match step:
            case "add":
                request.session.setdefault("cart", []).append(value)
            case "clear":
                request.session.clear()
            case "theme":
                await request.state.session.update({"theme": value})
            case "login":
                await request.state.session.login(value)
            case "logout":
                await request.state.session.logout()
            case "stream":
                return StreamingResponse(iter(["a", "b"]))
    return JSONResponse(request.session)


def site(*middleware: Middleware) -> Starlette:
    return Starlette(routes=[Route("/", view)], middleware=middleware)


def ours(kv: KV, **options: Any) -> Middleware:
    return Middleware(SessionMiddleware, store=SessionStore(kv, ttl=3600), **options)


THEIRS = Middleware(sessions.SessionMiddleware, secret_key="test")


async def test_only_changed_fields_are_saved(kv: KV, round_trips: RoundTrips) -> None:
    async with client_of(site(ours(kv, request_session=True))) as client:
        assert ((await client.get("/")).cookies, round_trips.count) == ({}, 0)
        for steps, expected in [
            ("add=a&login=ann&add=b", {"cart": ["a", "b"]}),
            ("theme=dark&add=c", {"cart": ["a", "b", "c"], "theme": "dark"}),
            ("add=d&login=bob&add=e", {"cart": ["e"]}),
            ("add=f&logout&add=g", {"cart": ["g"]}),
        ]:
            await client.get(f"/?{steps}")
            round_trips.reset()
            if steps.startswith("theme"):  # The first use of a replaced token refreshes it.
                assert ((await client.get("/")).json(), round_trips.count) == (expected, 2)
                round_trips.reset()
            assert ((await client.get("/")).json(), round_trips.count) == (expected, 1)
        await client.get("/?clear")
        round_trips.reset()
        assert ((await client.get("/")).json(), round_trips.count) == ({}, 0)


@pytest.mark.parametrize("steps", ["add=a", "add=a&stream"])
async def test_a_change_that_is_not_saved_is_no_success(kv: KV, steps: str) -> None:
    async with client_of(site(ours(kv, request_session=True))) as client:
        with patch.object(SessionStore, "create", side_effect=Unavailable("no")):
            assert (await client.get(f"/?{steps}")).status_code == 503


async def test_the_cookie_follows_the_token_even_if_a_change_is_not_saved(kv: KV) -> None:
    async with client_of(site(ours(kv, request_session=True))) as client:
        with patch.object(SessionStore, "update", side_effect=Unavailable("no")):
            assert (await client.get("/?add=a&login=ann&add=b")).status_code == 503
        assert (await client.get("/")).json() == {"cart": ["a"]}
        with patch.object(SessionStore, "create", side_effect=Unavailable("no")):
            assert (await client.get("/?logout&add=bye")).status_code == 503
        assert not client.cookies


async def test_the_store_can_be_a_subclass_or_a_mock(kv: KV) -> None:
    class Logins(SessionStore):
        kv = name = property(lambda _: "of the program")

    logins, mock = Logins(kv, ttl=3600), create_autospec(SessionStore, instance=True)
    mock.create.return_value = await logins.create("ann")
    mock.rotate.return_value, mock.refresh.return_value = mock.create.return_value
    for store in logins, mock:
        own = Middleware(SessionMiddleware, store=store, request_session=True)
        async with client_of(site(own)) as client:
            assert (await client.get("/?login=ann")).cookies
            assert (await client.get("/?add=a")).cookies


async def test_the_dict_of_another_middleware_is_not_replaced(kv: KV) -> None:
    async with client_of(site(THEIRS, ours(kv, request_session=True))) as client:
        with pytest.raises(InvalidArgument, match="another middleware"):
            await client.get("/")


@pytest.mark.parametrize(("cookie", "warnings"), [("session", 1), ("login", 0)])
async def test_two_middlewares_with_one_cookie_cause_a_warning(
    kv: KV, cookie: str, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    own = ours(kv, cookie=cookie)
    mounting = Starlette(routes=[Mount("/", site(THEIRS))], middleware=[own])
    for app in site(own, THEIRS), site(THEIRS, own), mounting:
        caplog.clear()
        async with client_of(app) as client:
            for _ in range(2):
                await client.get("/?add=a")
        assert (
            caplog.text.count("two session middlewares") == caplog.text.count("cookie=") == warnings
        )
