"""`close` returns also if a computation of a cache waits for its caller."""

import asyncio
import threading
from concurrent.futures import Future
from pathlib import Path

import pytest

import kvorum
from kvorum import Closed, patterns
from kvorum.patterns.sync import Cache
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.polling import wait_for
from tests.support.programs import run_program


def in_thread(function) -> Future:
    """Unlike an executor, a daemon thread that hangs does not keep the tests from ending."""
    future = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except kvorum.KvorumError as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def has_ended(kv: kvorum.SyncKV) -> bool:
    return kv._thread._loop.is_closed()


@pytest.mark.parametrize("depth", [1, 2])
def test_a_computation_can_close_its_store(tmp_path: Path, depth: int) -> None:
    kv = kvorum.open_sync(tmp_path)
    cache = Cache(kv, "pages", ttl=60)

    def page(level: int) -> None:
        return cache.get_or_compute(level, lambda: page(level - 1)) if level else kv.close()

    with pytest.raises(Closed):
        in_thread(lambda: page(depth)).result(DEADLINE_SECONDS)
    wait_for(lambda: has_ended(kv))
    kvorum.open_sync(tmp_path).close()


def test_a_computation_can_close_a_store_that_another_thread_is_closing() -> None:
    kv, closing = kvorum.open_sync("memory:"), []

    def render() -> None:
        closing.append(in_thread(kv.close))
        wait_for(lambda: "closed" in repr(kv))
        kv.close()

    with pytest.raises(Closed):
        in_thread(lambda: Cache(kv, "pages", ttl=60).get_or_compute("a", render)).result(
            DEADLINE_SECONDS
        )
    closing[0].result(DEADLINE_SECONDS)


def test_a_refresh_can_close_its_store() -> None:
    kv = kvorum.open_sync("memory:")
    cache = Cache(kv, "pages", ttl=60, refresh="background")
    cache.get_or_compute("home", lambda: "old", stale_while_revalidate=60)
    kv.delete("cache:pages:f:home")
    assert cache.get_or_compute("home", kv.close, stale_while_revalidate=60) == "old"
    wait_for(lambda: has_ended(kv))


def test_a_computation_waits_for_the_end_of_another_store(sync_kv: kvorum.SyncKV) -> None:
    def render() -> bool:
        (other := kvorum.open_sync("memory:")).close()
        return has_ended(other)

    assert Cache(sync_kv, "pages", ttl=60).get_or_compute("home", render)


def test_a_computation_can_close_its_cache(sync_kv: kvorum.SyncKV) -> None:
    cache = Cache(sync_kv, "pages", ttl=60)
    with pytest.raises(Closed):
        in_thread(lambda: cache.get_or_compute("home", cache.close)).result(DEADLINE_SECONDS)


@pytest.mark.parametrize("closed", ["store", "cache"])
async def test_an_async_computation_can_close_its_store_or_cache(closed: str) -> None:
    async with kvorum.open("memory:") as kv, asyncio.timeout(DEADLINE_SECONDS):
        cache = patterns.Cache(kv, "pages", ttl=60)
        with pytest.raises(Closed):
            await cache.get_or_compute("home", kv.close if closed == "store" else cache.close)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "lines"), [("sys.exit()", []), ("pass", ["Closed"])])
def test_a_handler_of_sigterm_can_close_the_store_during_a_computation(
    tmp_path: Path, end: str, lines: list[str]
) -> None:
    program = f"""
import kvorum
from kvorum.patterns.sync import Cache

kv = kvorum.open_sync(target)

def stop(*_):
    kv.close()
    print("stopped")
    {end}

signal.signal(signal.SIGTERM, stop)
try:
    Cache(kv, "pages", ttl=60).get_or_compute("home", lambda: signal.raise_signal(signal.SIGTERM))
except kvorum.Closed:
    print("Closed")
"""
    assert run_program(program, tmp_path) == ["stopped", *lines]
