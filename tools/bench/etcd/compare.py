"""The etcd gateway with three nodes of kvorum, compared with three nodes of etcd. Needs Go.

etcdload.go calls both with etcd's Go client: the gateway, and the leader of etcd. The first table
has the calls. The second one has the CPU time and the additional memory of all server processes
while watches or leases exist. Its cases run one after the other, and leases stay until the end.

    python -m tools.bench.etcd.compare [--seconds 2] [--watches N] [--leases N] [--renewed N]
"""

import asyncio
import json
import math
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from subprocess import PIPE
from typing import Annotated

import psutil
import typer

import kvorum
from kvorum.limits import MIB
from tools.bench.common import (
    MEASURE_SOURCE,
    AsJson,
    Figure,
    Row,
    cpu_seconds_of,
    local_cluster,
    processes_of,
    run,
)
from tools.bench.peers import ETCD, etcd_nodes, leader_of
from tools.support.go import ETCD_CLIENT, ETCD_VERSION, build

CALLS = ("put", "get", "update")
IN_FLIGHT = (1, 64, 256)
RENEWAL_SECONDS = 7
"""Twice the time after which the client renews a lease of etcdload.go."""


@dataclass(frozen=True)
class System:
    address: str
    nodes: list[psutil.Process]
    gateways: list[psutil.Process]


Starter = Callable[[], AbstractAsyncContextManager[System]]


@asynccontextmanager
async def start_kvorum() -> AsyncIterator[System]:
    async with local_cluster() as cluster:
        async with kvorum.open(cluster.target) as kv:
            await kv.namespaces.set("default", history=math.inf)
        options = ("--json", f"--target={cluster.target}", "--listen=127.0.0.1:0", "--http-listen=")
        command = (sys.executable, "-m", "kvorum", "etcd", *options)
        gateway = await asyncio.create_subprocess_exec(*command, stdout=PIPE)
        try:
            assert gateway.stdout is not None
            address = json.loads(await gateway.stdout.readline())["grpc"]
            yield System(address, processes_of(cluster), [psutil.Process(gateway.pid)])
        finally:
            gateway.terminate()
            await gateway.wait()


@asynccontextmanager
async def start_etcd(etcd: Path) -> AsyncIterator[System]:
    async with etcd_nodes(str(etcd)) as nodes:
        yield System(await leader_of(list(nodes)), list(nodes.values()), [])


async def compare_calls(load: Path, ours: Starter, theirs: Starter, seconds: float) -> list[Row]:
    async def measure(start: Starter) -> dict[tuple[str, int], Figure]:
        figures = {}
        async with start() as system:
            for call in CALLS:
                for in_flight in IN_FLIGHT:
                    arguments = (system.address, call, str(in_flight), str(seconds))
                    client = await asyncio.create_subprocess_exec(load, *arguments, stdout=PIPE)
                    output, _ = await client.communicate()
                    figures[call, in_flight] = Figure(**json.loads(output))
        return figures

    gateway, etcd = await measure(ours), await measure(theirs)
    return [
        {
            "call": f"{call}, {in_flight} in flight",
            "kvorum_per_second": one.per_second,
            "etcd_per_second": other.per_second,
            "kvorum_p50_ms": one.p50_ms,
            "etcd_p50_ms": other.p50_ms,
            "kvorum_p99_ms": one.p99_ms,
            "etcd_p99_ms": other.p99_ms,
            "errors": one.errors + other.errors,
        }
        for ((call, in_flight), one), other in zip(gateway.items(), etcd.values(), strict=True)
    ]


async def cost(load: Path, system: System, kind: str, count: int, seconds: float) -> Row:
    groups = {"gateway": system.gateways, "nodes": system.nodes}

    def memory(name: str) -> float:
        return sum(process.memory_info().rss for process in groups[name]) / MIB

    before, started = {name: memory(name) for name in groups}, time.perf_counter()
    arguments = (system.address, kind, str(count))
    client = await asyncio.create_subprocess_exec(load, *arguments, stdin=PIPE, stdout=PIPE)
    assert client.stdout is not None
    await client.stdout.readline()
    row = {"create_seconds": time.perf_counter() - started}
    await asyncio.sleep(1)
    used = {name: cpu_seconds_of(processes) for name, processes in groups.items()}
    await asyncio.sleep(seconds)
    for name, processes in groups.items():
        row[f"{name}_cpu_percent"] = (cpu_seconds_of(processes) - used[name]) / seconds * 100
        row[f"{name}_more_mib"] = memory(name) - before[name]
    await client.communicate(b"")
    if client.returncode:
        raise SystemExit(f"etcdload has failed with {count} {kind}")
    return {"case": f"{count:,} {kind}" if count else "nothing", **row}


async def compare_costs(
    load: Path,
    systems: dict[str, Starter],
    seconds: float,
    *,
    watches: int,
    leases: int,
    renewed: int,
) -> list[Row]:
    cases = (
        *(("watches", 0, seconds), ("watches", watches, seconds)),
        *(("leases", leases, seconds), ("renewed", renewed, RENEWAL_SECONDS)),
    )
    rows: list[Row] = []
    for name, start in systems.items():
        async with start() as system:
            rows += [{"system": name, **await cost(load, system, *case)} for case in cases]
    return rows


def main(
    seconds: Annotated[float, typer.Option(help="Of each measurement.")] = 2.0,
    watches: Annotated[int, typer.Option(help="How many idle watches.")] = 1_000,
    leases: Annotated[int, typer.Option(help="How many idle leases, each with a key.")] = 10_000,
    renewed: Annotated[int, typer.Option(help="How many renewed leases, with 10 s.")] = 1_000,
    as_json: AsJson = False,
) -> None:
    """Compare the gateway with etcd."""
    if shutil.which("go") is None:
        raise SystemExit("install Go: it builds etcd and the client")
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as name:
        print("building etcd, which takes minutes the first time", file=sys.stderr)
        etcd = partial(start_etcd, build(Path(name, "etcd"), f"{ETCD}@{ETCD_VERSION}"))
        source = Path(__file__).with_name("etcdload.go")
        load = build(Path(name, "load"), ETCD_CLIENT, source, MEASURE_SOURCE)
        calls = compare_calls(load, start_kvorum, etcd, seconds)
        run("The gateway and etcd, 256-byte values", calls, as_json=as_json)
        systems = {"kvorum": start_kvorum, "etcd": etcd}
        costs = compare_costs(
            load, systems, seconds, watches=watches, leases=leases, renewed=renewed
        )
        run("Watches and leases", costs, as_json=as_json)


if __name__ == "__main__":
    typer.run(main)
