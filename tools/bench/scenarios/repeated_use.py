"""Measures whether a pattern gets slower with use, and what a start costs after SIGKILL.

Each row has a new store with other records. One lock, queue, rate limit, cache tag, session or
indexed record is used again and again, in 20 parts. A history of an hour does not expire.

Times are the CPU time of the process that has the store, including its compactions. `ratio`
compares the last part with the first, and `worst` the most expensive one. The store is embedded,
because the constant cost of gRPC hides a part of the growth. With `--node`, it is a node, which is
then killed. The times of its starts end with the first write.
"""

import asyncio
import sys
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from itertools import count
from random import Random
from typing import Annotated, Any, Final

import psutil
from typer import BadParameter, Option

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Cache, Collection, Index, Lock, Queue, RateLimiter, SessionStore
from tools.bench import options, stores
from tools.bench.figures import Row

PARTS: Final = 20
VALUE_BYTES: Final = 1_000
BATCH_RECORDS: Final = 100
IDLE_BYTES: Final = 10_000
"""An idle store writes less than this in a second."""
HISTORIES_SECONDS: Final = (5, 3600)

type Uses = AsyncGenerator[object]
"""Each step uses a pattern once."""


async def lock(kv: KV) -> Uses:
    while True:
        async with Lock(kv, "bench"):
            yield None


async def queue(kv: KV) -> Uses:
    jobs: Queue[Any] = Queue(kv, "bench")
    await jobs.put(0)
    async for job in jobs.consume():
        async with job:
            await jobs.put(0)
        yield None


async def rate_limit(kv: KV) -> Uses:
    limiter = RateLimiter(kv, "bench", limit=1_000_000, window=600, algorithm="sliding_counter")
    while True:
        yield await limiter.check("ann")


async def cache_tag(kv: KV) -> Uses:
    cache: Cache[Any] = Cache(kv, "bench", ttl=600)
    while True:
        await cache.invalidate("ann")
        yield await cache.get_or_compute("home", lambda: asyncio.sleep(0, "page"), tags=["ann"])


async def session(kv: KV) -> Uses:
    sessions = SessionStore(kv, ttl=1800)
    token, _ = await sessions.create("ann", data={"visits": 0})
    while True:
        await sessions.refresh(token)
        yield await sessions.update(token, lambda data: {"visits": data["visits"] + 1})


async def indexed_record(kv: KV) -> Uses:
    players: Collection[Any] = Collection(kv, "bench", indexes={"score": Index("score", type=int)})
    for score in count():
        await players.put("ann", {"score": score})
        yield await players.find("score", start=0)


PATTERNS: Final[dict[str, Callable[[KV], Uses]]] = {
    one.__name__: one for one in (lock, queue, rate_limit, cache_tag, session, indexed_record)
}


async def fill(kv: KV, records: int) -> None:
    random = Random(1)
    for first in range(0, records, BATCH_RECORDS):
        writes = kv.atomic()
        for number in range(first, min(first + BATCH_RECORDS, records)):
            writes.put(f"page:{number:09}", random.randbytes(VALUE_BYTES), type="bytes")
        await writes.commit()
    # The first part must not pay for the history of these records.
    await kv.compact((await kv.atomic().put("filled", 1).commit()).revision)


async def until_idle(process: psutil.Process) -> None:
    written = 0
    while (now := process.io_counters().write_chars) > written + IDLE_BYTES:
        written = now
        await asyncio.sleep(1)


async def measure(
    process: psutil.Process, kv: KV, pattern: Callable[[KV], Uses], part_uses: int
) -> Row:
    await until_idle(process)
    written, costs = process.io_counters().write_chars, []
    async with aclosing(pattern(kv)) as uses:
        for _ in range(PARTS):
            before = stores.cpu_seconds_of([process])
            for _ in range(part_uses):
                await anext(uses)
            # The system counts CPU time in steps of 10 ms.
            costs.append(max(1000 * (stores.cpu_seconds_of([process]) - before), 10) / part_uses)
    print(pattern.__name__, *(f"{cost:.1f}" for cost in costs), file=sys.stderr)
    await until_idle(process)  # The last compaction counts too.
    written = process.io_counters().write_chars - written
    return {
        "first_ms": costs[0],
        "last_ms": costs[-1],
        "ratio": costs[-1] / costs[0],
        "worst": max(costs) / costs[0],
        "written_kb_per_use": written / (1000 * PARTS * part_uses),
    }


async def measure_starts(cluster: LocalCluster, kv: KV) -> Row:
    row: dict[str, float] = {}
    cluster.kill("n1")
    for column in ("killed_start_seconds", "clean_start_seconds"):
        await cluster.restart("n1")
        await kv.put("started", 1)
        row[column] = stores.cpu_seconds_of(stores.processes_of(cluster))
    return row


async def embedded(pattern: str, part_uses: int, records: int, history: int) -> Row:
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as directory:
        async with kvorum.open(directory, history=history, timeout=stores.PATIENCE_SECONDS) as kv:
            await fill(kv, records)
            return await measure(psutil.Process(), kv, PATTERNS[pattern], part_uses)


async def on_node(pattern: str, part_uses: int, records: int, history: int) -> Row:
    async with (
        stores.local_cluster(1, flags=[f"--history-seconds={history}"]) as cluster,
        kvorum.open(cluster.target, timeout=stores.PATIENCE_SECONDS) as kv,
    ):
        await fill(kv, records)
        costs = await measure(stores.processes_of(cluster)[0], kv, PATTERNS[pattern], part_uses)
        return {**costs, **await measure_starts(cluster, kv)}


async def scenario(
    uses: Annotated[int, Option(help="Of each pattern.", min=PARTS)] = 20_000,
    records: options.Records = 30_000,
    only: Annotated[list[str] | None, Option(help=", ".join(PATTERNS))] = None,
    history: Annotated[list[int] | None, Option(help="In seconds, instead of 5 and 3600.")] = None,
    *,
    node: Annotated[bool, Option("--node", help="Measure a node, and its starts.")] = False,
) -> AsyncIterator[Row]:
    if unknown := set(only or ()) - set(PATTERNS):
        raise BadParameter(f"there is no pattern {', '.join(unknown)}")
    for pattern in only or PATTERNS:
        for seconds in history or HISTORIES_SECONDS:
            row = await (on_node if node else embedded)(pattern, uses // PARTS, records, seconds)
            yield {"pattern": pattern, "history_seconds": seconds, **row}
