"""Concurrent requests of Flask and Django undo no logout, and keep the changes of each other."""

from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from random import Random
from typing import Any

import flask
import pytest
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache import caches
from django.test import override_settings
from flask_caching import Cache
from flask_session import Session

from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.django_sessions import SessionStore
from tests.integrations import django_site
from tests.support.seeds import seeds

django_site.configure()

USER = "_auth_user_id"


def flask_app(**config: Any) -> flask.Flask:
    app = flask.Flask(__name__)
    app.config |= {"SESSION_TYPE": "cachelib", "SESSION_CACHELIB": KvorumCache("memory:"), **config}
    Session(app)
    return app


class FlaskRequest:
    """A request that has loaded its session. It has its own context, as in a thread."""

    def __init__(self, app: flask.Flask, key: str) -> None:
        self._app, self._interface = app, app.session_interface
        self._run = Context().run
        request = app.test_request_context(headers={"Cookie": f"session={key}"})
        self._run(request.push)
        self.session: Any = request.session

    def rotate(self) -> None:
        self._run(self._interface.regenerate, self.session)  # type: ignore[attr-defined]  # of Flask-Session

    def log_out(self) -> None:
        self.session.clear()

    def finish(self) -> str:
        self._run(self._interface.save_session, self._app, self.session, flask.Response())
        return str(self.session.sid)


class DjangoRequest:
    def __init__(self, key: str) -> None:
        self.session = SessionStore(key)
        self.session.keys()
        self.rotate, self.log_out = self.session.cycle_key, self.session.flush

    def finish(self) -> str:
        with suppress(UpdateError):
            if not self.session.is_empty():
                self.session.save()
        return str(self.session.session_key)


Begin = Callable[[str], Any]


@pytest.fixture(params=["Flask", "Django"])
def begin(request: pytest.FixtureRequest) -> Begin:
    app = flask_app()
    return DjangoRequest if request.param == "Django" else lambda key: FlaskRequest(app, key)


def create(begin: Begin, fields: dict[str, Any]) -> str:
    request = begin("")
    request.session.update(fields)
    return str(request.finish())


def stored(begin: Begin, key: str) -> dict[str, Any]:
    return {name: value for name, value in begin(key).session.items() if name != "_permanent"}


LOGOUTS: dict[str, Callable[[Any], object]] = {
    "whole": lambda request: request.log_out(),
    "with a message": lambda request: (request.log_out(), request.session.update({"bye": 1})),
    "removal": lambda request: request.session.pop(USER),
    "None": lambda request: request.session.update({USER: None}),
}
SLOW_VIEWS: dict[str, Callable[[Any], object]] = {
    "reads": lambda _: None,
    "writes": lambda request: request.session.update({"cart": [1]}),
    "changes the user": lambda request: request.session.update({USER: {"seen": 2}}),
}


@pytest.mark.parametrize("logout", LOGOUTS)
def test_a_slow_request_does_not_undo_a_logout(begin: Begin, logout: str) -> None:
    for view in SLOW_VIEWS.values():
        key = create(begin, {USER: {"seen": 1}, "cart": []})
        slow, leaving = begin(key), begin(key)
        LOGOUTS[logout](leaving)
        leaving.finish()
        view(slow)
        assert stored(begin, slow.finish()).get(USER) is None


def test_a_new_key_does_not_undo_a_logout(begin: Begin) -> None:
    key = create(begin, {USER: "ann"})
    slow, leaving = begin(key), begin(key)
    leaving.log_out()
    leaving.finish()
    slow.rotate()
    assert USER not in stored(begin, slow.finish())


def test_both_requests_of_a_double_click_log_in(begin: Begin) -> None:
    key = create(begin, {"cart": [1]})
    for request in [begin(key), begin(key)]:
        request.rotate()
        request.session[USER] = "ann"
        assert stored(begin, request.finish()) == {"cart": [1], USER: "ann"}
    assert stored(begin, key) == {}


