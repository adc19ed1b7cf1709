"""Stores that a module creates when it is imported, before an event loop runs."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from fastapi import FastAPI

import kvorum
from kvorum import KV, Closed, StorageError
from kvorum.integrations.opentelemetry import instrument
from kvorum.patterns import Cache, Collection, FeatureFlags, Index, RateLimiter, SessionStore
from tests.integrations.asgi import client_of
from tests.support.eventually import DEADLINE_SECONDS

pytestmark = pytest.mark.slow


@pytest.fixture(params=["memory", "directory"])
def target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return "memory:" if request.param == "memory" else str(tmp_path / "data")


def test_a_store_and_its_patterns_need_no_event_loop(target: str) -> None:
    kv = kvorum.open(target)
    pages, sessions = Cache(kv, "pages", ttl=300), SessionStore(kv, ttl=60)
    users = Collection(kv, "user", indexes={"city": Index("city")})
    limiter, flags = RateLimiter(kv, "api", limit=1, window=60), FeatureFlags(kv)

    async def use(number: int) -> bool:
        async def compute() -> int:
            return number

        await users.put(str(number), {"city": "Rome"})
        await sessions.create("ann")
        assert await pages.get_or_compute("a", compute) == 1
        assert len(await users.find("city", "Rome")) == number
        return bool(await limiter.check("ann"))

    async def follow() -> bool:
        async with flags:
            await flags.wait_for(await flags.set("new", percentage=100))
            return flags.is_enabled("new")

    # Each call runs in a new event loop, like the requests of Flask.
    assert asyncio.run(use(1))
    assert not asyncio.run(use(2))
    assert asyncio.run(follow())
    asyncio.run(kv.close())
    with pytest.raises(Closed):
        asyncio.run(kv.get("a"))


def test_a_lifespan_can_open_a_store_several_times(target: str) -> None:
    """For example if an application is started again for each of its tests."""
    kv = kvorum.open(target)

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with kv:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.get("/")
    async def count() -> int:
        return await kv.add("visits")

    async def visit() -> int:
        async with app.router.lifespan_context(app), client_of(app) as client:
            visits: int = (await client.get("/")).json()
            return visits

    assert asyncio.run(visit()) == 1
    assert asyncio.run(visit()) == (1 if target == "memory:" else 2)


async def test_concurrent_first_calls_open_a_store_once(target: str) -> None:
    kv = kvorum.open(target)
    try:
        assert sorted(await asyncio.gather(*(kv.add("a") for _ in range(20)))) == list(range(1, 21))
        async with kv as same:
            assert same is kv
            assert await kv.add("a") == 21
    finally:
        await kv.close()


async def test_opening_a_store_is_retried_after_a_failure(tmp_path: Path) -> None:
    late = kvorum.open(tmp_path / "data")
    async with kvorum.open(tmp_path / "data", exclusive=True) as kv:
        await kv.put("a", 1)
        for _ in range(2):
            with pytest.raises(StorageError):
                await late.get("a")
    async with late:
        entry = await late.get("a")
    assert entry is not None
    assert entry.value == 1


async def test_a_watch_loses_nothing_when_its_caller_is_cancelled() -> None:
    kv = kvorum.open("memory:")
    keys = []
    async with kv.watch("a") as watch:
        for number in range(50):
            waiting = asyncio.create_task(watch.__anext__())
            await asyncio.sleep(0)
            await kv.put(f"a{number}", number)
            waiting.cancel()
            await asyncio.wait([waiting])
            if not waiting.cancelled():
                keys.append(waiting.result().key)
        async with asyncio.timeout(DEADLINE_SECONDS):
            while len(keys) < 50:
                keys.append((await anext(watch)).key)
    assert keys == [f"a{number}" for number in range(50)]
    await kv.close()


async def test_instrumentation_before_the_opening_is_kept() -> None:
    kv = kvorum.open("memory:")
    instrument(kv)
    recorder = kv._backend.recorder
    for _ in range(2):
        async with kv:
            await kv.put("a", 1)
            assert kv._backend.recorder is recorder is not None


def test_a_program_may_end_without_closing_it(target: str) -> None:
    program = f"""
import asyncio, kvorum
kv = kvorum.open({target!r})
asyncio.run(kv.put("a", 1))
print(asyncio.run(kv.get("a")).value)
"""
    ran = subprocess.run(
        [sys.executable, "-W", "error", "-c", program],
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_SECONDS,
    )
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "1\n", "")


def test_it_is_a_store() -> None:
    kv = kvorum.open("memory:")
    assert isinstance(kv, KV)
    assert repr(kv) == "<KV memory: open>"
