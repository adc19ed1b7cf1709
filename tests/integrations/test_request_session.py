"""`request.session`, from kvorum's middleware or from that of Starlette."""

from base64 import urlsafe_b64decode
from contextlib import nullcontext
from copy import copy, deepcopy
from functools import partial
from typing import Any
from unittest.mock import create_autospec, patch

import pytest
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware import Middleware, sessions
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Mount, Route

from kvorum import KV, InvalidArgument, Unavailable
from kvorum.integrations.starlette import RequestSession, SessionMiddleware
from kvorum.patterns import SessionStore
from kvorum.patterns.sessions.tokens import Token
from tests.integrations.asgi import client_of
from tests.support.client.round_trips import RoundTrips


async def view(request: Request) -> Response:
    """Carry out the steps in the query."""
    for step, value in request.query_params.multi_items():
        match step:
            case "add":
                request.session.setdefault("cart", []).append(value)
            case "user":
                request.session["user"] = value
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
    async with client_of(site(ours(kv, request_session=True, login_fields=[]))) as client:
        assert ((await client.get("/")).cookies, round_trips.count) == ({}, 0)
        for steps, expected in [
            ("add=a&login=ann&add=b", {"cart": ["a", "b"]}),
            ("theme=dark&add=c", {"cart": ["a", "b", "c"], "theme": "dark"}),
            ("add=d&login=bob&add=e", {"cart": ["e"]}),
            ("add=f&logout&add=g", {"cart": ["g"]}),
        ]:
            await client.get(f"/?{steps}")
            round_trips.reset()
            assert ((await client.get("/")).json(), round_trips.count) == (expected, 1)
        await client.get("/?clear")
        round_trips.reset()
        assert ((await client.get("/")).json(), round_trips.count) == ({}, 0)


async def test_the_round_trips_of_changes(kv: KV, round_trips: RoundTrips) -> None:
    async with client_of(site(ours(kv, request_session=True, user_field="user"))) as client:
        for steps, count in ("add=a", 1), ("add=b", 2), ("user=ann", 3), ("", 1), ("clear", 2):
            round_trips.reset()
            await client.get(f"/?{steps}")
            assert round_trips.count == count, steps


@pytest.mark.parametrize("steps", ["add=a", "add=a&stream"])
async def test_a_change_that_is_not_saved_is_no_success(kv: KV, steps: str) -> None:
    async with client_of(site(ours(kv, request_session=True, login_fields=[]))) as client:
        with patch.object(SessionStore, "create", side_effect=Unavailable("no")):
            assert (await client.get(f"/?{steps}")).status_code == 503


async def test_the_cookie_follows_the_token_even_if_a_change_is_not_saved(kv: KV) -> None:
    async with client_of(site(ours(kv, request_session=True, login_fields=[]))) as client:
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
        own = Middleware(SessionMiddleware, store=store, request_session=True, login_fields=[])
        async with client_of(site(own)) as client:
            assert (await client.get("/?login=ann")).cookies
            assert (await client.get("/?add=a")).json()["cart"] == ["a"]
    mock.update.assert_awaited_once()


async def test_the_dict_of_another_middleware_is_not_replaced(kv: KV) -> None:
    async with client_of(site(THEIRS, ours(kv, request_session=True, login_fields=[]))) as client:
        with pytest.raises(InvalidArgument, match="another middleware"):
            await client.get("/")


@pytest.mark.parametrize("cookie", ["session", "login"])
async def test_two_middlewares_cannot_write_one_cookie(kv: KV, cookie: str) -> None:
    own = ours(kv, cookie=cookie)
    mounting = Starlette(routes=[Mount("/", site(THEIRS))], middleware=[own])
    for app in site(own, THEIRS), site(THEIRS, own), mounting:
        refusal = pytest.raises(InvalidArgument, match="cookie='login'")
        async with client_of(app) as client:
            assert (await client.get("/?theme=dark")).cookies
            with refusal if cookie == "session" else nullcontext():
                await client.get("/?add=a")


