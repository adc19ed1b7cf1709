"""The calls that each operation of an integration makes. A request waits for each of them."""

from collections.abc import Callable, Iterator
from functools import cached_property
from importlib import import_module
from io import StringIO
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.test import Client, override_settings
from flask import Flask, session
from flask_session import Session
from limits import parse, strategies

from kvorum.integrations import cachelib, django
from kvorum.integrations.django.management.commands.kvorum_worker import Command
from kvorum.integrations.django.tasks import worker
from kvorum.integrations.limits import KvorumStorage
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.integrations.starlette import RateLimitMiddleware, RequestSession
from kvorum.patterns import RateLimiter, SessionStore
from kvorum.toolkit import async_store
from tests.integrations import django_site
from tests.integrations.asgi import bare_response, client_of
from tests.support.client.round_trips import counting

pytestmark = pytest.mark.slow

django_site.configure()
tasks = import_module("tests.integrations.django_example_tasks")

RATE = parse("5 per year")


class Site:
    """Each property is an integration that has been used before. Caches have the key "a"."""

    def __init__(self) -> None:
        self.store = shared_store("memory:")
        self.kv = async_store(self.store)

    @cached_property
    def django_cache(self) -> Any:
        cache = django.KvorumCache("memory:", {})
        cache.set("a", 1)
        return cache

    @cached_property
    def django_user(self) -> Client:
        browser = Client()
        browser.get("/log_in")
        return browser

    @cached_property
    def django_visitor(self) -> Client:
        return Client()

    @cached_property
    def waiting_task(self) -> Any:
        return tasks.echo.enqueue()

    @cached_property
    def finished_task(self) -> Any:
        result = tasks.echo.enqueue()
        call_command(Command(), "--until-empty", stdout=StringIO())
        return result

    @cached_property
    def taken_task(self) -> Any:
        return next(self.waiting_task.task.get_backend().queue("default").consume())

    @cached_property
    def flask_cache(self) -> cachelib.KvorumCache:
        cache = cachelib.KvorumCache("memory:", user_field=False)
        cache.set("a", 1)
        return cache

    @cached_property
    def flask_user(self) -> Any:
        app = Flask(__name__)
        app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=self.flask_cache)
        Session(app)
        app.add_url_rule("/visit", "visit", lambda: session.update(seen=True) or "")
        app.add_url_rule("/log_out", "log_out", lambda: session.clear() or "")
        browser = app.test_client()
        browser.get("/visit")
        return browser

    @cached_property
    def fixed_window(self) -> strategies.RateLimiter:
        return self._used(strategies.FixedWindowRateLimiter)

    @cached_property
    def moving_window(self) -> strategies.RateLimiter:
        return self._used(strategies.MovingWindowRateLimiter)

    @cached_property
    def sliding_window(self) -> strategies.RateLimiter:
        return self._used(strategies.SlidingWindowCounterRateLimiter)

    @cached_property
    def starlette_user(self) -> RequestSession:
        sessions = SessionStore(self.kv, ttl=1800, lifetime=3600)
        token, _ = self.store.run(lambda _: sessions.create("ann", data={"b": 1, "a": [1.5, "é"]}))
        return RequestSession(sessions, token)

    @cached_property
    def starlette_visitor(self) -> RequestSession:
        return RequestSession(SessionStore(self.kv, ttl=1800))

    @cached_property
    def starlette_limit(self) -> Any:
        limiter = RateLimiter(self.kv, "api", limit=5, window=60)
        return RateLimitMiddleware(bare_response, limiter=limiter)

    def _used(self, strategy: Any) -> Any:
        limiter = strategy(KvorumStorage(target="memory:"))
        limiter.hit(RATE, "ann")
        return limiter


async def request(app: Any) -> None:
    async with client_of(app) as client:
        await client.get("/")


