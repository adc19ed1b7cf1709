"""The one rule for overlapping requests, in Django, Flask and Starlette.

tests/typescript/test_express.py runs the same model and the same vectors with Express.
"""

import asyncio
import json
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import flask
import pytest
from django.contrib.sessions.exceptions import SessionInterrupted
from django.contrib.sessions.middleware import SessionMiddleware as DjangoMiddleware
from django.http import HttpResponse
from django.test import RequestFactory, override_settings
from flask_session import Session
from starlette.responses import Response

from kvorum import KV, InvalidArgument
from kvorum.integrations._session_merge import LoginFields
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.starlette import SessionMiddleware
from kvorum.patterns import SessionStore
from tests.integrations import django_site
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.web.overlapping import (
    ANN,
    VIEWS,
    Answer,
    Browser,
    Fields,
    Site,
    Steps,
    carry_out,
    check_double_click_of_visitor,
    check_lost_responses,
    check_model,
    check_old_id_of_visitor,
    check_repeated_logins,
    check_slow_new_id_of_visitor,
)

django_site.configure()

VECTORS = json.loads(Path(__file__).with_name("session_merges.json").read_text("utf-8"))
LOGIN_OPTIONS: dict[str, Any] = {"user_field": "user", "login_fields": ["verified"]}


class ThreadedSite(ABC):
    """Each request has a thread. A step "pause" moves the wait of a view from its beginning."""

    renews_by_copy = repeats_cookie = False

    @abstractmethod
    def answer(self, cookie: str, view: Callable[..., None]) -> Answer:
        """Send a request, whose view gets the session and the calls of the framework."""

    async def begin(self, cookie: str, steps: Steps) -> Any:
        loop, may_end = asyncio.get_running_loop(), threading.Event()
        loaded: asyncio.Future[Fields] = loop.create_future()

        def view(session: Any, **calls: Callable[[], object]) -> None:
            seen = {name: value for name, value in session.items() if name != "_permanent"}

            def pause() -> None:
                loop.call_soon_threadsafe(loaded.set_result, seen)
                assert may_end.wait(DEADLINE_SECONDS)

            carry_out(
                steps if ["pause"] in steps else [["pause"], *steps], session, pause=pause, **calls
            )

        answer = loop.run_in_executor(None, self.answer, cookie, view)

        async def finish() -> Answer:
            may_end.set()
            return await answer

        return await loaded, finish


class DjangoSite(ThreadedSite):
    repeats_cookie = True

    def answer(self, cookie: str, view: Callable[..., None]) -> Answer:
        def respond(request: Any) -> HttpResponse:
            session = request.session
            view(session, renew=session.cycle_key, clear=session.flush, end=session.flush)
            return HttpResponse()

        try:
            response = DjangoMiddleware(respond)(RequestFactory().get("/", HTTP_COOKIE=cookie))
        except SessionInterrupted:
            return Answer(400, [])
        return Answer(200, [one.OutputString() for one in response.cookies.values()])


class FlaskSite(ThreadedSite):
    def __init__(self, **config: object) -> None:
        self._app = app = flask.Flask(__name__)
        cache = KvorumCache("memory:", call_timeout=DEADLINE_SECONDS, **LOGIN_OPTIONS)
        app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=cache, TESTING=True, **config)
        Session(app)

        @app.get("/")
        def respond() -> str:
            session = flask.session
            renew = partial(app.session_interface.regenerate, session)  # type: ignore[attr-defined]  # of Flask-Session
            flask.request.environ["view"](
                session, renew=renew, clear=session.clear, end=session.clear
            )
            return ""

    def answer(self, cookie: str, view: Callable[..., None]) -> Answer:
        client = self._app.test_client(use_cookies=False)
        response = client.get("/", headers={"Cookie": cookie}, environ_overrides={"view": view})
        return Answer(response.status_code, response.headers.getlist("Set-Cookie"))


class StarletteSite:
    renews_by_copy = repeats_cookie = False

    def __init__(self, kv: KV) -> None:
        self._store = SessionStore(kv, ttl=1800)

    async def begin(self, cookie: str, steps: Steps) -> Any:
        loaded: asyncio.Future[Fields] = asyncio.Future()
        may_end, messages = asyncio.Event(), asyncio.Queue[Any]()

        async def view(scope: Any, receive: Any, send: Any) -> None:
            session = scope["session"]
            loaded.set_result(dict(session))
            await may_end.wait()
            if steps == [["renew"]]:  # A login replaces the token without this call.
                await scope["state"]["session"].rotate()
            calls = dict.fromkeys(["renew", "pause"], lambda: None)
            carry_out(steps, session, clear=session.clear, end=session.clear, **calls)
            await Response()(scope, receive, send)

        app = SessionMiddleware(view, store=self._store, request_session=True, **LOGIN_OPTIONS)
        scope = {"type": "http", "headers": [(b"cookie", cookie.encode())]}
        task = asyncio.create_task(app(scope, messages.get, messages.put))

        async def finish() -> Answer:
            may_end.set()
            await task
            start = messages.get_nowait()
            cookies = [value.decode() for name, value in start["headers"] if name == b"set-cookie"]
            return Answer(start["status"], cookies)

        return await loaded, finish


