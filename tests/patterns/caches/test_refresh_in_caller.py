"""By default, the first caller after the TTL computes, and the others do not wait."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial

import flask
import pytest

from kvorum import KV, InvalidArgument, SyncKV
from kvorum.patterns import Cache, sync
from tests.support.client.caches import Source, keys_of
from tests.support.eventually import DEADLINE_SECONDS, cancel

FRESH = "cache:pages:f:home"
"""An entry is stale without this record."""


def asking(kv: KV | SyncKV, **options: object):
    kind = Cache if isinstance(kv, KV) else sync.Cache
    cache = kind(kv, "pages", ttl=60, **options)
    return cache, partial(cache.get_or_compute, "home", stale_while_revalidate=60, tags=["all"])


async def old() -> int:
    return 0


async def test_one_caller_computes_and_all_others_get_the_old_value(kv: KV) -> None:
    (cache, ask), (_, ask_elsewhere), source = asking(kv), asking(kv), Source(open=False)
    await ask(old)
    await kv.delete(FRESH)
    calls = [asyncio.create_task(one(source.compute)) for one in (ask, ask_elsewhere) * 3]
    answers = asyncio.as_completed(calls, timeout=DEADLINE_SECONDS)
    assert [await next(answers) for _ in range(5)] == [0] * 5
    await source.begun.wait()
    assert await ask(source.compute) == await ask_elsewhere(source.compute) == 0
    source.go.set()
    assert await next(answers) == await ask(old) == await ask_elsewhere(old) == 1
    assert (source.computations, cache.statistics.stale) == (1, 4)


async def test_a_refresh_has_the_variables_of_its_task(kv: KV) -> None:
    tenant, (cache, _) = ContextVar[str]("tenant"), asking(kv)

    @cache.cached(key=lambda: "home", stale_while_revalidate=60)
    async def home() -> str:
        return tenant.get()

    for name in ("acme", "globex"):
        tenant.set(name)
        assert await home() == name
        await kv.delete(FRESH)


async def test_a_cancelled_caller_leaves_the_refresh_to_the_next_one(kv: KV) -> None:
    (_, ask), source = asking(kv), Source(open=False)
    await ask(old)
    await kv.delete(FRESH)
    refreshing = asyncio.create_task(ask(source.compute))
    await source.begun.wait()
    await cancel(refreshing)
    assert await keys_of(kv, "cache:pages:l:") == []
    source.go.set()
    assert await ask(source.compute) == 2


async def test_an_invalidation_during_a_refresh_is_not_lost(kv: KV) -> None:
    (cache, ask), source = asking(kv), Source(open=False)
    await ask(old)
    await kv.delete(FRESH)
    refreshing = asyncio.create_task(ask(source.compute))
    await source.begun.wait()
    await cache.invalidate("all")
    later = asyncio.create_task(ask(source.compute))
    source.go.set()
    assert (await refreshing, await later) == (1, 2)


@pytest.mark.parametrize("near_cache", [False, True])
def test_a_blocking_refresh_has_the_thread_and_the_request_of_its_caller(
    sync_kv: SyncKV, near_cache: bool
) -> None:
    cache, ask = asking(sync_kv, near_cache=near_cache)

    def render() -> list[object]:
        with ThreadPoolExecutor() as others:
            seen = others.submit(ask, pytest.fail).result(DEADLINE_SECONDS)
        return [seen, threading.get_ident(), flask.request.path]

    with cache, flask.Flask("shop").test_request_context("/tea"):
        ask(lambda: "old")
        sync_kv.delete(FRESH)
        assert ask(render) == ask(pytest.fail) == ["old", threading.get_ident(), "/tea"]


def test_each_failed_refresh_is_logged_and_returns_the_old_value(
    sync_kv: SyncKV, caplog: pytest.LogCaptureFixture
) -> None:
    cache, ask = asking(sync_kv)
    ask(lambda: "old")
    sync_kv.delete(FRESH)
    assert ask(lambda: 1 / 0) == ask(lambda: 1 / 0) == "old"
    assert [record.exc_info[0] for record in caplog.records] == [ZeroDivisionError] * 2
    assert "refresh of 'home' in the cache 'pages' failed" in caplog.text
    assert cache.statistics.failed_refreshes == 2
    assert ask(lambda: "new") == "new"
    cache.invalidate("all")
    with pytest.raises(ZeroDivisionError):
        ask(lambda: 1 / 0)


@pytest.mark.parametrize("option", ["refresh", "on_unavailable"])
def test_an_unknown_choice_is_refused(sync_kv: SyncKV, option: str) -> None:
    with pytest.raises(InvalidArgument, match=f"{option} must be '.*' or '.*', not 'calle'"):
        sync.Cache(sync_kv, "pages", ttl=60, **{option: "calle"})
