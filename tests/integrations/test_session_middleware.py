"""Sessions of requests: cookies, logins, concurrent requests, and errors of the store."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from http.cookies import SimpleCookie

import httpx
import pytest
from fastapi import FastAPI, Request
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

import kvorum
from kvorum import KV, InvalidArgument, NoNodeReachable, SyncKV
from kvorum.integrations.starlette import (
    STORE_IS_AWAY,
    RequestSession,
    SessionMiddleware,
    service_unavailable,
)
from kvorum.patterns import SessionStore, sync
from tests.integrations.asgi import bare_response, client_of
from tests.support.client.round_trips import RoundTrips


def session_of(request: Request) -> RequestSession:
    session: RequestSession = request.state.session
    return session


async def login(request: Request) -> Response:
    session = await session_of(request).login(request.path_params["user"], {"theme": "dark"})
    return JSONResponse(session.id)


async def logout(request: Request) -> Response:
    await session_of(request).logout()
    return JSONResponse(None)


async def rotate(request: Request) -> Response:
    return JSONResponse(await session_of(request).rotate() is not None)


async def add(request: Request) -> Response:
    session = await session_of(request).update({"cart": request.path_params["what"]})
    return JSONResponse(dict(session.data))


async def whoami(request: Request) -> Response:
    session = await session_of(request).load()
    return JSONResponse(None if session is None else [session.user, dict(session.data)])


async def public(request: Request) -> Response:
    return JSONResponse("public")


async def current(request: Request) -> Response:
    session = session_of(request)
    return JSONResponse([session.user, dict(session.data)])


def application() -> Starlette:
    return Starlette(
        routes=[
            Route("/login/{user}", login),
            Route("/logout", logout),
            Route("/rotate", rotate),
            Route("/add/{what}", add),
            Route("/whoami", whoami),
            Route("/current", current),
            Route("/public", public),
        ]
    )


@pytest.fixture
def store(kv: KV) -> SessionStore:
    return SessionStore(kv, ttl=1800)


@pytest.fixture
def app(store: SessionStore) -> ASGIApp:
    return SessionMiddleware(application(), store=store)


def cookie_of(answer: httpx.Response) -> str:
    return SimpleCookie(answer.headers["Set-Cookie"])["session"].value


async def test_a_login_sets_a_secure_cookie(
    app: ASGIApp,
) -> None:
    async with client_of(app) as client:
        answer = await client.get("/login/ann")
        set_cookie = answer.headers["Set-Cookie"]
        assert (await client.get("/whoami")).json() == ["ann", {"theme": "dark"}]
    attributes = {one.strip().lower() for one in set_cookie.split(";")[1:]}
    assert attributes == {"httponly", "secure", "samesite=lax", "path=/"}
    assert answer.headers["Cache-Control"] == "no-store"
    assert answer.headers["Vary"] == "Cookie"


async def test_a_request_that_does_not_load_its_session_needs_no_round_trip(
    app: ASGIApp, round_trips: RoundTrips
) -> None:
    async with client_of(app) as client:
        await client.get("/login/ann")
        round_trips.reset()
        answer = await client.get("/public")
        assert round_trips.count == 0
        assert "Vary" not in answer.headers
        answer = await client.get("/whoami")
        assert round_trips.requests == ["list"]
        assert "Set-Cookie" not in answer.headers


async def test_an_eager_session_can_be_used_without_await(
    store: SessionStore, round_trips: RoundTrips
) -> None:
    app = SessionMiddleware(application(), store=store, eager=True)
    async with client_of(app) as client:
        assert (await client.get("/current")).json() == [None, {}]
        assert round_trips.count == 0  # without a cookie, the store is not used
        await client.get("/login/ann")
        round_trips.reset()
        assert (await client.get("/current")).json() == ["ann", {"theme": "dark"}]
    assert round_trips.requests == ["list"]


async def test_a_session_that_was_not_loaded_is_an_error(app: ASGIApp) -> None:
    async with client_of(app) as client:
        with pytest.raises(InvalidArgument, match="await load"):
            await client.get("/current")


async def test_a_session_is_refreshed_in_two_round_trips(
    kv: KV, store: SessionStore, app: ASGIApp, round_trips: RoundTrips
) -> None:
    async with client_of(app) as client:
        name = (await client.get("/login/ann")).json()
        await kv.delete(f"session:{name}:refreshed")
        round_trips.reset()
        assert (await client.get("/whoami")).json() is not None
        assert round_trips.requests == ["list", "txn"]


async def test_a_login_invalidates_a_planted_token(app: ASGIApp, store: SessionStore) -> None:
    async with client_of(app) as client, client_of(app) as attacker:
        await attacker.get("/add/book")
        fixed = attacker.cookies["session"]
        client.cookies.set("session", fixed)
        answer = await client.get("/login/ann")
        assert cookie_of(answer) != fixed
        assert await store.get(fixed) is None
        assert (await attacker.get("/whoami")).json() is None
        # The cart of an anonymous session is copied.
        client.cookies.clear()
        client.cookies.set("session", cookie_of(answer))
        assert (await client.get("/whoami")).json() == ["ann", {"cart": "book", "theme": "dark"}]


async def test_a_login_copies_no_data_of_another_user(app: ASGIApp, store: SessionStore) -> None:
    async with client_of(app) as client:
        first = cookie_of(await client.get("/login/ann"))
        await client.get("/add/book")
        await client.get("/login/bob")
        assert (await client.get("/whoami")).json() == ["bob", {"theme": "dark"}]
        assert await store.get(first) is None


async def test_a_log_out_ends_the_session_and_deletes_the_cookie(
    app: ASGIApp, store: SessionStore
) -> None:
    async with client_of(app) as client:
        token = cookie_of(await client.get("/login/ann"))
        answer = await client.get("/logout")
        assert "max-age=0" in answer.headers["Set-Cookie"].lower()
        assert "session" not in client.cookies
        assert await store.get(token) is None


async def test_a_rotated_session_continues_with_another_token(
    app: ASGIApp, store: SessionStore
) -> None:
    async with client_of(app) as client:
        old = cookie_of(await client.get("/login/ann"))
        new = cookie_of(await client.get("/rotate"))
        assert new != old
        assert await store.get(old) is None
        assert (await client.get("/whoami")).json() == ["ann", {"theme": "dark"}]


@pytest.mark.parametrize(
    "cookie",
    ["", "x", "A" * 64, "%00", "a" * 5_000, "ümlaut", '"quoted', "\\", "=;=", "session=session"],
)
async def test_an_invalid_cookie_is_ignored(app: ASGIApp, cookie: str) -> None:
    async with client_of(app) as client:
        header = [(b"cookie", f"session={cookie}".encode())]
        answer = await client.get("/whoami", headers=header)
        assert (answer.status_code, answer.json()) == (200, None)
        assert (await client.get("/logout", headers=header)).status_code == 200
        assert (await client.get("/rotate", headers=header)).json() is False
        assert (await client.get("/add/book", headers=header)).json() == {"cart": "book"}


async def test_an_invalid_cookie_prevents_no_login_or_log_out(store: SessionStore) -> None:
    await RequestSession(store, "invalid").logout()
    session = RequestSession(store, "invalid")
    await session.login("ann")
    assert session.user == "ann"


async def test_a_cookie_with_a_changed_character_is_invalid(app: ASGIApp) -> None:
    async with client_of(app) as client:
        token = cookie_of(await client.get("/login/ann"))
        client.cookies.clear()
        for position in range(len(token)):
            other = "A" if token[position] != "A" else "B"
            altered = token[:position] + other + token[position + 1 :]
            answer = await client.get("/whoami", headers={"Cookie": f"session={altered}"})
            assert (answer.status_code, answer.json()) == (200, None)


async def test_a_response_for_an_ended_session_does_not_change_the_cookie(
    app: ASGIApp,
) -> None:
    """Another request of the same browser may have set a new cookie."""
    async with client_of(app) as client:
        old = cookie_of(await client.get("/login/ann"))
        await client.get("/login/ann")
        answer = await client.get("/whoami", headers={"Cookie": f"session={old}"})
        assert answer.json() is None
        assert "Set-Cookie" not in answer.headers


type Act = Callable[[RequestSession], Awaitable[object]]


async def log_out_and_in(session: RequestSession) -> None:
    await session.logout()
    await session.login("ann")


@pytest.mark.parametrize(
    "meanwhile", [lambda session: session.login("ann"), RequestSession.rotate, log_out_and_in]
)
async def test_a_slow_request_does_not_replace_the_cookie_of_a_faster_one(
    store: SessionStore, meanwhile: Act
) -> None:
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def slow(request: Request) -> Response:
        session = session_of(request)
        await session.load()
        has_begun.set()
        await may_end.wait()
        await session.update({"seconds": 12})
        assert session.data["seconds"] == 12
        return JSONResponse(None)

    async def fast(request: Request) -> Response:
        await meanwhile(session_of(request))
        return JSONResponse(None)

    routes = [Route("/slow", slow), Route("/fast", fast), Route("/whoami", whoami)]
    app = SessionMiddleware(Starlette(routes=[*routes, Route("/add/{what}", add)]), store=store)
    async with client_of(app) as client, asyncio.TaskGroup() as tasks:
        await client.get("/add/book")
        running = tasks.create_task(client.get("/slow"))
        await has_begun.wait()
        await client.get("/fast")
        expected = (await client.get("/whoami")).json()
        may_end.set()
        assert "Set-Cookie" not in (await running).headers
        assert (await client.get("/whoami")).json() == expected is not None


async def test_an_update_after_a_lost_login_gets_a_session(app: ASGIApp) -> None:
    async with client_of(app) as client:
        old = {"Cookie": f"session={cookie_of(await client.get('/add/book'))}"}
        await client.get("/login/ann")
        new = cookie_of(await client.get("/add/pen", headers=old))
        again = await client.get("/add/ink", headers={"Cookie": f"session={new}"})
        assert "Set-Cookie" not in again.headers


async def test_concurrent_updates_by_functions_lose_nothing(store: SessionStore) -> None:
    async def append(request: Request) -> Response:
        what = request.path_params["what"]
        await session_of(request).update(lambda data: {"cart": [*data.get("cart", []), what]})
        return JSONResponse(None)

    routes = [Route("/append/{what}", append), Route("/whoami", whoami)]
    async with client_of(SessionMiddleware(Starlette(routes=routes), store=store)) as client:
        await client.get("/append/book")
        await asyncio.gather(*(client.get(f"/append/{n}") for n in range(5)))
        [user, data] = (await client.get("/whoami")).json()
    assert user is None
    assert sorted(data["cart"]) == ["0", "1", "2", "3", "4", "book"]


@pytest.mark.parametrize("max_age", [1800, 60])
async def test_the_max_age_of_a_cookie_restarts_when_its_session_is_refreshed(
    kv: KV, store: SessionStore, max_age: int
) -> None:
    app = SessionMiddleware(application(), store=store, max_age=max_age)
    async with client_of(app) as client:
        answer = await client.get("/login/ann")
        name, token = answer.json(), cookie_of(answer)
        # If `max_age` is not shorter than the idle time, the cookie is renewed only with the
        # session.
        assert ("Set-Cookie" in (await client.get("/whoami")).headers) is (max_age < 1800)
        await kv.delete(f"session:{name}:refreshed")
        answer = await client.get("/whoami")
        assert cookie_of(answer) == token
        assert f"max-age={max_age}" in answer.headers["Set-Cookie"].lower()
        assert "Set-Cookie" not in (await client.get("/public")).headers


async def test_a_cookie_is_not_renewed_after_another_request_has_replaced_it(
    kv: KV, store: SessionStore
) -> None:
    async def slow(request: Request) -> Response:
        session = await session_of(request).load()
        assert session is not None
        assert session.refreshed
        await store.create("ann", replaces=request.cookies["session"])
        return JSONResponse(None)

    app = SessionMiddleware(Starlette(routes=[Route("/", slow)]), store=store, max_age=1800)
    async with client_of(app) as client:
        token, session = await store.create("ann")
        await kv.delete(f"session:{session.id}:refreshed")
        answer = await client.get("/", headers={"Cookie": f"session={token}"})
        assert "Set-Cookie" not in answer.headers


async def test_a_response_can_omit_headers(store: SessionStore) -> None:
    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await scope["state"]["session"].login("ann")
        await bare_response(scope, receive, send)

    async with client_of(SessionMiddleware(app, store=store)) as client:
        assert "session=" in (await client.get("/")).headers["Set-Cookie"]


async def test_logs_and_reprs_contain_no_tokens(
    app: ASGIApp, store: SessionStore, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG):
        async with client_of(app) as client:
            token = cookie_of(await client.get("/login/ann"))
            await client.get("/whoami")
            await client.get("/rotate")
            await client.get("/logout")
            session = RequestSession(store, token)
            assert token not in repr(session)
            assert "dark" not in repr(session)
    assert token not in caplog.text


async def test_an_unavailable_store_is_503_for_eager_sessions_and_otherwise_an_error() -> None:
    async with kvorum.open("kvorum://127.0.0.1:1", timeout=0.2) as away:
        store = SessionStore(away, ttl=1800)
        async with kvorum.open("memory:") as kv:
            token, _ = await SessionStore(kv, ttl=1800).create("ann")
        cookie = {"Cookie": f"session={token}"}
        async with client_of(SessionMiddleware(application(), store=store, eager=True)) as client:
            answer = await client.get("/public", headers=cookie)
            assert (answer.status_code, answer.headers["Retry-After"]) == (503, "1")
        async with client_of(SessionMiddleware(application(), store=store)) as client:
            with pytest.raises(NoNodeReachable):
                await client.get("/whoami", headers=cookie)
        handled = Starlette(
            routes=[Route("/whoami", whoami)],
            exception_handlers=dict.fromkeys(STORE_IS_AWAY, service_unavailable),
        )
        async with client_of(SessionMiddleware(handled, store=store)) as client:
            assert (await client.get("/whoami", headers=cookie)).status_code == 503


async def test_fastapi_with_a_store_from_the_lifespan(store: SessionStore) -> None:
    app = FastAPI()
    app.add_middleware(
        SessionMiddleware,
        store=lambda connection: connection.app.state.sessions,
        cookie="__Host-session",
        max_age=3600,
    )
    app.state.sessions = store

    @app.post("/login")
    async def log_in(request: Request) -> str:
        await session_of(request).login("ann")
        return "welcome"

    @app.get("/")
    async def root(request: Request) -> str | None:
        session = await session_of(request).load()
        return None if session is None else session.user

    async with client_of(app) as client:
        answer = await client.post("/login")
        assert answer.headers["Set-Cookie"].startswith("__Host-session=")
        assert "max-age=3600" in answer.headers["Set-Cookie"].lower()
        assert (await client.get("/")).json() == "ann"


@pytest.mark.parametrize(
    "options",
    [
        {"same_site": "none", "secure": False},
        {"cookie": "__Host-session", "secure": False},
        {"cookie": "__Host-session", "path": "/shop"},
    ],
)
def test_cookies_that_browsers_refuse_are_refused(
    store: SessionStore, options: dict[str, str]
) -> None:
    with pytest.raises(InvalidArgument):
        SessionMiddleware(application(), store=store, **options)  # type: ignore[arg-type]  # on purpose


async def log_in(session: RequestSession) -> None:
    await session.login("ann")


async def rotate_it(session: RequestSession) -> None:
    await session.rotate()


async def begin_a_cart(session: RequestSession) -> None:
    await session.update({"cart": ["book"]})


@pytest.mark.parametrize("change", [log_in, rotate_it, begin_a_cart])
async def test_a_session_cannot_be_created_after_the_response_has_begun(
    kv: KV, store: SessionStore, change: Act
) -> None:
    """Otherwise, the browser would not get the token, and the change would be lost without an
    error."""

    async def body(request: Request) -> AsyncIterator[str]:
        yield "begun"
        with pytest.raises(InvalidArgument, match="the response has begun"):
            await change(session_of(request))

    async def stream(request: Request) -> Response:
        return StreamingResponse(body(request))

    app = SessionMiddleware(Starlette(routes=[Route("/", stream)]), store=store)
    async with client_of(app) as client:
        assert (await client.get("/")).text == "begun"
    assert not (await kv.list()).entries


async def test_a_background_task_can_change_and_end_an_existing_session(
    store: SessionStore,
) -> None:
    async def later(request: Request) -> None:
        await session_of(request).update({"mail": "sent"})

    async def respond(request: Request) -> Response:
        return JSONResponse(None, background=BackgroundTask(later, request))

    routes = [*application().routes, Route("/mail", respond)]
    app = SessionMiddleware(Starlette(routes=routes), store=store)
    async with client_of(app) as client:
        await client.get("/login/ann")
        await client.get("/mail")
        assert (await client.get("/whoami")).json()[1]["mail"] == "sent"


async def test_max_age_is_seconds_or_a_timedelta(store: SessionStore) -> None:
    for max_age in (timedelta(days=1), 86_400, 86_399.5):
        app = SessionMiddleware(application(), store=store, max_age=max_age)
        async with client_of(app) as client:
            answer = await client.get("/login/ann")
            assert "Max-Age=86400;" in answer.headers["Set-Cookie"]
    with pytest.raises(InvalidArgument, match="max_age must be a number of seconds"):
        SessionMiddleware(application(), store=store, max_age="1d")  # type: ignore[arg-type]  # text


def test_a_wrong_kind_of_store_is_refused_at_once(sync_kv: SyncKV) -> None:
    """And not only by each request."""
    for given in (kvorum.open("memory:"), sync.SessionStore(sync_kv, ttl=60)):
        with pytest.raises(
            InvalidArgument, match=r"a SessionStore of kvorum\.patterns, or a function"
        ):
            SessionMiddleware(application(), store=given)  # type: ignore[arg-type]  # what is tested


async def test_a_user_can_choose_not_to_be_remembered(store: SessionStore) -> None:
    async def log_in(request: Request) -> Response:
        session = await session_of(request).login("ann", remember="keep" in request.query_params)
        return JSONResponse(session.user)

    routes = [*application().routes, Route("/login", log_in)]
    # So short that each request renews the cookie of a user who is remembered.
    app = SessionMiddleware(Starlette(routes=routes), store=store, max_age=60)
    async with client_of(app) as client:
        answer = await client.get("/login")
        assert "Max-Age" not in answer.headers["Set-Cookie"]
        answer = await client.get("/whoami")
        assert (answer.json()[0], "Set-Cookie" in answer.headers) == ("ann", False)
        answer = await client.get("/rotate")
        assert "Max-Age" not in answer.headers["Set-Cookie"]
        assert (await client.get("/whoami")).json()[0] == "ann"
        assert "Max-Age=60;" in (await client.get("/login?keep")).headers["Set-Cookie"]
        assert "Max-Age=60;" in (await client.get("/whoami")).headers["Set-Cookie"]
