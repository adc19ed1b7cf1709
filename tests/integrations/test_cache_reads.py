"""How the caches for Django and cachelib read. Sessions in them have their own consistency."""

from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any
from unittest.mock import patch

import pytest
from django.contrib.sessions.backends import cache as cache_engine
from django.core.cache import cache, caches
from django.test import override_settings
from flask import Flask, session
from flask_session import Session

from kvorum import KV, InvalidArgument
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.shared_store import close_shared_stores
from kvorum.patterns.near_cache.copies import Copies
from kvorum.toolkit import DECLINED
from tests.integrations import django_site

django_site.configure()

type Reads = Callable[[], set[str]]

session_options = pytest.mark.parametrize(
    "options", [{}, {"session_consistency": "lease"}], ids=str
)


class SessionStore(cache_engine.SessionStore):
    """The session engine of a project, with its own keys."""

    cache_key_prefix = "login:"


@pytest.fixture
def reads() -> Iterator[Reads]:
    """Returns the consistencies of the reads since its last call."""
    resolve = KV._consistency_for
    with (
        patch.object(KV, "_consistency_for", autospec=True, side_effect=resolve) as asked,
        patch.object(KV, "_get_at_once", return_value=DECLINED),
    ):

        def taken() -> set[str]:
            found = {call.args[1] for call in asked.call_args_list}
            asked.reset_mock()
            return found

        yield taken
    close_shared_stores()


@pytest.mark.parametrize("options", [{}, {"consistency": "linearizable"}], ids=str)
def test_reads_use_leases_by_default(reads: Reads, options: dict[str, Any]) -> None:
    with django_site.cache_settings("memory:", **options):
        assert (cache.get("a"), cache.has_key("a")) == (None, False)
    other = KvorumCache("memory:", **options)
    assert (other.get("a"), other.has("a")) == (None, False)
    assert reads() == {options.get("consistency", "lease")}


@pytest.mark.parametrize(
    "engine", ["kvorum.integrations.django_sessions", cache_engine.__name__, __name__]
)
@session_options
def test_sessions_of_django_are_read_linearizably_by_default(
    reads: Reads, engine: str, options: dict[str, Any]
) -> None:
    with (
        django_site.cache_settings("memory:", near_cache=True, **options),
        override_settings(SESSION_ENGINE=engine),
    ):
        store = import_module(engine).SessionStore
        created = store()
        created["user"] = "ann"
        created.save()
        assert store(created.session_key)["user"] == "ann"
        assert store().exists(created.session_key)
    assert reads() == {options.get("session_consistency", "linearizable")}


@pytest.mark.parametrize("prefix", ["session:", "login:"])
@session_options
def test_sessions_of_flask_are_read_linearizably_by_default(
    reads: Reads, prefix: str, options: dict[str, Any]
) -> None:
    app = Flask(__name__)
    app.config.update(
        SESSION_TYPE="cachelib",
        SESSION_CACHELIB=KvorumCache("memory:", user_field="user", near_cache=True, **options),
        SESSION_KEY_PREFIX=prefix,
    )
    Session(app)

    @app.get("/")
    def home() -> str:
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    browser = app.test_client()
    assert [browser.get("/").text for _ in range(2)] == ["1", "2"]
    assert reads() == {options.get("session_consistency", "linearizable")}


def test_a_near_cache_sees_the_writes_of_all_threads_of_the_process(reads: Reads) -> None:
    def is_hit() -> bool:
        reads()
        cache.get("a")
        return not reads()

    options = {"near_cache": {"max_staleness": 3600}}
    with django_site.cache_settings("memory:", **options), patch.object(Copies, "changed"):
        other = caches.create_connection("default")  # Django creates one for each thread.
        for write, expected in [
            (lambda: other.add("a", 1), 1),
            (lambda: other.incr("a"), 2),
            (lambda: other.delete("a"), None),
            (lambda: other.set("a", [3]), [3]),
            (other.clear, None),
            (lambda: other.set_many({"a": 4}), 4),
            (lambda: other.touch("a", 0), None),
        ]:
            write()
            assert cache.get("a") == expected
            assert any(is_hit() for _ in range(10))  # The start of the watch removes copies.
        assert not cache.has_key("a")


def test_the_option_near_cache_is_checked() -> None:
    for wrong in (1.0, {"staleness": 1}, {"max_staleness": 0}):
        with pytest.raises(InvalidArgument, match="max_staleness"):
            KvorumCache("memory:", near_cache=wrong)
