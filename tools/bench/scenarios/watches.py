"""What many watches of one Python process cost three nodes, and how fast they leave a killed one.

    idle       the CPU time of watches without changes, and the memory of the nodes for each watch
    token      the CPU time of a put and its delivery, with 40 writers
    fan-out    the CPU time of one delivery, if 1,000 watches have the same prefix
    failover   the time from killing the node of the watches until all have reported a later
               revision. This includes up to one progress interval of 5 s

"library" is `KV.watch`, with a task for each watch. "raw" is a plain gRPC stream to the same node,
on which only one watch gets reports of progress. It is the least that the protocol can cost.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import batched
from typing import Annotated, Any, Final

import grpc.aio
from typer import Option

import kvorum
from kvorum import KV, Watch, limits
from kvorum._programs.local_cluster.cluster import LocalCluster, LocalNode
from kvorumpb.v1.watch_pb2 import BeginWatch, WatchRequest, WatchResponse
from tools.bench import options, stores
from tools.bench.figures import Row
from tools.bench.stores import PATIENCE_SECONDS

WRITERS: Final = 40
READERS: Final = 1_000
BEGINNING_WATCHES: Final = 500
"""How many watches begin at a time."""

Watches = Annotated[int, Option(help="How many are open.", min=WRITERS)]
Tokens = Annotated[int, Option(help="How many each writer puts.", min=1)]
MemoryMib = Annotated[int, Option(help="The setting memory_bytes of the nodes.", min=384)]


class Meter:
    """The CPU time of the nodes and of this process since the meter was created."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._processes = stores.processes_of(cluster)
        self._nodes, self._client = stores.cpu_seconds_of(self._processes), time.process_time()

    def per(self, count: float) -> tuple[float, float]:
        nodes = stores.cpu_seconds_of(self._processes) - self._nodes
        return nodes / count, (time.process_time() - self._client) / count


class Deliveries:
    def __init__(self) -> None:
        self.count = 0

    async def reach(self, count: int) -> None:
        await until(lambda: self.count >= count)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(5 * PATIENCE_SECONDS):
        while not condition():  # noqa: ASYNC110 - an event would add to the cost of each delivery
            await asyncio.sleep(0.01)


@asynccontextmanager
async def library_watches(
    kv: KV, prefixes: Sequence[str], deliveries: Deliveries
) -> AsyncIterator[list[Watch[Any]]]:
    async def read(watch: Watch[Any]) -> None:
        async with watch:
            async for _ in watch:
                deliveries.count += 1

    watches, readers = [kv.watch(prefix) for prefix in prefixes], list[asyncio.Task[None]]()
    async with asyncio.TaskGroup() as tasks:
        for some in batched(watches, BEGINNING_WATCHES, strict=False):
            await asyncio.gather(*(watch.begin() for watch in some))
            readers += (tasks.create_task(read(watch)) for watch in some)
        yield watches
        for reader in readers:
            reader.cancel()


@asynccontextmanager
async def raw_watches(
    address: str, prefixes: Sequence[str], deliveries: Deliveries
) -> AsyncIterator[None]:
    async def read() -> None:
        async for response in call:
            for update in response.updates:
                begun.count += update.HasField("begun")
                deliveries.count += len(update.changes.changes)

    begun = Deliveries()
    async with grpc.aio.insecure_channel(address) as channel, asyncio.TaskGroup() as tasks:
        call = channel.stream_stream(
            "/kvorumpb.v1.Watch/Watch", WatchRequest.SerializeToString, WatchResponse.FromString
        )()
        reader = tasks.create_task(read())
        for number, prefix in enumerate(prefixes, 1):
            begin = BeginWatch(watch_id=number, prefix=prefix.encode())
            begin.progress_interval_ms = 0 if number == 1 else limits.MAX_PROGRESS_INTERVAL_MS
            await call.write(WatchRequest(begin=begin))
        await begun.reach(len(prefixes))
        yield
        reader.cancel()


