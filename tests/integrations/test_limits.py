"""The storages for the library `limits`, on each kind of store."""

import asyncio
import os
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import pytest
import slowapi
from fastapi import FastAPI, Request
from limits import RateLimitItemPerHour, parse, strategies
from limits.aio import strategies as aio
from limits.errors import ConfigurationError
from limits.errors import StorageError as WrappedError
from limits.storage import storage_from_string
from limits.strategies import (
    FixedWindowRateLimiter,
    MovingWindowRateLimiter,
    RateLimiter,
)

from kvorum import KV, InvalidTarget
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import KvorumError, NoNodeReachable, Overloaded, QuotaExceeded
from kvorum.integrations import limits as integration
from kvorum.integrations.limits import AsyncKvorumStorage, KvorumStorage, check_moving_windows
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.model import RateLimitState
from tests.integrations.asgi import client_of
from tests.support.client import targets

pytestmark = pytest.mark.slow

target = targets.target

NAMES = sorted(strategies.STRATEGIES.keys() - {"fixed-window-elastic-expiry"})
"""limits 4 has a further strategy, which kvorum refuses."""
STRATEGIES = [strategies.STRATEGIES[name] for name in NAMES]
ASYNC_STRATEGIES = [aio.STRATEGIES[name] for name in NAMES]
FIVE = parse("5 per year")
"""A sliding window counter allows one more hit after the end of a window, so that must be rare."""
YEAR = FIVE.get_expiry()


@pytest.fixture
def storage(target: str) -> Iterator[KvorumStorage]:
    yield KvorumStorage("kvorum://", target=target, timeout=30)
    close_shared_stores()


@pytest.fixture
def memory() -> Iterator[KvorumStorage]:
    yield KvorumStorage("kvorum://", target="memory:")
    close_shared_stores()


def another(storage: KvorumStorage, key_prefix: str = "limits") -> KvorumStorage:
    """A storage as another process has it: it shares nothing but the store."""
    return KvorumStorage("kvorum://", target=storage._target, timeout=30, key_prefix=key_prefix)


# Limits are exact


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_many_threads_and_processes_share_a_limit(
    storage: KvorumStorage, strategy: type[RateLimiter]
) -> None:
    limiters = [strategy(storage), strategy(another(storage))]
    together = threading.Barrier(20)

    def hit(number: int) -> bool:
        together.wait()
        return limiters[number % 2].hit(FIVE, "ann")

    with ThreadPoolExecutor(20) as threads:
        assert sum(threads.map(hit, range(20))) == 5
    assert not limiters[0].test(FIVE, "ann")
    assert limiters[0].get_window_stats(FIVE, "ann").remaining == 0
    assert limiters[0].hit(FIVE, "bob")


@pytest.mark.parametrize("strategy", ASYNC_STRATEGIES)
def test_tasks_of_several_event_loops_share_a_limit(
    memory: KvorumStorage, strategy: type[aio.RateLimiter]
) -> None:
    limiter = strategy(AsyncKvorumStorage("async+kvorum://", target="memory:"))

    async def hits(count: int) -> int:
        return sum(await asyncio.gather(*(limiter.hit(FIVE, "ann") for _ in range(count))))

    assert asyncio.run(hits(3)) == 3
    assert asyncio.run(hits(20)) == 2


async def count_in_this_window(kv: KV, read: integration._Counters) -> None:
    await kv.add(read.name(0), 5, ttl=7200)


async def count_in_the_previous_window(kv: KV, read: integration._Counters) -> None:
    await kv.add(read.name(-1), 10**9, ttl=7200)


async def count_in_the_next_window(kv: KV, read: integration._Counters) -> None:
    await kv.add(read.name(0), 5, ttl=7200)
    read._window -= 1  # as if it had been read in the previous window


