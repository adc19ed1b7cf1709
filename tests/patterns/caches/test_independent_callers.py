"""What one caller of a cache does, or what happens to it, changes the result of no other."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from kvorum import KV, Codec, SyncKV
from kvorum.patterns import Cache, sync
from tests.support.client.annotated_values import Colour, Weather
from tests.support.client.caches import Source
from tests.support.client.outages import connect
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.polling import wait_for


@pytest.mark.parametrize("outcome", ["stored", "invalidated", "inexact"])
async def test_the_callers_of_one_miss_get_their_own_objects(memory: KV, outcome: str) -> None:
    cache = Cache(memory, "shop", ttl=60)
    size = Weather("Rome", 21) if outcome == "inexact" else None

    @cache.cached(key=lambda: "tea", tags=["prices"])
    async def product() -> dict[str, Any]:
        await eventually(lambda: cache.statistics.misses == 3)
        if outcome == "invalidated":
            await cache.invalidate("prices")
        return {"prices": [100], "size": size}

    async def discounted() -> object:
        found = await product()
        found["prices"][0] -= 10
        return found["prices"][0], found["size"]

    assert await asyncio.gather(discounted(), discounted(), discounted()) == [(90, size)] * 3
    assert cache.statistics.computations == (3 if outcome == "inexact" else 1)


@pytest.mark.parametrize("path", ["miss", "refresh", "invalidated", "outage"])
async def test_the_caller_that_computes_gets_the_stored_copy(memory: KV, path: str) -> None:
    kv, connection = connect(memory)
    cache = Cache(kv, "shop", ttl=60, on_unavailable="compute")
    result = {"colours": [Colour.RED]}

    @cache.cached(key=lambda: "tea", tags=["t"], stale_while_revalidate=60)
    async def product():
        if path == "invalidated":
            await cache.invalidate("t")
        return result

    if path == "refresh":
        await product()
        await memory.delete("cache:shop:f:tea")
    connection.is_down = path == "outage"
    assert repr(await product()) == "{'colours': ['red']}"
    assert cache.statistics.hits == 0


async def test_a_result_that_its_codec_cannot_read_is_returned(memory: KV) -> None:
    cache = Cache(memory, "shop", ttl=60, type=Codec[Any]("broken", lambda _: b"", int))
    assert await cache.get_or_compute("a", Source().compute) == 1


def test_the_threads_of_one_miss_get_their_own_objects(sync_kv: SyncKV) -> None:
    cache = sync.Cache(sync_kv, "shop", ttl=60)

    def compute() -> list[int]:
        wait_for(lambda: cache.statistics.misses == 3)
        return [100]

    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(lambda _: cache.get_or_compute("a", compute), range(3)))
    assert (results, cache.statistics.computations) == ([[100]] * 3, 1)
    assert len(set(map(id, results))) == 3


class Requests:
    """Each request has a database, which is closed when the request ends."""

    def __init__(self, kv: KV) -> None:
        self.cache = Cache[int](kv, "reports", ttl=60)
        self.tasks: list[asyncio.Task[int]] = []
        self.computing: asyncio.Queue[tuple[int, asyncio.Event]] = asyncio.Queue()

    async def start(self, count: int) -> None:
        self.tasks = [asyncio.create_task(self._request(number)) for number in range(count)]
        await eventually(lambda: self.cache.statistics.misses == count)

    async def cancel_the_computing_one(self) -> None:
        number, go = await self.computing.get()
        self.tasks[number].cancel()
        await asyncio.wait([self.tasks[number]])
        go.set()

    async def _request(self, number: int) -> int:
        return await self.cache.get_or_compute("a", partial(self._query, number))

    async def _query(self, number: int) -> int:
        self.computing.put_nowait((number, go := asyncio.Event()))
        await go.wait()
        if self.tasks[number].done():
            raise ConnectionError("the database is closed")
        return 42


async def test_no_caller_gets_the_error_of_a_cancelled_request(memory: KV) -> None:
    requests = Requests(memory)
    await requests.start(4)
    await requests.cancel_the_computing_one()
    await eventually(lambda: requests.computing.qsize() or requests.tasks[-1].done())
    requests.computing.get_nowait()[1].set()
    assert await asyncio.gather(*requests.tasks[1:]) == [42] * 3
    assert (requests.cache.statistics.computations, await requests.cache.get("a")) == (2, 42)


async def test_callers_stop_relying_on_requests_that_keep_being_cancelled(memory: KV) -> None:
    requests = Requests(memory)
    await requests.start(6)
    async with asyncio.timeout(DEADLINE_SECONDS):
        for _ in range(3):
            await requests.cancel_the_computing_one()
        own = [await requests.computing.get() for _ in range(3)]
    for _, go in own:
        go.set()
    assert [await requests.tasks[number] for number, _ in own] == [42] * 3


async def test_no_caller_gets_the_error_of_a_refresh_for_another_request(memory: KV) -> None:
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    cache = Cache[int](memory, "reports", ttl=60, refresh="background")
    source = Source(open=False)

    async def with_closed_database() -> int:
        await source.compute()
        raise ConnectionError

    await cache.get_or_compute("a", Source().compute, stale_while_revalidate=60)
    await memory.delete("cache:reports:f:a")  # The entry is stale.
    await cache.get_or_compute("a", with_closed_database, stale_while_revalidate=60)
    await source.begun.wait()
    other = asyncio.create_task(cache.get_or_compute("a", source.compute))
    await eventually(lambda: cache.statistics.waits)
    source.go.set()
    assert await other == 2


def test_no_thread_gets_the_interruption_of_another(sync_kv: SyncKV) -> None:
    cache, begun = sync.Cache(sync_kv, "reports", ttl=60), threading.Event()

    def interrupted() -> int:
        begun.set()
        wait_for(lambda: cache.statistics.waits)
        raise KeyboardInterrupt

    def other() -> int:
        assert begun.wait(DEADLINE_SECONDS)
        return int(cache.get_or_compute("a", lambda: 42))

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(other)
        with pytest.raises(KeyboardInterrupt):
            cache.get_or_compute("a", interrupted)
        assert waiting.result() == 42