def resident_bytes(cluster: LocalCluster) -> int:
    return sum(process.memory_info().rss for process in stores.processes_of(cluster))


async def node_of_watches(cluster: LocalCluster) -> LocalNode:
    metric = "kvorum_debugging_mvcc_watcher_total"
    counts = [(await stores.metrics_of(node))[metric] for node in cluster.nodes]
    return cluster.nodes[counts.index(max(counts))]


async def idle_cores(cluster: LocalCluster, seconds: float) -> tuple[float, float]:
    meter = Meter(cluster)
    await asyncio.sleep(seconds)
    return meter.per(seconds)


async def write_tokens(
    cluster: LocalCluster,
    kv: KV,
    deliveries: Deliveries,
    writers: int,
    tokens: int,
    *,
    readers: int = 1,
) -> Row:
    """Each writer puts its tokens under its own prefix, which so many readers watch."""

    async def write(writer: int) -> None:
        for token in range(tokens):
            await kv.put(f"s:{writer}:{token:04}", "word", ttl=3600)

    count, before, meter = writers * tokens * readers, deliveries.count, Meter(cluster)
    await asyncio.gather(*map(write, range(writers)))
    await deliveries.reach(before + count)
    nodes, client = meter.per(count)
    return {"nodes_us": nodes * 1e6, "client_us": client * 1e6}


async def fail_over(cluster: LocalCluster, kv: KV, watches: Sequence[Watch[Any]]) -> Row:
    largest_mib = stores.largest_node_mib(cluster)
    node, began = await node_of_watches(cluster), time.monotonic()
    cluster.kill(node.name)
    revision, behind = await kv.put("after", 1), list(watches)

    def have_continued() -> bool:
        while behind and (behind[-1].revision or 0) >= revision:
            behind.pop()
        return not behind

    await until(have_continued)
    return {
        "seconds": time.monotonic() - began,
        "largest_node_mib": largest_mib,
    }


async def scenario(
    watches: Watches = 10_000,
    seconds: options.Seconds = 10.0,
    tokens: Tokens = 200,
    memory_mib: MemoryMib = 1024,
) -> AsyncIterator[Row]:
    prefixes, deliveries = [f"s:{number}:" for number in range(watches)], Deliveries()
    async with (
        stores.local_cluster(flags=(f"--memory-bytes={memory_mib * limits.MIB}",)) as cluster,
        kvorum.open(cluster.target, timeout=PATIENCE_SECONDS) as kv,
    ):
        await kv.put("ready", 1)
        (base, _), before = await idle_cores(cluster, seconds), resident_bytes(cluster)
        async with library_watches(kv, prefixes, deliveries):
            node, (nodes, client) = (
                await node_of_watches(cluster),
                await idle_cores(cluster, seconds),
            )
            yield {
                "case": "idle",
                "client": "library",
                "nodes_cores": max(nodes - base, 0.0),
                "client_cores": client,
                "kib_each": max(resident_bytes(cluster) - before, 0) / watches / limits.KIB,
            }
            await write_tokens(cluster, kv, deliveries, WRITERS, tokens // 4 + 1)  # a warm-up
            row = await write_tokens(cluster, kv, deliveries, WRITERS, tokens)
            yield {"case": "token", "client": "library", **row}
        async with raw_watches(node.address, prefixes, deliveries):
            row = await write_tokens(cluster, kv, deliveries, WRITERS, tokens)
            yield {"case": "token", "client": "raw", **row}
        readers = min(READERS, watches)
        async with library_watches(kv, prefixes[:1] * readers, deliveries):
            row = await write_tokens(cluster, kv, deliveries, 1, tokens, readers=readers)
            yield {"case": "fan-out", "client": "library", **row}
        async with library_watches(kv, prefixes, deliveries) as opened:
            yield {"case": "failover", "client": "library", **await fail_over(cluster, kv, opened)}