@pytest.fixture(params=["Django", "Flask", "Starlette"])
def site(request: pytest.FixtureRequest, kv: KV) -> Iterator[Site]:
    with django_site.cache_settings("memory:", call_timeout=30, **LOGIN_OPTIONS):
        yield {"Django": DjangoSite, "Flask": FlaskSite, "Starlette": partial(StarletteSite, kv)}[
            request.param
        ]()


@pytest.mark.parametrize("vector", VECTORS, ids=[vector["name"] for vector in VECTORS])
def test_the_shared_vectors(vector: dict[str, Any]) -> None:
    logins = LoginFields(vector.get("login_fields"), vector.get("user_field"))
    assert logins.merge(vector["seen"], vector["own"], vector["stored"]) == vector["result"]


@pytest.mark.slow
@pytest.mark.parametrize("user", [None, ANN], ids=["visitor", "user"])
async def test_all_pairs_and_random_triples(site: Site, user: Fields | None) -> None:
    await check_model(site, user)


@pytest.mark.slow
@pytest.mark.parametrize("user", [None, ANN], ids=["visitor", "user"])
async def test_a_browser_recovers_from_lost_responses(site: Site, user: Fields | None) -> None:
    await check_lost_responses(site, user)


@pytest.mark.slow
async def test_a_repeated_login_logs_in(site: Site) -> None:
    await check_repeated_logins(site)


async def logged_in(site: Site) -> Browser:
    browser = Browser(site)
    await browser.get([["set", "user", "ann"], ["set", "cart", []]])
    return browser


@pytest.mark.parametrize("logout", ["logout", "logout by removal", "logout with a message"])
@pytest.mark.parametrize("steps", [[["renew"], ["pause"]], [["renew"]]], ids=["early", "late"])
@pytest.mark.parametrize("site", ["Django", "Flask"], indirect=True)
async def test_a_new_id_does_not_undo_a_logout(site: Site, steps: Steps, logout: str) -> None:
    browser = await logged_in(site)
    _, log_out = await site.begin(browser.cookie, VIEWS[logout])
    _, renew = await site.begin(browser.cookie, steps)
    browser.receive(await log_out())
    browser.receive(await renew())
    assert "user" not in await browser.get([])


async def test_a_logout_with_the_old_cookie_ends_the_renewed_session(site: Site) -> None:
    browser = await logged_in(site)
    _, renew = await site.begin(browser.cookie, [["renew"]])
    on_its_way = await renew()
    await browser.get(VIEWS["logout"])
    browser.receive(on_its_way)
    assert await browser.get([]) == {}


async def test_a_page_that_empties_a_session_does_not_undo_a_login(site: Site) -> None:
    for login in "login", "OAuth callback":
        browser = Browser(site)
        await browser.get(VIEWS["flash a message"])
        await browser.overlap([login, "show messages"], [0, 1, 0, 1])
        assert (await browser.get([])).get("user") == "bob"


@pytest.mark.parametrize("site", ["Django"], indirect=True)
@pytest.mark.parametrize("order", [[0, 1, 0, 1], [0, 0, 1, 1]])
async def test_a_poll_that_always_saves_does_not_undo_a_login(site: Site, order: list[int]) -> None:
    with override_settings(SESSION_SAVE_EVERY_REQUEST=True):
        browser = Browser(site)
        await browser.get(VIEWS["add to cart"])
        await browser.overlap(["login", "poll"], order)
        assert await browser.get([]) == {"cart": ["pen"], "user": "bob"}


@pytest.mark.parametrize("site", ["Django"], indirect=True)
async def test_a_site_that_always_saves_recovers_from_a_lost_login(site: Site) -> None:
    with override_settings(SESSION_SAVE_EVERY_REQUEST=True):
        browser = Browser(site)
        await browser.get(VIEWS["add to cart"])
        _, poll = await browser.overlap(["login", "poll"], [0, 0, 1, 1], lost={0})
        assert poll.answer == Answer(200, [])
        await browser.get(VIEWS["choose a theme"])
        assert await browser.get([]) == {"theme": "dark"}


