"""Concurrent requests of Flask and Django undo no logout, also if they replace the key."""

from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from itertools import count
from typing import Any
from unittest.mock import patch

import flask
import pytest
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache import caches
from django.test import override_settings
from flask_caching import Cache
from flask_session import Session

from kvorum import KV, InvalidArgument
from kvorum._base.protocol.operations import is_renewal
from kvorum.integrations._cache_store import CacheStore
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.django_sessions import SessionStore
from tests.integrations import django_site

django_site.configure()

USER = "_auth_user_id"


def flask_app(**config: Any) -> flask.Flask:
    app = flask.Flask(__name__)
    cache = KvorumCache("memory:", user_field=USER)
    app.config |= {"SESSION_TYPE": "cachelib", "SESSION_CACHELIB": cache, **config}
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


type Begin = Callable[[str], Any]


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
    "False": lambda request: request.session.update({USER: False}),
}
SLOW_VIEWS: dict[str, Callable[[Any], object]] = {
    "reads": lambda _: None,
    "writes": lambda request: request.session.update({"cart": [1]}),
    "changes the user": lambda request: request.session.update({USER: {"id": 1, "seen": 2}}),
}


@pytest.mark.parametrize("logout", LOGOUTS)
def test_a_slow_request_does_not_undo_a_logout(begin: Begin, logout: str) -> None:
    for view in SLOW_VIEWS.values():
        key = create(begin, {USER: {"id": 1, "seen": 1}, "cart": []})
        slow, leaving = begin(key), begin(key)
        LOGOUTS[logout](leaving)
        leaving.finish()
        view(slow)
        assert not stored(begin, slow.finish()).get(USER)


def test_a_new_key_does_not_undo_a_logout(begin: Begin) -> None:
    key = create(begin, {USER: "ann"})
    slow, leaving = begin(key), begin(key)
    leaving.log_out()
    leaving.finish()
    slow.rotate()
    slow.session["is_admin"] = True  # The next user of the browser must not get it.
    assert stored(begin, slow.finish()) == {}


@pytest.mark.parametrize("many", [False, True], ids=["clear and delete", "delete_many"])
def test_a_login_of_flask_can_end_the_recorded_session_if_it_is_its_own(many: bool) -> None:
    app = flask_app()
    cache, begin = app.config["SESSION_CACHELIB"], partial(FlaskRequest, app)
    key = create(begin, {"csrf": 1})
    login = begin(key)
    if not many:
        login.session.clear()
    login._run(cache.delete_many if many else cache.delete, f"session:{key}")
    login.session[USER] = "ann"
    login.rotate()
    assert stored(begin, login.finish()) == {USER: "ann"} | ({"csrf": 1} if many else {})


@pytest.mark.parametrize("method", ["delete", "delete_many"])
@pytest.mark.parametrize("clears", [False, True])
def test_a_request_of_flask_that_ends_its_own_session_can_begin_anew(
    method: str, clears: bool
) -> None:
    """The user logs out everywhere, and the next page shows a message."""
    app = flask_app()
    cache, begin = app.config["SESSION_CACHELIB"], partial(FlaskRequest, app)
    key = create(begin, {USER: "ann"})
    slow, leaving = begin(key), begin(key)
    leaving._run(getattr(cache, method), f"session:{key}")
    if clears:
        leaving.session.clear()
    leaving.session["bye"] = 1
    leaving.finish()
    slow.session["is_admin"] = True
    assert stored(begin, slow.finish()) == ({"bye": 1} if clears else {})
    assert cache.has(f"session:{key}") is clears


def test_both_requests_of_a_double_click_log_in(begin: Begin) -> None:
    key = create(begin, {"cart": [1]})
    for request in [begin(key), begin(key)]:
        request.rotate()
        request.session[USER] = "ann"
        assert stored(begin, request.finish()) == {"cart": [1], USER: "ann"}
    assert stored(begin, key) == {}


def test_a_second_new_key_may_come_at_any_moment_of_the_first(begin: Begin) -> None:
    """The second request runs completely, after one of the calls that the first one makes."""
    run = CacheStore._run
    for moment in range(8):
        key = create(begin, {USER: "ann"})
        first, second, calls = begin(key), begin(key), count()

        def interrupted(*arguments: Any) -> Any:
            result = run(*arguments)
            if next(calls) == moment:  # noqa: B023 - only used in this iteration
                second.rotate()  # noqa: B023 - as above
                second.finish()  # noqa: B023 - as above
            return result

        with patch.object(CacheStore, "_run", interrupted):
            first.rotate()
            first.finish()
        if next(calls) > moment:
            assert [stored(begin, one.finish()) for one in (first, second)] == [{USER: "ann"}] * 2


def test_flask_needs_the_field_of_the_user() -> None:
    app = flask_app(SESSION_CACHELIB=KvorumCache("memory:"))
    with pytest.raises(InvalidArgument, match=r'user_field="user_id".*user_field=False'):
        create(partial(FlaskRequest, app), {"user_id": 1})
    app = flask_app(SESSION_CACHELIB=KvorumCache("memory:", user_field=False))
    key = create(begin := partial(FlaskRequest, app), {"theme": "dark"})
    assert stored(begin, key) == {"theme": "dark"}
    with app.app_context():
        assert KvorumCache("memory:").set("session:of a conference", {"room": 1})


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


def test_a_request_that_only_reads_stores_nothing_if_its_pickle_differs(begin: Begin) -> None:
    key = create(begin, {"a": 1, "b": 2})
    slow, writing = begin(key), begin(key)
    writing.session["b"] = 3
    writing.finish()
    slow.session["a"] = slow.session.pop("a")
    assert stored(begin, slow.finish()) == {"a": 1, "b": 3}


@pytest.mark.parametrize("config", [{}, {"SESSION_KEY_PREFIX": "s.", "SESSION_ID_LENGTH": 20}])
@pytest.mark.parametrize("key_prefix", [None, "sessions"])
def test_clearing_a_cache_of_flask_leaves_the_sessions(config: Any, key_prefix: str | None) -> None:
    sessions = KvorumCache("memory:", key_prefix=key_prefix, user_field=USER)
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
    cache = {"BACKEND": django_site.BACKEND, "LOCATION": "memory:", "OPTIONS": {"prefix": "django"}}
    copy = "django.contrib.sessions.cached_db" + "a" * 32
    with override_settings(CACHES={"default": cache, alias: cache}, SESSION_CACHE_ALIAS=alias):
        key = create(DjangoRequest, {USER: "ann"})
        caches["default"].set(copy, 1)
        caches["default"].clear()
        assert (caches["default"].get(copy), stored(DjangoRequest, key)) == (None, {USER: "ann"})
        caches[alias].clear()
        assert bool(stored(DjangoRequest, key)) is (alias == "default")


def test_a_poll_lacks_the_priority_of_a_renewal(begin: Begin) -> None:
    """A spike of polls would otherwise keep all other writes waiting."""
    poll = begin(create(begin, {USER: "ann"}))
    with patch.object(KV, "_commit", autospec=True, side_effect=KV._commit) as commit:
        poll.finish()
    assert [is_renewal(one.args[1]) for one in commit.call_args_list] == [False]


def test_the_login_of_django_is_protected_beside_one_of_the_site() -> None:
    with django_site.cache_settings("memory:", call_timeout=30, user_field="member"):
        test_a_new_key_does_not_undo_a_logout(DjangoRequest)
