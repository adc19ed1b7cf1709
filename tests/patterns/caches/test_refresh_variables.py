"""A blocking refresh in the background shares no state with its caller."""

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar, copy_context
from typing import Any
from uuid import UUID

import flask
import pytest

from kvorum import SyncKV
from kvorum.patterns.sync import Cache
from tests.support.polling import wait_for


def refreshed(kv: SyncKV, name: str, ask: Callable[[Cache], object], values: dict) -> None:
    """Let a request with these variables miss, and then find its entry stale and refresh it."""
    cache, fresh = Cache(kv, name, ttl=60, refresh="background"), f"cache:{name}:f:"

    def request() -> None:
        for variable, value in values.items():
            variable.set(value)
        ask(cache)
        [mark] = kv.list(fresh, type="bytes")
        kv.delete(mark.key)
        ask(cache)

    copy_context().run(request)
    wait_for(lambda: kv.list(fresh, type="bytes") or cache.statistics.failed_refreshes)
    assert (cache.statistics.stale, cache.statistics.failed_refreshes) == (1, 0)
    cache.clear()


def computing(key: str, function: Callable[[], Any]) -> Callable[[Cache], object]:
    return lambda cache: cache.get_or_compute(key, function, stale_while_revalidate=60)


def test_a_variable_for_the_log_causes_no_warning(
    sync_kv: SyncKV, caplog: pytest.LogCaptureFixture
) -> None:
    user, seen = ContextVar("user", default=None), []
    ask = computing("profile:42", lambda: seen.append(user.get()))
    refreshed(sync_kv, "profiles", ask, {user: 42})
    assert seen == [42, None]
    assert not caplog.messages


def test_a_function_that_activates_its_tenant_is_refreshed_with_its_database(
    sync_kv: SyncKV,
) -> None:
    tenant, database = ContextVar("tenant", default=None), ContextVar("database", default=("all",))
    seen = []

    def load() -> None:
        if tenant.get() != "acme":
            tenant.set("acme")
            database.set(["acme"])
        seen.extend(database.get())

    ask = computing("acme:tea", load)
    refreshed(sync_kv, "prices", ask, {tenant: "acme", database: ["acme"]})
    assert seen == ["acme", "acme"]


def test_a_refresh_opens_its_own_connection_if_a_number_counts_the_open_ones(
    sync_kv: SyncKV,
) -> None:
    depth, current = ContextVar("depth", default=0), ContextVar[sqlite3.Connection]("current")

    @contextmanager
    def connection() -> Iterator[sqlite3.Connection]:
        if depth.get():
            yield current.get()
        else:
            with closing(sqlite3.connect(":memory:")) as own:
                yield own

    def load() -> int:
        with connection() as database:
            return database.execute("select 4").fetchone()[0]

    with connection() as outer:
        refreshed(sync_kv, "prices", computing("product:1", load), {depth: 1, current: outer})


def test_a_refresh_does_not_share_the_session_that_a_request_id_selects(sync_kv: SyncKV) -> None:
    request_id, seen = ContextVar("request_id", default=None), []
    sessions = defaultdict(object)  # like SQLAlchemy's `scoped_session` with a `scopefunc`
    ask = computing("totals", lambda: seen.append(sessions[request_id.get()]))
    refreshed(sync_kv, "orders", ask, {request_id: str(UUID(int=5))})
    of_request, of_refresh = seen
    assert of_refresh is not of_request


def test_a_refresh_has_no_context_of_flask_and_loads_no_proxy(sync_kv: SyncKV) -> None:
    seen = []
    ask = computing("totals", lambda: seen.append(flask.has_app_context()))
    with flask.Flask("shop").test_request_context():
        refreshed(sync_kv, "orders", ask, {ContextVar("request"): flask.request})
    assert seen == [True, False]
