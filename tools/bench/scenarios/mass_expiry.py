"""Measures single calls to three nodes while many unrelated records expire at the same time.

One client makes a put, a get and a list in turn, one call at a time. The phase `before` lasts from
the end of the load until the expiry. The phase `cleanup` lasts until all expired records are
deleted, which is checked once a second.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Coroutine
from typing import Annotated, Final

import typer

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalNode
from kvorum.patterns import Put, batch_put
from tools.bench import stores
from tools.bench.figures import Row, percentile

VALUE: Final = "x" * 100


async def measure_phase(kv: KV, phase: str, until: Coroutine[None, None, None]) -> list[Row]:
    """There is no warm-up, because the first calls after the expiry may be the slowest."""
    calls = {
        "put": lambda: kv.put("cart:1", VALUE),
        "get": lambda: kv.get("cart:1"),
        "list": lambda: kv.list("cart:", limit=100),
    }
    took_ms = {name: list[float]() for name in calls}
    began = time.perf_counter()
    async with asyncio.TaskGroup() as tasks:
        waiting = tasks.create_task(until)
        while not waiting.done():
            for name, call in calls.items():
                started = time.perf_counter()
                await call()
                took_ms[name].append((time.perf_counter() - started) * 1000)
    seconds = time.perf_counter() - began
    return [
        {
            "phase": phase,
            "seconds": seconds,
            "call": name,
            "calls": len(times),
            "p50_ms": percentile(times, 50),
            "p99_ms": percentile(times, 99),
            "longest_ms": max(times),
        }
        for name, times in took_ms.items()
    ]


async def until_deleted(node: LocalNode, records: int) -> None:
    deleted = 0.0
    while deleted < records:
        await asyncio.sleep(1)
        deleted = (await stores.metrics_of(node))["kvorum_server_records_expired_total"]


async def scenario(
    records: Annotated[int, typer.Option(help="How many expire.", min=1)] = 100_000,
    ttl: Annotated[float, typer.Option(help="Seconds from the start of the load.")] = 20.0,
) -> AsyncIterator[Row]:
    async with stores.local_cluster() as cluster, kvorum.open(cluster.target, timeout=60) as kv:
        leader = await cluster.leader()  # Reading its metrics would delay the calls.
        follower = next(node for node in cluster.nodes if node.name != leader)
        expiry = time.monotonic() + ttl

        def left() -> float:
            return expiry - time.monotonic()

        pages = (Put(f"page:{number}", VALUE, ttl=max(left(), 0.001)) for number in range(records))
        await batch_put(kv, pages)
        if left() < 0:
            print("the records have expired during the load: raise --ttl", file=sys.stderr)
        before = await measure_phase(kv, "before", asyncio.sleep(left()))
        for row in before + await measure_phase(kv, "cleanup", until_deleted(follower, records)):
            yield row
