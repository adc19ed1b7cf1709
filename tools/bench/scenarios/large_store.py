"""Measures the start, cold gets, a new member and a backup of one node with a large store.

The values are incompressible, and have 1 to 20 kB. Their keys arrive in random order. The memory
limit of each node includes the page cache. It needs root and cgroup v1, and `--memory-mib 0` omits
it. The disk needs room for two copies of the store.
"""

import asyncio
import os
import random
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Annotated, Final

import psutil
import typer

import kvorum
from kvorum import KV
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.cli.nodes.snapshot_download import save
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.limits import MIB
from kvorum.patterns import batch_put
from tools.bench import cgroups, options, stores
from tools.bench.figures import Row, measure

SIZES: Final = range(1_000, 20_001)
STEP_RECORDS: Final = 5_000
IN_FLIGHT: Final = 16
QUIET_SECONDS: Final = 3.0


def key_of(number: int) -> str:
    return "record:" + blake2b(b"%d" % number, digest_size=8).hexdigest()


def records_of(gigabytes: float) -> int:
    return round(gigabytes * 1e9 / SIZES[len(SIZES) // 2])


async def fill(kv: KV, records: int) -> None:
    """Continue where an earlier run has ended."""
    for first in range(0, records, STEP_RECORDS):
        numbers = range(first, min(first + STEP_RECORDS, records))
        if await kv.get(done := f"filled:{numbers.stop}") is None:
            await batch_put(kv, ((key_of(n), os.urandom(random.choice(SIZES))) for n in numbers))
            await kv.put(done, b"")


def state_files(cluster: LocalCluster) -> Iterator[Path]:
    for pattern in ("*.sst", "*.blob"):
        yield from (cluster.nodes[0].data_dir / "state").glob(pattern)


def drop_page_cache(cluster: LocalCluster) -> None:
    for path in state_files(cluster):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def until_quiet(process: psutil.Process) -> None:
    """Wait until the compactions of the node have ended."""
    written = -MIB
    while (total := process.io_counters().write_bytes) >= written + MIB:
        written = total
        await asyncio.sleep(QUIET_SECONDS)


class MemoryLimits:
    """Limits each node of a cluster once."""

    def __init__(self, stack: ExitStack, cluster: LocalCluster, size_bytes: int) -> None:
        self._stack, self._cluster, self._size_bytes = stack, cluster, size_bytes
        self._limited = set[int]()

    def apply(self, *_: object) -> None:
        for process in stores.processes_of(self._cluster):
            if self._size_bytes and process.pid not in self._limited:
                self._limited.add(process.pid)
                self._stack.enter_context(cgroups.limited_memory(process.pid, self._size_bytes))


async def restart(cluster: LocalCluster) -> Row:
    """Kill the node, and start it with an empty page cache until a write succeeds."""
    cluster.kill_all()
    drop_page_cache(cluster)
    began = time.perf_counter()
    await cluster.up()
    return {"start_seconds": time.perf_counter() - began}


async def get_cold(cluster: LocalCluster, kv: KV, records: int, seconds: float) -> Row:
    async def get(_: int) -> None:
        entry = await kv.get(key_of(random.randrange(records)))
        assert entry is not None, "the directory has incomplete data"

    drop_page_cache(cluster)
    gets = await measure(get, IN_FLIGHT, seconds)
    return {"cold_gets_per_second": gets.per_second, "cold_get_p99_ms": gets.p99_ms}


async def add_member(cluster: LocalCluster, limits: MemoryLimits) -> Row:
    began = time.perf_counter()
    name = await cluster.add(limits.apply)
    seconds, peak_mib = time.perf_counter() - began, stores.Nodes.of(cluster).peak_mib()
    await cluster.remove(name, force=True)
    return {"new_member_seconds": seconds, "peak_memory_mib": peak_mib}


async def back_up(cluster: LocalCluster) -> Row:
    path, began = cluster.directory / "bench.snap", time.perf_counter()
    try:
        async with ClusterAdmin(node.address for node in cluster.nodes) as admin:
            with path.open("wb") as file:
                await save(admin, file, lambda *_: None)
        return {"backup_seconds": time.perf_counter() - began}
    finally:
        path.unlink(missing_ok=True)


async def scenario(
    gigabytes: Annotated[float, typer.Option(help="Of values.", min=0.001)] = 1.0,
    memory_mib: Annotated[int, typer.Option(help="The limit of each node.", min=0)] = 1024,
    seconds: options.Seconds = 10.0,
    directory: Annotated[Path | None, typer.Option(help="Keeps the data for later runs.")] = None,
) -> AsyncIterator[Row]:
    if memory_mib and (reason := cgroups.missing("memory")):
        sys.exit(reason)
    records, flags = records_of(gigabytes), ("--memory-bytes", str(memory_mib * MIB))
    async with AsyncExitStack() as stack:
        cluster = LocalCluster(directory or stores.new_directory(stack))
        limits = MemoryLimits(stack.enter_context(ExitStack()), cluster, memory_mib * MIB)
        stack.push_async_callback(cluster.down)
        await cluster.up(nodes=1, base_port=0, flags=flags)
        limits.apply()
        kv = await stack.enter_async_context(kvorum.open(cluster.target, timeout=600, type="bytes"))
        await fill(kv, records)
        await until_quiet(*stores.processes_of(cluster))
        row = {"disk_gb": sum(path.stat().st_size for path in state_files(cluster)) / 1e9}
        started = await restart(cluster)
        limits.apply()
        await until_quiet(*stores.processes_of(cluster))
        gets = await get_cold(cluster, kv, records, seconds)
        yield {
            **row,
            **started,
            **gets,
            **await back_up(cluster),
            **await add_member(cluster, limits),
        }
