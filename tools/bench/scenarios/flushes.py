"""Measures the costs of the flush policy: disk writes, CPU time and the start after a kill.

One caller uses a node with default settings, beside records that it never touches. Each row begins
with a copy of the same data directory. The columns are those of `repeated-use --node`.
"""

import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Annotated, Final

from typer import BadParameter, Option

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from tools.bench import stores
from tools.bench.figures import Row
from tools.bench.scenarios.repeated_use import (
    PARTS,
    Uses,
    lock,
    measure,
    measure_starts,
    queue,
    until_idle,
)

MEGABYTES: Final = (100, 1500)
RECORD_BYTES: Final = 10_000
PUT_BYTES: Final = 256


async def put(kv: KV) -> Uses:
    random = Random(1)
    while True:
        key = f"page:{random.randrange(10_000)}"
        yield await kv.put(key, random.randbytes(PUT_BYTES), type="bytes")


LOADS: Final = {one.__name__: one for one in (put, queue, lock)}


async def fill(cluster: LocalCluster, megabytes: int) -> None:
    """The keys of all loads lie between these records."""
    random = Random(1)
    async with kvorum.open(cluster.target, timeout=stores.PATIENCE_SECONDS, type="bytes") as kv:
        for _ in range(megabytes):
            writes = kv.atomic()
            for prefix in random.choices(("account:", "user:"), k=1_000_000 // RECORD_BYTES):
                writes.put(prefix + random.randbytes(6).hex(), random.randbytes(RECORD_BYTES))
            await writes.commit()
    await until_idle(stores.processes_of(cluster)[0])


def link_or_copy(source: str, target: str) -> None:
    """RocksDB never changes a table file, so the copies can share it."""
    if Path(source).suffix == ".sst":
        os.link(source, target)
    else:
        shutil.copy2(source, target)


async def scenario(
    uses: Annotated[int, Option(help="Of each load.", min=PARTS)] = 20_000,
    megabytes: Annotated[list[int] | None, Option(help="Instead of 100 and 1500.")] = None,
    only: Annotated[list[str] | None, Option(help=", ".join(LOADS))] = None,
) -> AsyncIterator[Row]:
    if unknown := set(only or ()) - set(LOADS):
        raise BadParameter(f"there is no load {', '.join(unknown)}")
    for size in megabytes or MEGABYTES:
        async with stores.local_cluster(1) as cluster:
            await fill(cluster, size)
            await cluster.down()
            directory = cluster.node("n1").data_dir
            filled = directory.rename(cluster.directory / "filled")
            for load in only or LOADS:
                shutil.copytree(filled, directory, copy_function=link_or_copy)
                await cluster.up()
                async with kvorum.open(cluster.target, timeout=stores.PATIENCE_SECONDS) as kv:
                    [process] = stores.processes_of(cluster)
                    costs = await measure(process, kv, LOADS[load], uses // PARTS)
                    starts = await measure_starts(cluster, kv)
                yield {"load": load, "megabytes": size, **costs, **starts}
                await cluster.down()
                shutil.rmtree(directory)