def test_the_dict_needs_to_know_its_user_field(kv: KV) -> None:
    create = partial(SessionMiddleware, site(), store=SessionStore(kv, ttl=3600))
    wrong: list[Any] = [{}, {"user_field": None}, {"login_fields": ["user"]}, {"user_field": False}]
    for options in wrong:
        with pytest.raises(InvalidArgument, match="user_field=False"):
            create(request_session=True, **options)
    right: list[Any] = [
        {"user_field": "user"},
        {"user_field": False, "login_fields": ["role"]},
        {"login_fields": []},
    ]
    for options in right:
        create(request_session=True, **options)
    with pytest.raises(InvalidArgument, match="add request_session=True"):
        create(login_fields=["role"])


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ([], "no-store"),
        (["no-store"], "no-store"),
        (["public, s-maxage=600"], "private"),
        (["Public", "max-age=60, S-MaxAge=600"], "private, max-age=60"),
        (['private="Age, Date", no-cache="Age, Date"'], 'private, no-cache="Age, Date"'),
    ],
)
async def test_only_a_response_with_a_cookie_becomes_private(
    kv: KV, given: list[str], expected: str
) -> None:
    for_cdn = {"cdn-cache-control": "max-age=9", "surrogate-control": "max-age=9"}

    async def page(request: Request) -> Response:
        await request.state.session.update({"seen": 1})
        response = Response(headers=for_cdn)
        for value in given:
            response.headers.append("Cache-Control", value)
        return response

    async with client_of(Starlette(routes=[Route("/", page)], middleware=[ours(kv)])) as client:
        first, second = [(await client.get("/")).headers for _ in range(2)]
    assert (first.get_list("Cache-Control"), first.keys() & for_cdn) == ([expected], set())
    assert (second.get_list("Cache-Control"), second.keys() & for_cdn) == (given, set(for_cdn))


async def test_a_change_that_nothing_would_store_raises(kv: KV) -> None:
    async def late(request: Request) -> None:
        data = request.session
        changes: list[Any] = [data.clear, data.popitem, partial(data.pop, "user")]
        changes += [partial(data.__setitem__, "a", 1), partial(data.setdefault, "a", 1)]
        for change in changes:
            with pytest.raises(InvalidArgument, match="the response has begun"):
                change()
        assert (data.pop("a", None), data.setdefault("user", "bob")) == (None, "ann")
        for copied in copy(data), deepcopy(data):
            copied["a"] = 1
            assert copied == {"user": "ann", "a": 1}
        await request.state.session.logout()

    async def page(request: Request) -> Response:
        with pytest.raises(InvalidArgument, match="read-only"):
            request.state.session.data["a"] = 1
        request.session["user"] = "ann"
        return Response(background=BackgroundTask(late, request))

    own = ours(kv, request_session=True, user_field="user")
    async with client_of(Starlette(routes=[Route("/", page)], middleware=[own])) as client:
        assert (await client.get("/")).cookies
    assert not await SessionStore(kv, ttl=3600).of_user("ann")


@pytest.mark.parametrize("is_loaded", [False, True])
async def test_a_slow_rotation_does_not_undo_a_logout(kv: KV, is_loaded: bool) -> None:
    store = SessionStore(kv, ttl=3600)
    token, _ = await store.create("ann")
    rotated = await store.rotate(token) or ""  # Its response has not arrived yet.
    for cookie, survives in (
        (Token.new(urlsafe_b64decode(Token(token).id)).text, True),
        (token, False),
    ):
        session = RequestSession(store, cookie)
        if is_loaded:
            await session.load()
        await session.logout()
        assert bool(await store.get(rotated)) is survives


async def test_a_slow_rotation_does_not_undo_a_clear(kv: KV) -> None:
    store = SessionStore(kv, ttl=3600)
    async with client_of(site(ours(kv, request_session=True, user_field="user"))) as client:
        await client.get("/?login=ann")
        assert await store.rotate(client.cookies["session"])  # Its response has not arrived yet.
        await client.get("/?clear")
    assert len(await store.of_user("ann")) == 0
