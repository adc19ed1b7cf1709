"""Uses each integration that stores data, and describes what it has written.

    stored limits KEY = VALUE       a record, with its namespace if that is not `default`
    stored django-tasks KEY .path   a key in a JSON value that also has times
    stored celery KEY metadata X    the metadata of a record, where readers depend on it
    stored starlette FACT           what a pattern finds after a middleware has used it

A version that writes the same records as a release can share a store with it. `*` stands for a part
that differs between runs. Add calls, but never change or remove one.
"""

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any, Final

import celery
import django
import httpx
import limits
from celery.app.task import Context
from django.conf import settings
from django.core.cache import caches
from starlette.requests import Request
from starlette.responses import Response

import kvorum
from kvorum import patterns
from kvorum.integrations import cachelib, starlette
from kvorum.integrations.channels import KvorumLayer
from kvorum.integrations.django import get_store
from kvorum.integrations.limits import KvorumStorage
from tools.releases.observed_commands import TIMEOUT_SECONDS, key_paths

TARGET: Final = "./integrations"
HOUR: Final = 3600
TASKS: Final = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
VARYING: Final = re.compile(r"[0-9a-z]{32}$|[0-9]{8}T[0-9.]+Z|\b[0-9a-f]{16,}\b|\b[0-9]{5,}\b")
"""The key of a session, an ID, or a time."""


def _records(kv: kvorum.SyncKV) -> dict[str, bytes]:
    return {
        f"{one.name}/{entry.key}".removeprefix("default/"): entry.value
        for one in kv.namespaces.list()
        for entry in kv.namespace(one.name).scan("", type="bytes")
    }


def _written(name: str, kv: kvorum.SyncKV, use: Callable[[], object]) -> Iterator[str]:
    before = _records(kv)
    use()
    for key, value in _records(kv).items():
        if key not in before:
            beginning = f"stored {name} {VARYING.sub('*', key)}"
            is_object = value.startswith(b"{")
            if name in ("django-tasks", "django-lock") or (name == "celery" and is_object):
                yield beginning
                if is_object:
                    yield from (f"{beginning} {path}" for path in key_paths(json.loads(value)))
            else:
                yield f"{beginning} = {value!r}"


def _limits() -> None:
    storage = KvorumStorage("kvorum://", target=TARGET, timeout=TIMEOUT_SECONDS)
    for strategy in limits.strategies.STRATEGIES.values():
        strategy(storage).hit(limits.parse("5/day"), "ann")


def _moving_window(kv: kvorum.SyncKV) -> Iterator[str]:
    """A rate limit of the store is no record, so only a call with its name can find it."""
    reset, pattern = kv.get("limits:reset"), "limits:log:{}:LIMITER/ann/5/1/day"
    look = kvorum.RateLimit(pattern.format(reset and reset.revision), 5, 24 * HOUR, cost=0)
    [state] = kv.atomic().rate_limit(look).commit().results[0].states
    yield f"stored limits {pattern.format('*')} = {state.remaining} remaining calls"


def _cachelib() -> None:
    options: dict[str, Any]
    for options in ({}, {"key_prefix": "shop"}, {"max_size": "64MiB"}):
        cache = cachelib.KvorumCache(TARGET, HOUR, call_timeout=TIMEOUT_SECONDS, **options)
        cache.set_many({"text": "a", "number": 7})


def _django_cache() -> None:
    for alias in ("default", "evicting"):
        caches[alias].set_many({"text": "a", "number": 7}, HOUR)


def _django_sessions() -> None:
    from kvorum.integrations.django_sessions import SessionStore  # noqa: PLC0415 - needs settings

    session = SessionStore()
    session["user"] = "ann"
    session.save()


async def _channels(layer: KvorumLayer) -> None:
    for channel in ("jobs", await layer.new_channel()):
        await layer.group_add("room", channel)
    await layer.group_send("room", {"type": "chat.message"})


