"""Runs the nine patterns on three nodes with default settings, until their history expires.

The store has incompressible values of 1 to 16 kB. Each worker has its own connection, and uses all
patterns in each visit. After three tenths of the time, the leader is killed for one tenth. The run
fails if a call fails, if a result is wrong, or if a count at the end is not exact.

Each row covers one interval, and is also printed at once to stderr. It has the highest values among
the running nodes. Written bytes are those that a node sends to its disk.
"""

import asyncio
import random
import sys
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack
from typing import Annotated, Any, Final

import psutil
from typer import Option

import kvorum
from kvorum import patterns
from kvorum._programs.local_cluster.cluster import LocalCluster, LocalNode
from kvorum.limits import MIB
from tools.bench import stores
from tools.bench.figures import Row

VALUE_BYTES: Final = (1_000, 16_000)
TTL_SECONDS: Final = 300
QUOTA: Final = 1_000
"""How many checks the shared rate limit allows in the whole run."""
INTERVALS: Final = 20
OUTAGE: Final = range(6, 8)
"""The restarted node fills its caches again, so it needs the rest of the run to level off."""


def pages(numbers: Iterable[int]) -> Iterator[tuple[str, bytes]]:
    for number in numbers:
        yield f"page:{number:09}", random.randbytes(random.randint(*VALUE_BYTES))


class Worker:
    def __init__(self, kv: kvorum.KV, name: str, records: int) -> None:
        self.kv, self.name, self.records = kv, name, records
        self.visits = self.allowed = 0
        self.counter = patterns.Counter(kv, "visits")
        self.orders = patterns.Collection[Any](kv, "order", indexes={"by": patterns.Index("by")})
        self.flags = patterns.FeatureFlags(kv)
        self._codes = patterns.Expiring[int](kv, "code", ttl=TTL_SECONDS)
        self._pages = patterns.Paginator[bytes](kv, "page:", page_size=5, type="bytes")
        self._limiter = patterns.RateLimiter(kv, "quota", limit=QUOTA, window=7 * 24 * 3600)
        self._cache = patterns.Cache[int](kv, "home", ttl=TTL_SECONDS)
        self._sessions = patterns.SessionStore(kv, ttl=TTL_SECONDS)

    async def run(self, pause: float, stop: asyncio.Event) -> None:
        while not stop.is_set():
            await asyncio.gather(self._visit(), asyncio.sleep(random.uniform(0, 2 * pause)))

    async def _visit(self) -> None:
        self.visits += 1
        name, key = self.name, f"{self.name}-{self.visits}"
        token, _ = await self._sessions.create(key)
        assert await self._sessions.refresh(token) is not None
        self.allowed += bool(await self._limiter.check("all"))
        await self.counter.add()
        await self.orders.create(key, {"by": name})
        await self._codes.put(key, self.visits)
        await self._cache.invalidate(name)
        assert await self._cache.get(name) is None
        await self._cache.set(name, self.visits, tags=[name])
        assert await self._cache.get(name) == self.visits
        changed = pages(random.sample(range(self.records), 3))
        await patterns.batch_put(self.kv, changed, type="bytes", atomic=True)
        assert len(await self._pages.page()) == 5
        await self.flags.set(name, users=[key])
        assert self.flags.is_enabled(name, {"user_id": key})


async def check_counts(workers: Sequence[Worker]) -> None:
    first, visits = workers[0], sum(worker.visits for worker in workers)
    assert await first.counter.get() == visits
    assert sum(worker.allowed for worker in workers) == min(visits, QUOTA)
    page = await first.kv.list("page:", limit=1, count=True, type="bytes", timeout=60)
    assert page.count == first.records
    for worker in workers:
        assert await first.orders.count("by", worker.name) == worker.visits


async def observe(nodes: Sequence[LocalNode], minutes: float) -> Row:
    processes = [psutil.Process(node.process.pid) for node in nodes if node.process]
    before = {one: one.io_counters().write_bytes for one in processes}
    await asyncio.sleep(minutes * 60)
    written = max(one.io_counters().write_bytes - before[one] for one in processes)
    metrics = [await stores.metrics_of(node) for node in nodes]
    return {
        "nodes": len(nodes),
        "memory_mib": max(one.memory_info().rss for one in processes) // MIB,
        "open_files": max(one.num_fds() for one in processes),
        "written_mib_per_minute": round(written / MIB / minutes),
        "disk_mib": round(max(one["kvorum_mvcc_db_total_size_in_bytes"] for one in metrics) / MIB),
    }


async def intervals(cluster: LocalCluster, minutes: float) -> AsyncIterator[Row]:
    began, down = time.monotonic(), ""
    for number in range(INTERVALS):
        if number == OUTAGE.start:
            cluster.kill(down := await cluster.leader())
        elif number == OUTAGE.stop:
            await cluster.restart(down)
            down = ""
        row = await observe([one for one in cluster.nodes if one.name != down], minutes / INTERVALS)
        yield {"minute": round((time.monotonic() - began) / 60), **row}


async def scenario(
    minutes: Annotated[float, Option(help="Of the whole run.", min=0.01)] = 100.0,
    megabytes: Annotated[int, Option(help="The size of all values.", min=1)] = 1000,
    clients: Annotated[int, Option(help="The number of workers.", min=1)] = 8,
    rate: Annotated[float, Option(help="Visits per second, of all workers.", min=0.1)] = 2.0,
) -> AsyncIterator[Row]:
    records, stop = 2 * megabytes * 10**6 // sum(VALUE_BYTES), asyncio.Event()
    workers, rows = list[Worker](), list[Row]()
    async with stores.local_cluster() as cluster, AsyncExitStack() as stack:
        async with kvorum.open(cluster.target, timeout=stores.PATIENCE_SECONDS) as kv:
            loaded = await patterns.batch_put(kv, pages(range(records)), type="bytes")
            assert loaded.done == records
        for number in range(clients):
            kv = await stack.enter_async_context(kvorum.open(cluster.target))
            workers.append(Worker(kv, f"worker-{number}", records))
            await stack.enter_async_context(workers[-1].flags)
        async with asyncio.TaskGroup() as tasks:
            for worker in workers:
                tasks.create_task(worker.run(clients / rate, stop))
            async for row in intervals(cluster, minutes):
                rows.append({**row, "visits": sum(worker.visits for worker in workers)})
                print(*(f"{name}={value}" for name, value in rows[-1].items()), file=sys.stderr)
            stop.set()
        await check_counts(workers)
    for row in rows:
        yield row