def test_concurrent_requests_of_a_user_all_get_new_keys(begin: Begin) -> None:
    """Django replaces the key in any view after a change of SECRET_KEY."""
    key = create(begin, {USER: "ann"})
    for request in [begin(key) for _ in range(3)]:
        request.rotate()
        assert stored(begin, request.finish()) == {USER: "ann"}
    assert stored(begin, key) == {}


@pytest.mark.parametrize("cookie", ["old, loaded before", "old", "new"])
def test_a_logout_ends_a_session_of_django_whose_key_is_being_replaced(cookie: str) -> None:
    key = create(DjangoRequest, {USER: "ann"})
    first, second, leaving = (DjangoRequest(key) for _ in range(3))
    first.rotate()
    if cookie != "old, loaded before":
        leaving = DjangoRequest(key if cookie == "old" else first.finish())
    leaving.log_out()
    second.rotate()
    assert [stored(DjangoRequest, one.finish()) for one in (first, second)] == [{}, {}]


def test_deleting_a_replaced_key_of_django_leaves_the_current_session() -> None:
    """A site with one session for each user deletes the key that it has recorded before."""
    recorded = create(DjangoRequest, {USER: "ann"})
    request = DjangoRequest(recorded)
    request.rotate()
    SessionStore(recorded).delete()
    request.session.delete(recorded)
    assert stored(DjangoRequest, request.finish()) == {USER: "ann"}


@seeds(5)
def test_concurrent_requests_store_their_own_changes(begin: Begin, seed: int) -> None:
    random, model = Random(seed), {"stays": -1}
    key, running = create(begin, model), list[tuple[Any, dict[str, int]]]()
    for step in range(60):
        if len(running) < random.randint(1, 4):
            running.append((begin(key), dict(model)))
            continue
        request, seen = running.pop(random.randrange(len(running)))
        for name in random.sample("abcd", random.randint(0, 2)):
            if name in seen and random.random() < 0.4:
                del request.session[name]
                model.pop(name, None)
            else:
                request.session[name] = step
                if name in model or name not in seen:  # A removed field stays removed.
                    model[name] = step
        request.finish()
        assert stored(begin, key) == model


@pytest.mark.parametrize("config", [{}, {"SESSION_KEY_PREFIX": "s.", "SESSION_ID_LENGTH": 20}])
@pytest.mark.parametrize("key_prefix", [None, "sessions"])
def test_clearing_a_cache_of_flask_leaves_the_sessions(config: Any, key_prefix: str | None) -> None:
    sessions = KvorumCache("memory:", key_prefix=key_prefix)
    app = flask_app(SESSION_CACHELIB=sessions, **config)
    app.config.update(CACHE_TYPE="kvorum.integrations.cachelib.KvorumCache", CACHE_ARGS=["memory:"])
    cache, plain = Cache(app), KvorumCache("memory:")

    def begin(key: str) -> FlaskRequest:
        return FlaskRequest(app, key)

    key = create(begin, {USER: "ann"})
    cache.set("session:42", "not a session")
    cache.clear()
    with app.app_context():
        assert plain.clear()
    assert (cache.get("session:42"), stored(begin, key)) == (None, {USER: "ann"})
    with app.app_context():
        assert sessions.clear()
    assert stored(begin, key) == {}


@pytest.mark.parametrize("alias", ["default", "sessions"])
def test_only_their_own_cache_clears_the_sessions_of_django(alias: str) -> None:
    cache = {"BACKEND": django_site.BACKEND, "LOCATION": "memory:"}
    copy = "django.contrib.sessions.cached_db" + "a" * 32
    with override_settings(CACHES={"default": cache, alias: cache}, SESSION_CACHE_ALIAS=alias):
        key = create(DjangoRequest, {USER: "ann"})
        caches["default"].set(copy, 1)
        caches["default"].clear()
        assert (caches["default"].get(copy), stored(DjangoRequest, key)) == (None, {USER: "ann"})
        caches[alias].clear()
        assert bool(stored(DjangoRequest, key)) is (alias == "default")