@pytest.mark.parametrize(
    "count",
    [count_in_this_window, count_in_the_previous_window, count_in_the_next_window],
)
def test_a_sliding_window_counter_sees_hits_after_its_read(
    memory: KvorumStorage, count: Callable[[KV, integration._Counters], Awaitable[None]]
) -> None:
    read_counters = integration._Windows._read_counters
    reads: list[integration._Counters] = []

    async def read_and_wait(
        windows: integration._Windows, kv: KV, key: str, expiry: int
    ) -> integration._Counters:
        read = await read_counters(windows, kv, key, expiry)
        if not reads:
            await count(kv, read)
        reads.append(read)
        return read

    with patch.object(integration._Windows, "_read_counters", read_and_wait):
        assert not memory.acquire_sliding_window_entry("key", 5, YEAR)


# What `limits` is told about windows


def test_a_fixed_window_ends_after_its_first_hit(memory: KvorumStorage) -> None:
    before = time.time()
    memory.incr("key", 60)
    memory.incr("key", 3600)
    expiry = memory.get_expiry("key")
    assert before + 59.9 < expiry < time.time() + 60.1
    assert memory.get_expiry("other") == pytest.approx(time.time(), abs=30)


def test_the_oldest_hit_is_known_before_a_call_is_refused(memory: KvorumStorage) -> None:
    assert memory.acquire_entry("key", 5, 60)
    after_first = time.monotonic()
    time.sleep(0.1)  # The two hits need different times.
    assert memory.acquire_entry("key", 5, 60)
    with patch.object(integration.time, "time", return_value=1_000_000.0):
        age = time.monotonic() - after_first
        start, count = memory.get_moving_window("key", 5, 60)
    assert count == 2
    assert 1_000_000 - 60 <= start <= 1_000_000 - age + 0.01


def test_the_answer_to_a_retry_has_only_the_newest_hit(memory: KvorumStorage) -> None:
    async def answer(*_: object, **__: object) -> RateLimitState:
        return RateLimitState(allowed=True, remaining=9_998, retry_after=0, reset_after=10)

    with (
        patch.object(integration._Windows, "_limit", answer),
        patch.object(integration.time, "time", return_value=1_000_000.0),
    ):
        assert memory.get_moving_window("key", 5, 60) == (1_000_000 + 10 - 60, 2)


# Reset


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_clear_affects_one_key(memory: KvorumStorage, strategy: type[RateLimiter]) -> None:
    limiter = strategy(memory)
    assert limiter.hit(FIVE, "ann", cost=5)
    assert limiter.hit(FIVE, "bob", cost=5)
    limiter.clear(FIVE, "ann")
    assert limiter.get_window_stats(FIVE, "ann").remaining == 5
    assert limiter.hit(FIVE, "ann", cost=5)
    memory.clear(FIVE.key_for("ann"))  # limits 5.0 calls this method for every strategy
    assert limiter.get_window_stats(FIVE, "ann").remaining == 5
    assert limiter.get_window_stats(FIVE, "bob").remaining == 0


def test_reset_affects_all_keys_of_the_prefix(storage: KvorumStorage) -> None:
    processes = [storage, another(storage)]
    limiters = [strategy(process) for process in processes for strategy in STRATEGIES]
    neighbours = [strategy(another(storage, "neighbour")) for strategy in STRATEGIES]
    for _ in range(2):
        for limiter in [*limiters[: len(STRATEGIES)], *neighbours]:
            assert limiter.hit(FIVE, "ann", cost=5)
        assert not any(limiter.hit(FIVE, "ann", cost=5) for limiter in limiters)
        assert storage.reset() == len(STRATEGIES) - 1  # Moving windows are not counted.
        assert all(limiter.test(FIVE, "ann", cost=5) for limiter in limiters)
        assert not any(limiter.test(FIVE, "ann") for limiter in neighbours)
        for limiter in neighbours:
            limiter.clear(FIVE, "ann")


def test_windows_do_not_survive_the_deletion_of_all_keys(memory: KvorumStorage) -> None:
    limiter = MovingWindowRateLimiter(memory)
    for _ in range(2):
        assert limiter.hit(FIVE, cost=5)
        shared_store("memory:").delete_range("limits:")


# Arguments