def _celery(kv: kvorum.SyncKV) -> Iterator[str]:
    """A revoked task with a distant `eta`, and a chord of which one task has finished."""
    options = {"target": TARGET, "timeout": TIMEOUT_SECONDS}
    app = celery.Celery("shop", broker="kvorum://", backend="kvorum://", set_as_current=False)
    app.conf.update(
        broker_transport="kvorum.integrations.celery:Transport",
        broker_transport_options=options,
        result_backend_transport_options=options,
    )

    def use() -> None:
        app.send_task("double", [1], task_id="later", countdown=24 * HOUR, priority=3).revoke()
        app.GroupResult("group", [app.AsyncResult("first"), app.AsyncResult("second")]).save()
        app.backend.set_chord_size("group", 2)
        app.backend.add_to_chord("group", None)
        request = Context(id="first", group="group", group_index=0, chord={"task": "sum"})
        app.backend.mark_as_done("first", 2, request)

    with app:  # The headers of a message belong to Celery, and can change with its version.
        yield from (line for line in _written("celery", kv, use) if " .headers." not in line)
    for entry in kv.scan("celery:result:", type="bytes"):
        yield f"stored celery {entry.key} metadata {entry.metadata!r}"


def double(number: int) -> int:
    return 2 * number


def _django_tasks() -> list[str]:
    from kvorum.integrations.django.tasks import testing  # noqa: PLC0415 - needs settings

    doubling = globals()["double"] = import_module(TASKS).task(double)

    def use() -> None:
        doubling.enqueue(1)
        testing.run_due_tasks()
        doubling.enqueue(number=2)

    with testing.temporary_store():
        return list(_written("django-tasks", get_store(), use))


async def _starlette() -> list[str]:
    async def view(scope: Any, receive: Any, send: Any) -> None:
        Request(scope).session.update(user="ann", cart=[1])
        await Response()(scope, receive, send)

    async with kvorum.open("memory:") as kv:
        sessions = patterns.SessionStore(kv, ttl=HOUR)
        limiter = patterns.RateLimiter(kv, "api", limit=5, window=24 * HOUR, algorithm="gcra")
        app = starlette.SessionMiddleware(
            view, store=sessions, request_session=True, user_field="user"
        )
        transport = httpx.ASGITransport(starlette.RateLimitMiddleware(app, limiter=limiter))
        async with httpx.AsyncClient(transport=transport, trust_env=False) as client:
            cookies = (await client.get("https://shop.example/")).cookies
        return [
            f"cookies = {list(cookies)}",
            f"sessions of ann = {[one.data for one in await sessions.of_user('ann')]}",
            f"remaining calls of 127.0.0.1 = {(await limiter.peek('127.0.0.1')).remaining}",
        ]


def observe() -> Iterator[str]:
    """Creates a store in the current folder, and configures Django for this process."""
    cache = {"BACKEND": "kvorum.integrations.django.KvorumCache"}
    options = {"call_timeout": TIMEOUT_SECONDS}
    settings.configure(
        KVORUM={"target": TARGET, "timeout": TIMEOUT_SECONDS},
        INSTALLED_APPS=["kvorum.integrations.django", TASKS],
        CACHES={
            "default": cache | {"OPTIONS": options | {"user_field": "user"}},
            "evicting": cache | {"OPTIONS": options | {"max_size": "64MiB"}},
        },
        TASKS={"default": {"BACKEND": "kvorum.integrations.django.tasks.KvorumBackend"}},
    )
    django.setup()
    kv = get_store()
    yield from _written("limits", kv, _limits)
    yield from _moving_window(kv)
    yield from _written("cachelib", kv, _cachelib)
    yield from _written("django-cache", kv, _django_cache)
    lock = caches["default"].lock("report")
    yield from _written("django-lock", kv, lock.acquire)
    lock.release()
    yield from _written("django-sessions", kv, _django_sessions)
    layer = KvorumLayer(timeout=TIMEOUT_SECONDS)
    yield from _written("channels", kv, lambda: asyncio.run(_channels(layer)))
    yield from _celery(kv)
    yield from _django_tasks()
    yield from (f"stored starlette {fact}" for fact in asyncio.run(_starlette()))
