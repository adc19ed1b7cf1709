"""Measures how long snapshots take, and how much they slow down small writes.

Three nodes with fsync get a large state. Then a fourth node is added, and the state is saved to a
file, verified and restored. The benchmark prints how long each step took, the latencies of small
writes before and during the steps, and the number of elections. With `--records`, the state is
loaded with `batch_put`. Saving and restoring should then each take at most a tenth of that time.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated

import typer

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.limits import MIB
from kvorum.patterns import batch_put
from tools.bench import options, stores
from tools.bench.figures import Row, percentile
from tools.support import shell

FILLERS = 16
BEFORE_SECONDS = 10.0
PAUSE_SECONDS = 0.005
"""The pause between two small writes. Without it, they would slow down the snapshots."""


@dataclass(frozen=True, slots=True)
class Plan:
    records: int
    size: int
    in_batches: bool
    max_format: int


async def fill(kv: KV, plan: Plan) -> None:
    numbers, size = iter(range(plan.records)), plan.size
    if plan.in_batches:
        await batch_put(kv, ((f"fill:{number:09}", os.urandom(size)) for number in numbers))
        return

    async def filler() -> None:
        for number in numbers:
            await kv.put(f"fill:{number}", os.urandom(size), timeout=60)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(FILLERS):
            tasks.create_task(filler())


class SmallWrites:
    """Makes small writes one after the other until it is cancelled, and records their latencies."""

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        self.took_ms: list[float] = []

    async def run(self) -> None:
        while True:
            began = time.perf_counter()
            await self._kv.put("small", b"x")
            self.took_ms.append((time.perf_counter() - began) * 1000)
            await asyncio.sleep(PAUSE_SECONDS)

    def take(self) -> list[float]:
        took, self.took_ms = self.took_ms, []
        return took


async def measure_moves(cluster: LocalCluster, plan: Plan) -> Row:
    async with kvorum.open(cluster.target, timeout=60, type="bytes") as kv:
        began = time.perf_counter()
        await fill(kv, plan)
        filled_seconds = time.perf_counter() - began
        writes = SmallWrites(kv)
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(writes.run())
            await asyncio.sleep(BEFORE_SECONDS)
            term, calm = await stores.newest_term(cluster), writes.take()
            began = time.perf_counter()
            await cluster.add(lambda *_: None)
            member_seconds, busy = time.perf_counter() - began, writes.take()
            elections = await stores.newest_term(cluster) - term
            file = cluster.directory / "bench.snap"
            options = ("--target", cluster.target, "--max-format", str(plan.max_format))
            saved, saving = await timed("snapshot", "save", str(file), *options), writes.take()
            elections_while_saving = await stores.newest_term(cluster) - term - elections
            running.cancel()
    verified = await timed("snapshot", "verify", str(file))
    place = ("--data-dir", str(cluster.directory / "restored"), "--advertise", "127.0.0.1:1")
    restored = await timed("snapshot", "restore", str(file), *place)
    row: dict[str, str | int | float] = {
        "write_seconds": filled_seconds,
        "new_member_seconds": member_seconds,
        "elections_with_new_member": elections,
        "largest_node_mib": stores.largest_node_mib(cluster),
        "file_mib": file.stat().st_size / MIB,
        "save_seconds": saved,
        "verify_seconds": verified,
        "restore_seconds": restored,
        "save_share_of_write": saved / filled_seconds,
        "restore_share_of_write": restored / filled_seconds,
        "elections_while_saving": elections_while_saving,
    }
    for when, took in (("before", calm), ("with_new_member", busy), ("while_saving", saving)):
        row[f"small_write_p50_ms_{when}"] = percentile(took, 50)
        row[f"small_write_p99_ms_{when}"] = percentile(took, 99)
        row[f"small_write_longest_ms_{when}"] = max(took)
    return row


async def timed(*arguments: str) -> float:
    """Run a command, and return the seconds that it took."""
    began = time.perf_counter()
    await shell.output(*arguments)
    return time.perf_counter() - began


async def scenario(
    megabytes: Annotated[int, typer.Option(help="Of state.")] = 2048,
    size: options.Size = 16384,
    records: Annotated[int, typer.Option(help="Replaces --megabytes; loads in batches.")] = 0,
    max_format: Annotated[int, typer.Option(help="Of the file.")] = 2,
) -> AsyncIterator[Row]:
    plan = Plan(records or megabytes * MIB // size, size, bool(records), max_format)
    async with stores.local_cluster() as cluster:
        yield await measure_moves(cluster, plan)