CALLS: dict[str, dict[str, tuple[Callable[[Any], Any], str]]] = {
    "django_cache": {
        "get": (lambda cache: cache.get("a"), "get"),
        "has_key": (lambda cache: cache.has_key("a"), "list"),
        "set": (lambda cache: cache.set("a", 2), "put"),
        "add": (lambda cache: cache.add("a", 2), "txn"),
        "touch": (lambda cache: cache.touch("a"), "txn"),
        "incr": (lambda cache: cache.incr("a"), "txn"),
        "delete": (lambda cache: cache.delete("a"), "delete"),
        "get_or_set hit": (lambda cache: cache.get_or_set("a", 2), "get"),
        "get_or_set miss": (lambda cache: cache.get_or_set("b", 2), "get txn"),
        "aget_or_set miss": (lambda cache: async_to_sync(cache.aget_or_set)("b", 2), "get txn"),
        "incr_version": (lambda cache: cache.incr_version("a"), "get put delete"),
        "ttl": (lambda cache: cache.ttl("a"), "list"),
        "delete_pattern": (lambda cache: cache.delete_pattern("a*"), "list delete"),
        "clear": (lambda cache: cache.clear(), "list delete"),
        "lock": (lambda cache: cache.lock("a").__enter__().release(), "txn txn"),
    },
    "django_user": {
        "read": (lambda browser: browser.get("/whoami"), "get"),
        "write": (lambda browser: browser.get("/visit"), "get txn"),
        # The new session, the record of its successor, the end of the old one, and the user.
        "login": (lambda browser: browser.get("/log_in"), "get txn txn txn txn"),
        "logout": (lambda browser: browser.get("/log_out"), "delete"),
    },
    "django_visitor": {
        "read": (lambda browser: browser.get("/whoami"), ""),
        "write": (lambda browser: browser.get("/visit"), "txn"),
        "login": (lambda browser: browser.get("/log_in"), "txn txn"),
    },
    "waiting_task": {
        "enqueue": (lambda result: result.task.enqueue(), "txn"),
        "refresh": (lambda result: result.refresh(), "get get txn"),
    },
    "taken_task": {"run": (lambda job: worker.run_task("default", job), "txn txn")},
    "finished_task": {"refresh": (lambda result: result.refresh(), "get")},
    "flask_cache": {
        "get": (lambda cache: cache.get("a"), "get"),
        "has": (lambda cache: cache.has("a"), "list"),
        "set": (lambda cache: cache.set("a", 2), "put"),
        "add": (lambda cache: cache.add("a", 2), "txn"),
        "inc": (lambda cache: cache.inc("a"), "txn"),
        "delete": (lambda cache: cache.delete("a"), "delete"),
        "clear": (lambda cache: cache.clear(), "list delete"),
    },
    "flask_user": {
        "write": (lambda browser: browser.get("/visit"), "get txn"),
        "logout": (lambda browser: browser.get("/log_out"), "get txn"),
    },
    "fixed_window": {
        "hit": (lambda limiter: limiter.hit(RATE, "ann"), "txn"),
        "refused hit": (lambda limiter: limiter.hit(RATE, "ann", cost=5), "txn"),
        "test": (lambda limiter: limiter.test(RATE, "ann"), "get"),
        "statistics": (lambda limiter: limiter.get_window_stats(RATE, "ann"), "get list"),
    },
    "moving_window": {
        "hit": (lambda limiter: limiter.hit(RATE, "ann"), "txn"),
        "refused hit": (lambda limiter: limiter.hit(RATE, "ann", cost=5), "txn"),
        "test": (lambda limiter: limiter.test(RATE, "ann"), "txn"),
        "statistics": (lambda limiter: limiter.get_window_stats(RATE, "ann"), "txn"),
        "clear": (lambda limiter: limiter.clear(RATE, "ann"), "txn"),
    },
    "sliding_window": {
        "hit": (lambda limiter: limiter.hit(RATE, "ann"), "list txn"),
        "refused hit": (lambda limiter: limiter.hit(RATE, "ann", cost=5), "list"),
        "test": (lambda limiter: limiter.test(RATE, "ann"), "list"),
        "statistics": (lambda limiter: limiter.get_window_stats(RATE, "ann"), "list"),
        "clear": (lambda limiter: limiter.clear(RATE, "ann"), "txn"),
    },
    "starlette_user": {
        "load": (lambda session: session.load(), "list"),
        "update": (lambda session: session.update({"c": 1}), "list txn"),
        "login": (lambda session: session.login("bob"), "list txn"),
        "rotate": (lambda session: session.rotate(), "list list txn"),
        "logout": (lambda session: session.logout(), "txn"),
    },
    "starlette_visitor": {
        "load": (lambda session: session.load(), ""),
        "update": (lambda session: session.update({"c": 1}), "txn"),
        "login": (lambda session: session.login("bob"), "txn"),
    },
    "starlette_limit": {"request": (request, "txn")},
}
"""By the property of `Site` and the name of an operation: the operation, and its calls."""


@pytest.fixture
def site() -> Iterator[Site]:
    close_shared_stores()
    backend = {
        "BACKEND": "kvorum.integrations.django.tasks.KvorumBackend",
        "QUEUES": ["default", "mails"],
    }
    with override_settings(KVORUM={"target": "memory:"}, TASKS={"default": backend}):
        yield Site()
    close_shared_stores()


@pytest.mark.parametrize(
    ("integration", "name"),
    [(integration, name) for integration in CALLS for name in CALLS[integration]],
)
def test_an_operation_makes_these_calls(site: Site, integration: str, name: str) -> None:
    operation, expected = CALLS[integration][name]
    subject = getattr(site, integration)
    with counting(site.kv) as trips:
        if integration.startswith("starlette"):
            site.store.run(lambda _: operation(subject))
        else:
            operation(subject)
    assert trips.requests == expected.split()