@pytest.mark.parametrize("rate", ["10001 per hour", "5 per 2 years"])
def test_a_moving_window_refuses_a_limit_that_is_too_large(
    memory: KvorumStorage, rate: str
) -> None:
    item = parse(rate)
    limiter = MovingWindowRateLimiter(memory)
    for call in (limiter.hit, limiter.test, limiter.get_window_stats):
        with pytest.raises(ConfigurationError, match="use the strategy fixed-window"):
            call(item, "ann")
    with pytest.raises(ConfigurationError):
        check_moving_windows("10000 per year", f"5 per minute; {rate}")
    with pytest.raises(ConfigurationError):
        check_moving_windows(item)
    for strategy in set(STRATEGIES) - {MovingWindowRateLimiter}:
        assert strategy(memory).hit(item, "ann")


def test_an_elastic_expiry_of_old_versions_is_refused(memory: KvorumStorage) -> None:
    assert memory.incr("key", 60, elastic_expiry=False, amount=2) == 2
    with pytest.raises(ConfigurationError, match="fixed-window-elastic-expiry"):
        memory.incr("key", 60, elastic_expiry=True, amount=2)
    assert memory.get("key") == 2


def test_a_moving_window_may_have_ten_thousand_hits(memory: KvorumStorage) -> None:
    item = RateLimitItemPerHour(10_000)
    check_moving_windows(item)
    limiter = MovingWindowRateLimiter(memory)
    assert limiter.hit(item, "ann", cost=9_999)
    assert limiter.get_window_stats(item, "ann").remaining == 1
    assert not limiter.hit(item, "ann", cost=2)
    assert not limiter.hit(item, "bob", cost=10_001)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_key_may_be_any_text(memory: KvorumStorage, strategy: type[RateLimiter]) -> None:
    limiter = strategy(memory)
    names = ["", "::1", "%3A%3A1", "a\0", "\ud800", "\ud801", "x" * 10_000, "x" * 10_001]
    for name in names:
        assert limiter.hit(FIVE, name, cost=5)
        assert not limiter.hit(FIVE, name)


def test_the_scheme_is_registered() -> None:
    assert isinstance(storage_from_string("kvorum://h1:7100,h2:7100,h3"), KvorumStorage)
    assert isinstance(storage_from_string("async+kvorum://h1", timeout=0.5), AsyncKvorumStorage)


def test_options_are_checked_when_the_storage_is_created() -> None:
    with pytest.raises(ConfigurationError, match="not both"):
        KvorumStorage("kvorum://h1", target="memory:")
    with pytest.raises(InvalidTarget):
        KvorumStorage("kvorum://")
    with pytest.raises(TypeError):
        storage_from_string("kvorum://h1", retries=3)
    with pytest.raises(ValueError, match="timeout"):
        KvorumStorage("kvorum://h1", timeout=-1)


# Outages


def test_an_unavailable_store_is_an_error_after_a_short_time() -> None:
    [port] = free_ports(1)
    storage = KvorumStorage(f"kvorum://127.0.0.1:{port}", timeout=0.1)
    with pytest.raises(NoNodeReachable):
        FixedWindowRateLimiter(storage).hit(FIVE)
    assert not storage.check()
    storage.wrap_exceptions = True
    with pytest.raises(WrappedError) as caught:
        MovingWindowRateLimiter(storage).hit(FIVE)
    assert isinstance(caught.value.storage_error, KvorumError)
    close_shared_stores()


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_errors_can_be_ignored(
    memory: KvorumStorage, strategy: type[RateLimiter], caplog: pytest.LogCaptureFixture
) -> None:
    limiter = strategy(KvorumStorage("kvorum://", target="memory:", ignore_errors=True))
    assert limiter.hit(FIVE, cost=5)
    with patch.object(integration, "shared_store", side_effect=Overloaded("no")):
        assert limiter.hit(FIVE)
        assert limiter.test(FIVE)
        assert limiter.get_window_stats(FIVE).remaining == 5
        limiter.clear(FIVE)
        assert not limiter.storage.check()
    assert not limiter.hit(FIVE)
    assert not limiter.hit(FIVE)
    assert [record.getMessage() for record in caplog.records] == [
        "rate limits: the store is unavailable, errors are ignored: no",
        "rate limits: the store is available again",
    ]


