"""Many namespaces on few nodes: the time to create one, their idle cost, and a busy neighbour."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Annotated

import typer

import kvorum
from kvorum import limits
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from tools.bench import options, stores
from tools.bench.figures import Row, measure, percentile
from tools.bench.load import apart, library_calls

SETTLE_SECONDS = 12.0
"""After this time, the followers no longer expect readers."""
BUSY_CALLS = 4_000


async def idle_percent(cluster: LocalCluster, seconds: float) -> float:
    """The share of a core that the busiest node uses without calls."""
    await asyncio.sleep(SETTLE_SECONDS)
    processes = stores.processes_of(cluster)
    before = [stores.cpu_seconds_of([process]) for process in processes]
    await asyncio.sleep(seconds)
    used = (
        stores.cpu_seconds_of([one]) - then for one, then in zip(processes, before, strict=True)
    )
    return 100 * max(used) / seconds


async def sum_of_terms(cluster: LocalCluster, names: list[str]) -> int:
    async with ClusterAdmin(node.address for node in cluster.nodes) as admin:
        address = cluster.nodes[0].address
        return sum([(await admin.status(address, namespace=name)).term for name in names])


async def scenario(
    replicas: Annotated[int, typer.Option(min=2, help="On each node.")] = 64,
    nodes: Annotated[int, typer.Option(min=limits.DEFAULT_REPLICAS)] = 3,
    seconds: options.Seconds = 10,
) -> AsyncIterator[Row]:
    names = [f"app{number}" for number in range(replicas * nodes // limits.DEFAULT_REPLICAS)]
    async with stores.local_cluster(nodes) as cluster, kvorum.open(cluster.target) as kv:
        without, took = await idle_percent(cluster, seconds), []
        for name in names:
            began = time.perf_counter()
            await kv.namespaces.create(name)
            await kv.namespace(name).put("key", "value")
            took.append(time.perf_counter() - began)
        idle, idle_mib = await idle_percent(cluster, seconds), stores.largest_node_mib(cluster)

        terms, quiet = await sum_of_terms(cluster, names), kv.namespace(names[-1])
        busy, beside = await asyncio.gather(
            apart(library_calls, f"{cluster.target}/{names[0]}", "put", BUSY_CALLS, seconds, 256),
            measure(lambda number: quiet.put("key", number), 1, seconds),
        )
        yield {
            "namespaces": len(names),
            "create_and_put_p50_ms": 1000 * percentile(took, 50),
            "create_and_put_max_ms": 1000 * max(took),
            "idle_cpu_percent_without": without,
            "idle_cpu_percent": idle,
            "idle_mib": idle_mib,
            "busy_puts_per_second": busy.per_second,
            "neighbour_p50_ms": beside.p50_ms,
            "neighbour_p99_ms": beside.p99_ms,
            "errors": busy.errors + beside.errors,
            "elections": await sum_of_terms(cluster, names) - terms,
        }