@pytest.mark.parametrize("site", ["Django", "Flask"], indirect=True)
async def test_new_ids_of_a_visitor(site: Site) -> None:
    await check_double_click_of_visitor(site)
    await check_slow_new_id_of_visitor(site)
    await check_old_id_of_visitor(site)


async def test_a_logout_beside_a_new_id_holds_with_another_prefix() -> None:
    browser = Browser(site := FlaskSite(SESSION_KEY_PREFIX="visitor:"))
    await browser.get(VIEWS["login"])
    _, log_out = await site.begin(browser.cookie, [["end"]])
    await browser.get([["renew"]])
    await log_out()
    assert await browser.get([]) == {}


async def test_an_object_without_an_id_is_refused_as_a_user(site: Site) -> None:
    with pytest.raises(InvalidArgument, match=r'user_field="user\.email"'):
        await Browser(site).get([["set", "user", {"email": "ann@example.org"}]])


async def test_a_changed_login_field_fails_no_request(site: Site) -> None:
    browser = await logged_in(site)
    requests = await browser.overlap(["second factor", "add to cart"], [0, 1, 0, 1])
    assert [one.answer.status for one in requests] == [200, 200]
    assert await browser.get([]) == {"user": "ann", "verified": "ann", "cart": []}


FLASH: Steps = [["append", "_flashes", "Please log in"]]
SHOW_FLASHES: Steps = [["pop", "_flashes"]]


@pytest.mark.parametrize("order", [[0, 1], [1, 0]])
@pytest.mark.parametrize("is_permanent", [True, False])
@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ("poll", {}),
        ("add to cart", {"cart": ["pen"]}),
        ("login", {"user": "bob"}),
        ("OAuth callback", {"user": "bob"}),
    ],
)
async def test_flask_removes_flash_messages_like_any_other_field(
    order: list[int], is_permanent: bool, other: str, expected: Fields
) -> None:
    browser = Browser(site := FlaskSite(SESSION_PERMANENT=is_permanent))
    await browser.get(FLASH)
    ends = [(await site.begin(browser.cookie, one))[1] for one in (SHOW_FLASHES, VIEWS[other])]
    for number in order:
        browser.receive(await ends[number]())
    await browser.get(SHOW_FLASHES)
    assert await browser.get([]) == expected


@pytest.mark.parametrize("is_permanent", [True, False])
async def test_a_login_after_a_flash_message_has_the_usual_cookie(is_permanent: bool) -> None:
    browser = Browser(site := FlaskSite(SESSION_PERMANENT=is_permanent))
    await browser.get([*FLASH, ["set", "_permanent", True]])
    await browser.get(SHOW_FLASHES)
    _, log_in = await site.begin(browser.cookie, VIEWS["login"])
    [cookie] = (await log_in()).set_cookie
    assert ("Expires=" in cookie) == is_permanent


async def test_a_logout_ends_a_session_whose_login_field_is_not_named(site: Site) -> None:
    browser = Browser(site)
    await browser.get([["set", "token", "first"]])
    _, refresh = await site.begin(cookie := browser.cookie, [["set", "token", "second"]])
    await browser.get(VIEWS["logout"])
    browser.receive(await refresh())
    assert browser.cookie == ""
    browser.cookie = cookie
    assert await browser.get([]) == {}


@pytest.mark.parametrize("nobody", [None, False, ""])
async def test_an_empty_user_is_a_logout(site: Site, nobody: object) -> None:
    browser = await logged_in(site)
    await browser.get([["set", "user", nobody]])
    assert await browser.get([]) == {"user": nobody, "cart": []}


@pytest.mark.parametrize(("field", "cookies"), [("user", 0), ("theme", 1)])
async def test_a_poll_of_flask_leaves_the_cookie_of_a_login(field: str, cookies: int) -> None:
    """The poll would otherwise give an expiry time to a cookie that is to end with the browser."""
    browser = Browser(site := FlaskSite())
    await browser.get([["set", "visits", 1]])
    await browser.get([])
    _, poll = await site.begin(browser.cookie, [])
    await browser.get([["set", field, "ann"]])
    assert len((await poll()).set_cookie) == cookies
    assert await browser.get([]) == {"visits": 1, field: "ann"}


async def test_a_login_of_flask_that_replaces_the_id_itself_gets_its_cookie() -> None:
    def log_in(session: Any, **_calls: object) -> None:
        session.clear()
        flask.current_app.config["SESSION_CACHELIB"].delete(f"session:{session.sid}")
        session.sid, session["user"] = "new", "ann"

    browser = Browser(site := FlaskSite())
    await browser.get(FLASH)
    browser.receive(await asyncio.to_thread(site.answer, browser.cookie, log_in))
    assert await browser.get([]) == {"user": "ann"}
