"""The session engine for Django: an outage of the store logs nobody out.

Django's own tests for session engines run in `tests/integrations/upstream`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from django.contrib.sessions.backends import cache
from django.contrib.sessions.backends.base import CreateError, UpdateError
from django.core.exceptions import ImproperlyConfigured
from django.test import Client, override_settings

from kvorum import KV, PermissionDenied, SyncKV, Unavailable
from kvorum._transport.namespace import NamespaceBackend
from kvorum.integrations import _cache_store, django_sessions
from kvorum.integrations._outage import Outage
from kvorum.integrations._successors import VISITOR
from kvorum.integrations.django_sessions import SessionStore
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.toolkit import DECLINED
from tests.integrations import django_site

django_site.configure()


@pytest.fixture(autouse=True)
def closed_afterwards() -> Iterator[None]:
    with patch.object(django_sessions, "_OUTAGE", Outage("sessions")):
        yield
    close_shared_stores()


@pytest.fixture
def ignoring_errors() -> Iterator[None]:
    with django_site.cache_settings("memory:", call_timeout=30, ignore_errors=True):
        yield


@contextmanager
def outage() -> Iterator[None]:
    with patch.object(_cache_store, "guard_sync", side_effect=Unavailable("no")):
        yield


def logged_in() -> Client:
    browser = Client(raise_request_exception=False)
    browser.get("/log_in")
    return browser


def stored_session() -> str:
    session = SessionStore()
    session["user"] = "ann"
    session.save()
    return str(session.session_key)


@pytest.mark.parametrize(
    ("page", "ignore_errors", "status"),
    [
        *((page, False, 500) for page in ("/whoami", "/visit", "/log_in", "/log_out")),
        *((page, True, 200) for page in ("/whoami", "/visit")),
        *((page, True, 500) for page in ("/log_in", "/log_out")),
    ],
)
def test_an_outage_does_not_change_the_cookie(page: str, ignore_errors: bool, status: int) -> None:
    with django_site.cache_settings("memory:", call_timeout=30, ignore_errors=ignore_errors):
        browser = logged_in()
        with outage():
            response = browser.get(page)
        assert (response.status_code, response.cookies) == (status, {})
        assert browser.get("/whoami").content == b"ann"
        assert browser.get("/log_out").cookies["sessionid"].value == ""


@pytest.mark.usefixtures("ignoring_errors")
def test_pages_are_served_and_the_outage_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    browser, visitor = logged_in(), Client()
    with outage(), override_settings(SESSION_SAVE_EVERY_REQUEST=True):
        assert browser.get("/visit").content == visitor.get("/visit").content == b"nobody"
    assert len(visitor.cookies["sessionid"].value) == 32
    assert browser.get("/whoami").content == b"ann"
    assert caplog.messages == [
        "sessions: the store is unavailable, errors are ignored: no",
        "sessions: the store is available again",
    ]


@pytest.mark.usefixtures("ignoring_errors")
async def test_a_session_that_was_not_read_is_not_overwritten() -> None:
    key = stored_session()
    session = SessionStore(key)
    with outage():
        await session.aset("visits", 1)
    await session.asave()
    assert SessionStore(key).load() == {"user": "ann"}
    await session.acycle_key()  # a login after the outage
    await session.asave()
    assert session.modified
    assert SessionStore(session.session_key).load() == {"visits": 1}


@pytest.mark.usefixtures("ignoring_errors")
def test_a_failed_login_keeps_the_key() -> None:
    key = stored_session()
    session = SessionStore(key)
    with patch.object(KV, "put", side_effect=Unavailable("no")), pytest.raises(Unavailable):
        session.cycle_key()
    assert session.session_key == key


@pytest.mark.usefixtures("ignoring_errors")
def test_a_login_that_cannot_be_saved_fails() -> None:
    session = SessionStore(stored_session())
    session.cycle_key()
    session["user"] = "bob"
    with outage(), pytest.raises(Unavailable):
        session.save()


@pytest.mark.usefixtures("ignoring_errors")
def test_the_time_limit_of_a_signal_handler_logs_nobody_out() -> None:
    browser = logged_in()
    with patch.object(SyncKV, "get", side_effect=TimeoutError):
        assert browser.get("/whoami").status_code == 500
    with patch("pickle.loads", side_effect=[TimeoutError, {}]):
        assert browser.get("/whoami").status_code == 500
    assert browser.get("/whoami").content == b"ann"


@pytest.mark.usefixtures("ignoring_errors")
def test_a_session_that_cannot_be_unpickled_has_ended() -> None:
    session = SessionStore(stored_session())
    with patch("pickle.loads", side_effect=ModuleNotFoundError):
        assert (session.load(), session.session_key) == ({}, None)


@pytest.mark.usefixtures("ignoring_errors")
def test_a_missing_permission_logs_nobody_out() -> None:
    browser = logged_in()
    with patch.object(SyncKV, "get", side_effect=PermissionDenied("no")):
        assert browser.get("/whoami").status_code == 500
    assert browser.get("/whoami").content == b"ann"


@pytest.mark.parametrize("ignore_errors", [False, True])
@pytest.mark.parametrize("age", [60, -1])
def test_saving_does_not_undo_a_logout(ignore_errors: bool, age: int) -> None:
    def log_out_at_the_last_moment() -> int:
        SessionStore(key).flush()
        return age

    with django_site.cache_settings("memory:", call_timeout=30, ignore_errors=ignore_errors):
        key = stored_session()
        session = SessionStore(key)
        session["visits"] = 1
        with (
            patch.object(session, "get_expiry_age", log_out_at_the_last_moment),
            pytest.raises(UpdateError),
        ):
            session.save()
        assert not session.exists(key)


def test_a_new_session_does_not_replace_another_one() -> None:
    key = stored_session()
    with pytest.raises(CreateError):
        SessionStore(key).save(must_create=True)
    session = SessionStore()
    with patch.object(django_sessions, "get_random_string", side_effect=[key, "another-key"]):
        session.save()
    assert (session.session_key, SessionStore(key).load()) == ("another-key", {"user": "ann"})


@pytest.mark.parametrize("value", [None, b"\x80 not a pickle"])
def test_the_cookie_of_a_missing_or_damaged_session_is_left_alone(value: bytes | None) -> None:
    browser, store = logged_in(), shared_store("memory:")
    [entry] = store.list("django:", keys_only=True)
    store.delete(entry.key)
    if value is not None:
        store.put(entry.key, value, type="bytes")
    response = browser.get("/whoami")
    assert (response.content, response.cookies, response["Vary"]) == (b"nobody", {}, "Cookie")


@pytest.mark.parametrize(
    "backend", [django_site.BACKEND, "django.core.cache.backends.locmem.LocMemCache"]
)
def test_the_engine_shares_its_sessions_with_the_engine_of_django(backend: str) -> None:
    with override_settings(
        CACHES={
            "default": {
                "BACKEND": backend,
                "LOCATION": "memory:",
                "OPTIONS": {"user_field": "user"},
            }
        }
    ):
        old = cache.SessionStore()
        old["user"] = "bob"
        old.save()
        assert SessionStore(old.session_key)["user"] == "bob"
        assert cache.SessionStore(stored_session())["user"] == "ann"


@pytest.mark.parametrize("engine", [SessionStore, cache.SessionStore])
def test_the_functions_of_together_load_a_session_once(engine: type[SessionStore]) -> None:
    session, store = engine(stored_session()), shared_store("memory:")
    # As in a cluster, the read has to wait for the event loop.
    with patch.object(NamespaceBackend, "record_here", return_value=DECLINED):
        store.together(lambda: session["user"], lambda: session.setdefault("cart", 1))
    assert dict(session.items()) == {"user": "ann", "cart": 1}


@pytest.mark.parametrize("user_field", [None, "user_id", False])
def test_a_site_with_its_own_login_must_name_the_field(user_field: str | bool | None) -> None:
    with django_site.cache_settings("memory:", call_timeout=30, user_field=user_field):
        own, of_django = SessionStore(), SessionStore()
        own["user_id"] = 7
        of_django.update({"_auth_user_id": "7", "username": "ann"})
        of_django.save()
        if user_field is None:
            with pytest.raises(ImproperlyConfigured, match='"user_field": "user_id"'):
                own.save()
        else:
            own.save()
            assert SessionStore(own.session_key)["user_id"] == 7


def test_the_key_of_an_ended_session_is_none() -> None:
    key = stored_session()
    session = SessionStore(key)
    with outage(), pytest.raises(Unavailable):
        _ = session.session_key
    SessionStore(key).delete()
    assert session.session_key is None
    assert not session.accessed


def test_reading_the_key_does_not_change_later_calls() -> None:
    key = stored_session()
    reader, creator, writer = (SessionStore(key) for _ in range(3))
    assert reader.session_key == creator.session_key == key
    writer["theme"] = "dark"
    writer.save()
    assert reader["theme"] == "dark"
    creator.create()
    assert SessionStore(creator.session_key).load() == {}


def test_reading_the_key_after_a_reset_of_accessed_undoes_no_logout() -> None:
    key = stored_session()
    session = SessionStore(key)
    assert session.keys()
    session.accessed = False  # as in the middleware of django-structlog
    SessionStore(key).flush()
    assert session.session_key == key
    session["theme"] = "dark"
    with pytest.raises(UpdateError):
        session.save()


@pytest.mark.usefixtures("ignoring_errors")
def test_an_ignored_outage_while_the_key_is_read_drops_no_change() -> None:
    key = stored_session()
    session = SessionStore(key)
    with outage():
        assert session.session_key == key
    session["theme"] = "dark"
    session.save()
    assert SessionStore(key)["theme"] == "dark"


def test_a_subclass_can_load_a_session_from_another_engine() -> None:
    class Migrating(SessionStore):
        def load(self):
            key = self.session_key
            if not self.exists(key):
                self._cache.set(self.cache_key, {"theme": "dark"})
            return super().load()

    session = Migrating("k" * 32)
    assert session.session_key == "k" * 32
    assert session["theme"] == "dark"


@pytest.mark.parametrize("creates", [False, True])
def test_a_subclass_can_fall_back_to_another_engine(creates: bool) -> None:
    old = "k" * 32

    class FallingBack(SessionStore):
        def load(self):
            key, data = self.session_key, super().load()
            if not data and key == old:
                data = {"theme": "dark"}
                if creates:
                    self.create()
            return data

    assert FallingBack(old).load() == {"theme": "dark"}
    session = FallingBack(old)
    assert session.session_key == old
    session["cart"] = "pen"
    session.save()
    assert SessionStore(session.session_key).load() == {"theme": "dark", "cart": "pen"}


class Cart:
    """It is not equal to its copy."""


def test_a_double_click_on_a_new_key_keeps_any_object() -> None:
    session = SessionStore()
    session["cart"] = Cart()
    session.save()
    clicks = [SessionStore(session.session_key) for _ in range(2)]
    assert all("cart" in click for click in clicks)
    for click in clicks:
        click.cycle_key()
        click.save()
    assert isinstance(SessionStore(clicks[1].session_key)["cart"], Cart)


def test_no_cookie_ends_the_login_that_has_replaced_a_visitor() -> None:
    session = SessionStore()
    session.create()
    old = session.session_key
    session = SessionStore(old)
    session.cycle_key()
    session["user"] = "ann"
    session.save()
    SessionStore(VISITOR + old).flush()
    assert SessionStore(session.session_key).load() == {"user": "ann"}
