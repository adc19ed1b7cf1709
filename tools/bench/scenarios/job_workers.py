"""What a job costs the nodes while most workers are idle, and how soon it begins.

A producer adds five jobs a second to a cluster of three nodes. Each worker runs one job at a time,
and has its own connection. Up to four processes share the workers, so that many of them fit on a
small machine.

    plain    jobs without a group
    groups   each job has a group of its own

The calls and the CPU time are those of all nodes during the measurement, divided by the jobs.
"""

import asyncio
import re
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated, Final

import typer

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Queue
from tools.bench import stores
from tools.bench.figures import Row, percentile, printed
from tools.bench.stores import PATIENCE_SECONDS
from tools.support.plain_http import ask

JOBS_PER_SECOND: Final = 5
PROCESSES: Final = 4
SETTLING_SECONDS: Final = 1.0
"""In this time, new workers begin to wait, or the last job is finished."""

WORKERS: Final = """
import asyncio, sys, time, kvorum
from kvorum.patterns import Queue

async def handle(job):
    print(time.time() - job.value, flush=True)

async def work(target, name):
    async with kvorum.open(target, timeout=120) as kv:
        await kv.get("connected")
        print("ready", flush=True)
        await Queue(kv, name).run(handle, stop=asyncio.Event())

async def main(target, name, count):
    await asyncio.gather(*(work(target, name) for _ in range(int(count))))

asyncio.run(main(*sys.argv[1:]))
"""


async def calls_of(cluster: LocalCluster) -> float:
    pages = "".join([(await ask(node.admin, "/metrics")).body for node in cluster.nodes])
    return sum(map(float, re.findall(r"^kvorum_server_calls_total\S* (\S+)$", pages, re.MULTILINE)))


async def start_workers(
    stack: AsyncExitStack, python: Path, target: str, name: str, count: int
) -> asyncio.Queue[bytes]:
    """Return the lines that the workers print after they have connected."""
    lines = asyncio.Queue[bytes]()

    async def read(process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            lines.put_nowait(line)

    for first in range(min(count, PROCESSES)):
        share = str(len(range(first, count, PROCESSES)))
        process = await asyncio.create_subprocess_exec(
            python, "-c", WORKERS, target, name, share, stdout=subprocess.PIPE
        )
        stack.push_async_callback(process.wait)
        stack.callback(process.kill)
        stack.callback(asyncio.create_task(read(process)).cancel)
    for _ in range(count):
        await asyncio.wait_for(lines.get(), PATIENCE_SECONDS)
    await asyncio.sleep(SETTLING_SECONDS)
    return lines


async def measure(
    cluster: LocalCluster, queue: Queue[float], starts: asyncio.Queue[bytes], jobs: int, case: str
) -> Row:
    nodes = stores.processes_of(cluster)
    calls, cpu_seconds = await calls_of(cluster), stores.cpu_seconds_of(nodes)
    began = time.monotonic()
    for number in range(jobs):
        await asyncio.sleep(began + number / JOBS_PER_SECOND - time.monotonic())
        await queue.put(time.time(), group=number if case == "groups" else None)
    delays = [float(await asyncio.wait_for(starts.get(), PATIENCE_SECONDS)) for _ in range(jobs)]
    await asyncio.sleep(SETTLING_SECONDS)
    return {
        "nodes_cpu_ms": printed((stores.cpu_seconds_of(nodes) - cpu_seconds) * 1000 / jobs),
        "calls": printed((await calls_of(cluster) - calls) / jobs),
        "start_p50_ms": printed(percentile(delays, 50) * 1000),
        "start_p90_ms": printed(percentile(delays, 90) * 1000),
    }


async def scenario(
    workers: Annotated[str, typer.Option(help="The numbers of workers.")] = "1,8,32,64",
    jobs: Annotated[int, typer.Option(min=1, help="The jobs of each case.")] = 100,
    python: Annotated[
        Path, typer.Option(help="Runs the workers. It can have another version of kvorum.")
    ] = Path(sys.executable),
) -> AsyncIterator[Row]:
    async with (
        stores.local_cluster() as cluster,
        kvorum.open(cluster.target, timeout=PATIENCE_SECONDS) as kv,
    ):
        await kv.put("connected", 1)
        for count in map(int, workers.split(",")):
            async with AsyncExitStack() as stack:
                queue = Queue[float](kv, name := f"bench-{count}")
                starts = await start_workers(stack, python, cluster.target, name, count)
                for case in "plain", "groups":
                    figures = await measure(cluster, queue, starts, jobs, case)
                    yield {"case": case, "workers": count, **figures}
