"""CPU time of each node per linearizable read, for blocking clients in several processes.

The node that needs the most limits the reads of a cluster whose nodes have their own machines.
"""

import asyncio
import multiprocessing
import time
from collections.abc import Sequence
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Barrier
from typing import Annotated

import typer

import kvorum
from kvorum.local_cluster.cluster import LocalCluster
from tools.bench.common import AsJson, Row, cpu_seconds_of, local_cluster, processes_of, run

KEYS = 1000
VALUE = bytes(256)
WARM_UP_SECONDS = 3.0
"""A leader needs some time to notice that it is busy."""
START_SECONDS = 120.0


def read(target: str, seconds: float, together: Barrier, counts: "Queue[int]") -> None:
    """The program of a client process. It reports the number of its reads after the warm-up."""
    with kvorum.open_sync(target, timeout=30) as kv:
        kv.get("k0", type="bytes")
        together.wait(START_SECONDS)
        begin = time.monotonic() + WARM_UP_SECONDS
        count = 0
        while (now := time.monotonic()) < begin + seconds or not count:
            kv.get(f"k{count % KEYS}", type="bytes")
            count += now >= begin
        counts.put(count)
        together.wait(START_SECONDS)  # ending a process would disturb the others


def measure(cluster: LocalCluster, processes: int, seconds: float) -> Row:
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tools.bench.common"])  # so that clients start fast
    together, counts = context.Barrier(processes + 1), context.Queue()
    clients = [
        context.Process(target=read, args=(cluster.target, seconds, together, counts), daemon=True)
        for _ in range(processes)
    ]
    for client in clients:
        client.start()
    nodes = processes_of(cluster)
    together.wait(START_SECONDS)
    time.sleep(WARM_UP_SECONDS)
    before = [cpu_seconds_of([node]) for node in nodes]
    time.sleep(seconds)
    used = [cpu_seconds_of([node]) - cpu for node, cpu in zip(nodes, before, strict=True)]
    reads = sum(counts.get(timeout=START_SECONDS) for _ in clients)
    together.wait(START_SECONDS)
    for client in clients:
        client.join()
    per_read_us = sorted((cpu / reads * 1e6 for cpu in used), reverse=True)
    return {
        "processes": processes,
        "per_second": reads / seconds,
        "busiest_node_us": per_read_us[0],
        "second_node_us": per_read_us[1],
        "third_node_us": per_read_us[2],
    }


async def bench(processes: Sequence[int], seconds: float) -> list[Row]:
    async with local_cluster() as cluster:
        async with kvorum.open(cluster.target, timeout=30) as kv:
            await asyncio.gather(*(kv.put(f"k{key}", VALUE, type="bytes") for key in range(KEYS)))
        return [await asyncio.to_thread(measure, cluster, count, seconds) for count in processes]


def main(
    processes: Annotated[
        list[int] | None, typer.Option(min=1, help="Client processes; 1, 8 and 32 by default.")
    ] = None,
    seconds: Annotated[float, typer.Option(min=0.1, help="For each measurement.")] = 5.0,
    as_json: AsJson = False,
) -> None:
    """Print the CPU time of each node per linearizable read of blocking clients."""
    run("CPU time per read", bench(processes or (1, 8, 32), seconds), as_json=as_json)


if __name__ == "__main__":
    typer.run(main)
