"""With `on_unavailable="compute"`, a call returns the result of its function, which runs once."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import kvorum
from kvorum import (
    KV,
    Closed,
    DeadlineExceeded,
    OutcomeUnknown,
    PermissionDenied,
    QuotaExceeded,
    SyncKV,
    Unavailable,
)
from kvorum.patterns import Cache, sync
from kvorum.toolkit._fallback import StoreIsAway, guarded
from kvorum.toolkit._outage import Outage
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.client.caches import Source, eventually_true, keys_of
from tests.support.client.outages import unreachable_target
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually

OPTIONS: dict[str, Any] = {"ttl": 60, "on_unavailable": "compute"}


class Link:
    """A store whose calls fail after a number of them. The probe waits for the end of this."""

    def __init__(self, kv: KV) -> None:
        self.kv, self._send = kv.namespace("default"), kv._backend.call
        self.kv._backend.call = self._call
        self.kv.namespace = lambda _: self.kv  # The probe also uses this link.
        self.good_calls = 0
        self.failed = 0
        self.error: Exception = Unavailable("no leader")
        self.is_up = asyncio.Event()

    async def _call(self, call: Call, *, timeout_seconds: float) -> Reply:
        if asyncio.current_task().get_name() == "kvorum background":
            await self.is_up.wait()
        self.good_calls -= 1
        if self.good_calls < 0 and not self.is_up.is_set():
            self.failed += 1
            raise self.error
        return await self._send(call, timeout_seconds=timeout_seconds)


@pytest.fixture
async def link(memory: KV) -> AsyncIterator[Link]:
    await memory.revision()
    yield (link := Link(memory))
    link.is_up.set()


READ, LEASE, WRITE = range(3)
"""The round trips of a miss."""


@pytest.mark.parametrize(
    ("refresh", "failing", "result", "computations"),
    [
        *((None, failing, 1, 1) for failing in (READ, LEASE, WRITE)),
        ("caller", READ, 1, 1),
        ("caller", LEASE, "old", 0),
        ("caller", WRITE, 1, 1),
        ("background", LEASE, "old", 0),
        ("background", WRITE, "old", 1),
    ],
)
@pytest.mark.parametrize(
    "error",
    [Unavailable("down"), DeadlineExceeded("late"), OutcomeUnknown("lost"), QuotaExceeded("full")],
    ids=lambda error: type(error).__name__,
)
async def test_the_function_runs_once_wherever_the_store_fails(
    memory: KV,
    link: Link,
    *,
    error: Exception,
    refresh: Any,
    failing: int,
    result: object,
    computations: int,
) -> None:
    cache, source = Cache(link.kv, "pages", refresh=refresh or "background", **OPTIONS), Source()
    ask = partial(cache.get_or_compute, "home", stale_while_revalidate=60, tags=["all"])
    if refresh:
        link.good_calls = 100
        await ask(partial(asyncio.sleep, 0, "old"))
        await cache.get("home")  # From now on, a read needs one round trip.
        await memory.delete("cache:pages:f:home")
    link.good_calls, link.error, hits = failing, error, cache.statistics.hits
    assert await ask(source.compute) == result
    await eventually(lambda: link.failed)
    assert (link.failed, cache.statistics.failed_refreshes) == (1, 0)
    assert source.computations == computations

    async def is_cached() -> bool:
        await ask(source.compute)
        return cache.statistics.hits > hits

    link.is_up.set()
    await eventually_true(is_cached)


async def test_only_the_first_call_waits_and_the_log_shows_the_beginning_and_the_end(
    link: Link, caplog: pytest.LogCaptureFixture
) -> None:
    source = Source()

    async def request(name: str = "pages") -> bool:
        cache = Cache(link.kv, name, **OPTIONS)
        await cache.cached(key=lambda: "home")(source.compute)()
        assert cache.statistics.hits + cache.statistics.misses == 1
        return cache.statistics.hits == 1

    for outages in (1, 2):
        caplog.clear()
        link.is_up.clear()
        source.computations = 0
        assert [await request(name) for name in ("pages", "pages", "other")] == [False] * 3
        assert (link.failed, source.computations) == (outages, 3)
        link.is_up.set()
        await eventually_true(request)
        assert caplog.messages == [
            "cache: the store is unavailable, errors are ignored: no leader",
            "cache: the store is available again",
        ]


async def test_a_store_that_each_request_creates_for_its_namespace_knows_of_the_outage(
    memory: KV, link: Link, caplog: pytest.LogCaptureFixture
) -> None:
    async def hits(kv: KV) -> int:
        cache = Cache(kv, "pages", **OPTIONS)
        for _ in range(2):
            await cache.get_or_compute("home", Source().compute)
        return cache.statistics.hits

    await memory.namespaces.create("other")
    stores = link.kv, memory.namespace("default"), memory.namespace("other"), memory.partition("a")
    assert [await hits(kv) for kv in stores] == [0, 0, 1, 1]
    link.is_up.set()

    async def is_cached() -> bool:
        return await hits(memory.namespace("default")) > 0

    await eventually_true(is_cached)
    assert caplog.messages == [
        "cache: the store is unavailable, errors are ignored: no leader",
        "cache: the store is available again",
    ]


async def test_an_outage_is_still_known_after_a_request_has_closed_its_store() -> None:
    with unreachable_target() as target:
        async with kvorum.open(target, timeout=0.05) as kv:
            async with kv.namespace("shop") as store:
                await Cache(store, "pages", **OPTIONS).get_or_compute("home", Source().compute)
            await asyncio.sleep(0.05)  # A probe of the closed store would end now.
            with pytest.raises(StoreIsAway), guarded(kv.namespace("shop"), "cache", "probe"):
                pass


async def test_all_callers_get_a_result_that_could_not_be_stored(memory: KV, link: Link) -> None:
    cache, source = Cache(link.kv, "pages", **OPTIONS), Source(open=False)
    link.good_calls = 4
    calls = asyncio.gather(*(cache.get_or_compute("home", source.compute) for _ in range(3)))
    await eventually(lambda: cache.statistics.misses == 3)
    source.go.set()
    assert (await calls, link.failed) == ([1, 1, 1], 1)

    async def is_released() -> bool:
        return not await keys_of(memory)

    link.is_up.set()
    await eventually_true(is_released)


async def test_a_caller_stops_waiting_for_another_process(memory: KV, link: Link) -> None:
    slow = Source(open=False)
    other = Cache(memory, "pages", ttl=60, lease=3600).get_or_compute("home", slow.compute)
    computing = asyncio.create_task(other)
    await slow.begun.wait()
    link.good_calls = 1
    async with asyncio.timeout(DEADLINE_SECONDS):
        assert await Cache(link.kv, "pages", **OPTIONS).get_or_compute("home", Source().compute)
    slow.go.set()
    await computing


async def test_a_block_that_ends_late_does_not_show_that_the_store_answers(
    link: Link, caplog: pytest.LogCaptureFixture
) -> None:
    """Such a block has waited for another process, or for the later functions of `together`."""
    guard = partial(guarded, link.kv, "cache", "probe")
    with guard():
        late = guard()
        late.__enter__()
        with pytest.raises(StoreIsAway), guard():  # noqa: PT012 - the blocks overlap
            late.__exit__(None, None, None)
            raise link.error
    assert caplog.messages == ["cache: the store is unavailable, errors are ignored: no leader"]
    cache = Cache(link.kv, "pages", **OPTIONS)
    assert (await cache.get_or_compute("home", Source().compute), link.failed) == (1, 0)


def test_a_thread_that_fails_while_another_one_logs_the_outage_is_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    outage, lines = Outage("cache"), []

    def fail() -> None:
        with outage:
            raise Unavailable("down")

    def log_slowly(*line: object) -> None:
        lines.append(line)
        if len(lines) == 1:
            (other := threading.Thread(target=fail)).start()
            other.join()

    monkeypatch.setattr(outage.log, "warning", log_slowly)
    fail()
    assert len(lines) == 1


@pytest.mark.parametrize("is_up", [False, True])
@pytest.mark.parametrize("error", [Unavailable("of the function"), Closed("too"), KeyError()])
async def test_an_error_of_the_function_passes_through(
    link: Link, caplog: pytest.LogCaptureFixture, error: Exception, is_up: bool
) -> None:
    cache, link.good_calls = Cache(link.kv, "pages", **OPTIONS), 100 * is_up

    async def fail() -> None:
        raise error

    with pytest.raises(type(error)) as raised:
        await cache.get_or_compute("home", fail)
    assert raised.value is error
    assert cache.statistics.computations == 1
    assert bool(caplog.messages) != is_up


async def test_other_methods_and_other_errors_are_raised(link: Link) -> None:
    cache = Cache(link.kv, "pages", **OPTIONS)
    link.error = PermissionDenied("no role")
    with pytest.raises(PermissionDenied):
        await cache.get_or_compute("home", Source().compute)
    link.error = Unavailable("down")
    await cache.get_or_compute("home", Source().compute)
    for call in (cache.invalidate("a"), cache.get("a"), cache.set("a", 1), cache.delete("a")):
        with pytest.raises(Unavailable, match=r"^down"):
            await call
    with pytest.raises(Unavailable):
        await Cache(link.kv, "pages", ttl=60).get_or_compute("home", Source().compute)


async def test_the_error_of_a_near_cache_has_no_internal_error_as_its_context(link: Link) -> None:
    async with Cache(link.kv, "pages", ttl=60, near_cache=True) as cache:
        with pytest.raises(Unavailable) as raised:
            await cache.get_or_compute("home", Source().compute, timeout=0.1)
    assert raised.value.__context__ is None


async def test_calls_that_are_cancelled_before_the_timeout_find_the_outage() -> None:
    with unreachable_target() as target:
        kv = kvorum.open(target, timeout=3600)
        cache = Cache(kv, "pages", **OPTIONS)

        async def is_answered() -> bool:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.2):
                    return await cache.get_or_compute("home", Source().compute) == 1
            return False

        await eventually_true(is_answered)
        await kv.close()


async def test_a_cancellation_is_no_outage(memory: KV, caplog: pytest.LogCaptureFixture) -> None:
    cache = Cache(memory, "pages", **OPTIONS)
    await memory.put("cache:pages:l:home", None, ttl=3600)
    waiting = asyncio.create_task(cache.get_or_compute("home", Source().compute))
    await eventually(lambda: cache.statistics.waits)
    await cancel(waiting)
    source = Source()
    assert [await cache.get_or_compute("menu", source.compute) for _ in range(3)] == [1] * 3
    assert not caplog.messages


def test_a_closed_store_is_logged_once_while_others_work(
    sync_kv: SyncKV, caplog: pytest.LogCaptureFixture
) -> None:
    with sync_kv.namespace("default") as store:
        kept = sync.Cache(store, "pages", **OPTIONS)
    for cache in (kept, sync.Cache(sync_kv.namespace("default"), "pages", **OPTIONS)) * 3:
        assert cache.get_or_compute("home", lambda: 1) == 1
    [warning] = caplog.messages
    assert "closed" in warning


async def test_a_closed_async_store_is_an_outage(kv: KV) -> None:
    await kv.close()
    for near_cache in (False, True):
        cache = Cache(kv, "pages", near_cache=near_cache, **OPTIONS)
        assert await cache.get_or_compute("home", Source().compute) == 1


@pytest.mark.parametrize("near_cache", [False, True])
@pytest.mark.parametrize("moment", ["before the cache", "before the call", "in the function"])
def test_a_closed_blocking_store_is_an_outage(
    sync_kv: SyncKV, moment: str, near_cache: bool
) -> None:
    def close(now: str) -> None:
        if now == moment:
            sync_kv.close()

    close("before the cache")
    cache, threads = sync.Cache(sync_kv, "pages", near_cache=near_cache, **OPTIONS), []

    @cache.cached(ignore=["close", "threads"])
    def page(level: int) -> int:
        threads.append(threading.get_ident())
        close("in the function")
        return level and page(level - 1) + 1

    close("before the call")
    assert page(1) == 1
    assert sync_kv.together(partial(page, 0), partial(page, 0)) == (0, 0)
    assert threads == [threading.get_ident()] * 4
    with pytest.raises(Closed):
        cache.invalidate("all")
    with pytest.raises(Closed, match="of the function"):
        cache.get_or_compute("own", partial(fail_with, Closed("of the function")))


def fail_with(error: Exception) -> None:
    raise error


def test_a_store_can_be_closed_between_a_miss_and_its_computation(sync_kv: SyncKV) -> None:
    cache = sync.Cache(sync_kv, "pages", **OPTIONS)
    page = partial(cache.get_or_compute, "home", lambda: "text")
    assert sync_kv.together(page, lambda: (sync_kv.revision(), sync_kv.close()))[0] == "text"


def test_a_blocking_cache_works_without_any_node() -> None:
    with unreachable_target() as target, kvorum.open_sync(target, timeout=0.2) as kv:
        cache = sync.Cache(kv, "pages", **OPTIONS)
        for number in range(3):
            assert cache.get_or_compute("home", partial(int, number)) == number
