"""Measures gets of random keys on one node that has far more data than cache. Needs `cc`.

The values are incompressible. Each read that misses the cache of RocksDB is counted and delayed, as
if the operating system had no page cache. The reads per get do not depend on the machine.
"""

import asyncio
import os
import random
import struct
import subprocess
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated, Final
from unittest.mock import patch

import typer

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import batch_get, batch_put
from tools.bench import options, stores
from tools.bench.figures import Row, percentile

HOT_RECORDS: Final = 2_000
WARMING_RECORDS: Final = 20_000
FLAGS: Final = ("--memory-bytes", str(2**30), "--quota-bytes", "0")


class SlowReads:
    """Builds and controls slow_reads.c."""

    def __init__(self, directory: Path) -> None:
        source, library = Path(__file__).parents[1] / "slow_reads.c", directory / "slow_reads.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        self._shared = directory / "shared"
        self._shared.write_bytes(bytes(16))
        self.environment = {"LD_PRELOAD": str(library), "SLOW_READS": str(self._shared)}

    def reset(self, delay_ms: float) -> int:
        """Set the delay. Returns the number of reads since the last call."""
        with self._shared.open("r+b") as file:
            _, reads = struct.unpack("qq", file.read())
            file.seek(0)
            file.write(struct.pack("qq", round(delay_ms * 1000), 0))
        return int(reads)


def key_of(number: int) -> str:
    return f"record:{number:09}"


async def get_some(kv: KV, numbers: Sequence[int], seconds: float) -> list[float]:
    """Returns the milliseconds of each get."""
    took, end = [], time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        entry = await kv.get(key_of(random.choice(numbers)))
        assert entry is not None, "the directory has incomplete data"
        took.append((time.perf_counter() - began) * 1000)
    return took


async def scenario(
    megabytes: Annotated[int, typer.Option(help="Of values.")] = 3000,
    size: options.Size = 3000,
    read_ms: Annotated[float, typer.Option(help="The delay of a read from the disk.")] = 1.0,
    seconds: Annotated[float, typer.Option(help="Of each row.")] = 5.0,
    directory: Annotated[Path | None, typer.Option(help="Keeps the data for later runs.")] = None,
) -> AsyncIterator[Row]:
    every = range(megabytes * 10**6 // size)
    async with AsyncExitStack() as stack:
        disk = SlowReads(stores.new_directory(stack))
        cluster = LocalCluster(directory or stores.new_directory(stack))
        stack.push_async_callback(cluster.down)
        with patch.dict(os.environ, disk.environment):
            await cluster.up(nodes=1, base_port=0, flags=FLAGS)
        kv = await stack.enter_async_context(kvorum.open(cluster.target, timeout=600, type="bytes"))
        if await kv.get(key_of(every[-1])) is None:
            await batch_put(kv, ((key_of(number), os.urandom(size)) for number in every))
        for numbers in (every[:: max(1, len(every) // HOT_RECORDS)], every):
            warming = random.sample(numbers, min(len(numbers), WARMING_RECORDS))
            for first in range(0, len(warming), 500):
                await batch_get(kv, list(map(key_of, warming[first : first + 500])))
            for in_flight in (1, 32):
                disk.reset(read_ms)
                began = time.perf_counter()
                parts = await asyncio.gather(
                    *(get_some(kv, numbers, seconds) for _ in range(in_flight))
                )
                took = [one for part in parts for one in part]
                yield {
                    "working_set_mb": len(numbers) * size // 10**6,
                    "in_flight": in_flight,
                    "reads_per_get": disk.reset(0) / len(took),
                    "per_second": len(took) / (time.perf_counter() - began),
                    "p50_ms": percentile(took, 50),
                    "load": (await stores.metrics_of(cluster.nodes[0]))["kvorum_server_load_ratio"],
                    "node_mib": stores.largest_node_mib(cluster),
                }