@pytest.mark.usefixtures("memory")
def test_a_failed_check_does_not_end_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    storage = KvorumStorage("kvorum://", target="memory:", ignore_errors=True)
    assert storage.check()
    with patch.object(KV, "get", side_effect=Overloaded("no")):
        assert storage.get("a") == 0
        assert not storage.check()
    assert [record.getMessage() for record in caplog.records] == [
        "rate limits: the store is unavailable, errors are ignored: no"
    ]


@pytest.mark.usefixtures("memory")
@pytest.mark.parametrize(
    ("options", "storage_options"),
    [({"in_memory_fallback_enabled": True}, {}), ({}, {"ignore_errors": True})],
)
@pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction':DeprecationWarning:slowapi.*")
async def test_slowapi_serves_requests_in_an_outage_with_the_documented_options(
    options: dict[str, Any], storage_options: dict[str, Any]
) -> None:
    app = FastAPI()
    app.state.limiter = limiter = slowapi.Limiter(
        lambda: "ann",
        storage_uri="kvorum://",
        storage_options={"target": "memory:", **storage_options},
        **options,
    )

    @app.get("/")
    @limiter.limit("5 per hour")
    async def page(request: Request) -> None:
        pass

    with patch.object(integration, "shared_store", side_effect=Overloaded("no")):
        async with client_of(app) as client:
            assert (await client.get("/")).status_code == 200


# Clusters


@pytest.mark.cluster
@pytest.mark.slow
def test_a_forked_process_goes_on(three_nodes: LocalCluster) -> None:
    """As gunicorn --preload forks its workers, after the application has used its limits."""
    program = """
import os, sys
from limits import parse
from limits.strategies import MovingWindowRateLimiter
from kvorum.integrations.limits import KvorumStorage

limiter = MovingWindowRateLimiter(KvorumStorage(sys.argv[1], timeout=30))
three = parse("3 per hour")
assert limiter.hit(three)
child = os.fork()
assert limiter.hit(three)
if child:
    assert os.waitpid(child, 0) == (child, 0)
    assert not limiter.hit(three)
"""
    subprocess.run([sys.executable, "-c", program, three_nodes.target], check=True, timeout=90)


@pytest.mark.cluster
@pytest.mark.slow
async def test_limits_are_exact_when_the_leader_is_killed(three_nodes: LocalCluster) -> None:
    limit = parse("400 per year")
    storage = AsyncKvorumStorage(three_nodes.target, timeout=60)
    limiters = [strategy(storage) for strategy in ASYNC_STRATEGIES]
    allowed = [0] * len(limiters)
    has_begun = asyncio.Event()
    leader = await three_nodes.leader()

    async def hit(number: int) -> None:
        for _ in range(50):
            is_allowed = await limiters[number].hit(limit, str(number))
            allowed[number] += is_allowed
            if max(allowed) >= 100:
                has_begun.set()

    async with asyncio.TaskGroup() as tasks:
        for number in range(len(limiters)):
            for _ in range(10):
                tasks.create_task(hit(number))
        await has_begun.wait()
        three_nodes.kill(leader)
    assert allowed == [400] * len(limiters)
    await asyncio.to_thread(close_shared_stores)


@pytest.mark.usefixtures("memory")
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_full_store_still_refuses_a_key_that_has_reached_its_limit(
    strategy: Callable[[KvorumStorage], RateLimiter], caplog: pytest.LogCaptureFixture
) -> None:
    options: dict[str, Any] = {"target": "memory:", "store_namespace": "shop"}
    storage = KvorumStorage(ignore_errors=True, **options)
    storage._store().namespaces.set("shop", quota=50_000)
    limiter = strategy(storage)
    assert limiter.hit(FIVE, "ann", cost=5)
    storage._store().put("upload", os.urandom(50_000), type="bytes")
    assert [limiter.hit(FIVE, user) for user in ("ann", "bob") * 3] == [False, True] * 3
    assert caplog.text.count("rate limits: the store") == 1
    with pytest.raises(QuotaExceeded):
        strategy(KvorumStorage(**options)).hit(FIVE, "bob")
