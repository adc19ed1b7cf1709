"""How the number of records affects loading, puts, memory, restarts, snapshots and new members.

One cluster grows from 10,000 records to `--records`, by a factor of ten at a time.
"""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from typing import Annotated

import typer

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.cli.nodes.snapshot_download import save
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.limits import MIB
from kvorum.patterns import batch_put
from tools.bench import options, stores
from tools.bench.figures import Row, measure

FIRST_RECORDS = 10_000


def steps(records: int) -> Iterator[range]:
    """The numbers of the records that each step adds."""
    start, stop = 0, min(FIRST_RECORDS, records)
    while start < records:
        yield range(start, stop)
        start, stop = stop, min(stop * 10, records)


async def grow(
    cluster: LocalCluster, numbers: range, size: int, seconds: float, pause: float
) -> Row:
    value = b"x" * size
    async with kvorum.open(cluster.target, timeout=60, type="bytes") as kv:
        began = time.perf_counter()
        await batch_put(kv, ((f"record:{number:09}", value) for number in numbers))
        load_seconds = time.perf_counter() - began
        puts = []
        for pause_seconds in (0, pause):
            await asyncio.sleep(pause_seconds)
            puts.append(await measure(lambda n: kv.put(f"single:{n % 100}", value), 1, seconds))
    return {
        "records": numbers.stop,
        "loaded_per_second": len(numbers) / load_seconds,
        "put_p50_ms_after_load": puts[0].p50_ms,
        "put_p99_ms_after_load": puts[0].p99_ms,
        "put_p50_ms_later": puts[1].p50_ms,
        "put_p99_ms_later": puts[1].p99_ms,
        "largest_node_mib": stores.largest_node_mib(cluster),
        **await take_snapshot(cluster),
        **await add_member(cluster),
        "restart_seconds": await restart(cluster),
    }


async def take_snapshot(cluster: LocalCluster) -> Row:
    path = cluster.directory / "growth.snapshot"
    began = time.perf_counter()
    async with ClusterAdmin(node.address for node in cluster.nodes) as admin:
        with path.open("wb") as file:
            saved = await save(admin, file, lambda *_: None)
    seconds = time.perf_counter() - began
    path.unlink()
    return {"snapshot_seconds": seconds, "snapshot_mib": saved.file_bytes / MIB}


async def add_member(cluster: LocalCluster) -> Row:
    """Add a node, wait until it has caught up and is a voter, and remove it."""
    began = time.perf_counter()
    name = await cluster.add(lambda *_: None)
    seconds = time.perf_counter() - began
    directory = cluster.node(name).data_dir
    await cluster.remove(name, keep_data=True)
    disk_bytes = sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
    shutil.rmtree(directory)
    return {"new_member_seconds": seconds, "new_member_mib": disk_bytes / MIB}


async def restart(cluster: LocalCluster) -> float:
    """Kill a follower. Returns the seconds from its start until it answers and a write succeeds."""
    leader = await cluster.leader()
    cluster.kill(next(node.name for node in cluster.nodes if node.name != leader))
    began = time.perf_counter()
    await cluster.up()
    return time.perf_counter() - began


async def scenario(
    records: Annotated[int, typer.Option(help="At the end.")] = 1_000_000,
    size: options.Size = 100,
    seconds: options.Seconds = 5.0,
    pause: Annotated[float, typer.Option(help="Seconds before single puts are repeated.")] = 30.0,
) -> AsyncIterator[Row]:
    async with stores.local_cluster() as cluster:
        for numbers in steps(records):
            yield await grow(cluster, numbers, size, seconds, pause)
