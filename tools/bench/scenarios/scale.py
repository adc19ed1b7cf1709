"""Calls per CPU second of the busiest node: three nodes, and more nodes with partitions.

A node uses one core, so the busiest node limits a cluster whose nodes have their own cores. This
figure can also be measured on a machine with fewer cores than nodes. Both clusters get the same
client processes, and all groups have three replicas. The CPU time of a node includes everything
that it does during the measurement, also for groups without calls.
"""

import asyncio
import multiprocessing
import random
import time
from collections.abc import AsyncIterator, Sequence
from ctypes import c_bool, c_int64
from dataclasses import dataclass
from typing import Annotated, Any

import psutil
import typer

import kvorum
from kvorum import patterns
from kvorum.local_cluster.cluster import LocalCluster
from kvorum.patterns import sync as sync_patterns
from tools.bench import options, stores
from tools.bench.figures import Row, printed
from tools.bench.load import random_key

NAMESPACE = "scale"
VALUE = bytes(256)
SUBJECTS = 10_000
LIMIT = 1_000
"""For each subject in a minute: so high that no check is refused, and each one writes."""
WARM_UP_CALLS = 50
"""The least that each client process makes before the measurement, to reach the partitions."""


@dataclass(frozen=True, slots=True)
class Load:
    """The clients of one measurement."""

    call: str
    """Either "put" or "limit", the check of a rate limiter."""
    processes: int
    in_flight: int
    """For each process. 1: a blocking client."""


@dataclass(frozen=True, slots=True)
class Result:
    calls: int
    seconds: float
    cpu_seconds: Sequence[float]
    """Of each node."""

    @property
    def per_cpu_second(self) -> float:
        return printed(self.calls / max(*self.cpu_seconds, 0.01))  # the resolution of the CPU time


def call_of(load: Load, kv: Any, limiter: Any) -> Any:
    """Make one call with a store of either kind."""
    if load.call == "put":
        return kv.put(random_key(), VALUE, type="bytes")
    return limiter.check(f"user{random.randrange(SUBJECTS)}")


def call_blocking(target: str, load: Load, calls: c_int64, stop: c_bool) -> None:
    with kvorum.open_sync(target, timeout=30) as kv:
        limiter = sync_patterns.RateLimiter(kv, "api", limit=LIMIT, window=60)
        while not stop.value:
            call_of(load, kv, limiter)
            calls.value += 1


async def call_concurrently(target: str, load: Load, calls: c_int64, stop: c_bool) -> None:
    async with kvorum.open(target, timeout=30) as kv:
        limiter = patterns.RateLimiter(kv, "api", limit=LIMIT, window=60)

        async def caller() -> None:
            while not stop.value:
                await call_of(load, kv, limiter)
                calls.value += 1

        await asyncio.gather(*(caller() for _ in range(load.in_flight)))


def client(target: str, load: Load, calls: c_int64, stop: c_bool) -> None:
    """The program of a client process. It shares `calls` and `stop` with its parent."""
    if load.in_flight == 1:
        call_blocking(target, load, calls, stop)
    else:
        asyncio.run(call_concurrently(target, load, calls, stop))


def measure(target: str, nodes: Sequence[psutil.Process], load: Load, seconds: float) -> Result:
    """Measure while all clients run, so that opening and closing their sessions does not count."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tools.bench.stores"])  # so that clients start fast
    stop = context.RawValue(c_bool)
    counts = [context.RawValue(c_int64) for _ in range(load.processes)]
    clients = [
        context.Process(target=client, args=(target, load, calls, stop), daemon=True)
        for calls in counts
    ]
    for process in clients:
        process.start()
    warm = max(load.in_flight, WARM_UP_CALLS)
    while min(calls.value for calls in counts) < warm and all(one.is_alive() for one in clients):
        time.sleep(0.05)

    def read_meters() -> list[float]:
        calls = sum(calls.value for calls in counts)
        return [calls, time.monotonic(), *(stores.cpu_seconds_of([node]) for node in nodes)]

    before = read_meters()
    time.sleep(seconds)
    calls, took, *used = (now - then for now, then in zip(read_meters(), before, strict=True))
    stop.value = True
    for process in clients:
        process.join()
    if any(process.exitcode for process in clients):
        raise RuntimeError("a client has failed")
    return Result(int(calls), took, used)


async def measure_cluster(cluster: LocalCluster, load: Load, seconds: float) -> Result:
    target = f"{cluster.target}/{NAMESPACE}"
    return await asyncio.to_thread(measure, target, stores.processes_of(cluster), load, seconds)


def ratio(base: Result, scaled: Result) -> float:
    return scaled.per_cpu_second / (base.per_cpu_second or 1)


async def scenario(
    *,
    nodes: Annotated[int, typer.Option(min=3, help="Of the larger cluster.")] = 9,
    partitions: Annotated[int, typer.Option(min=1, help="In the larger cluster.")] = 12,
    processes: Annotated[int, typer.Option(min=1, help="Client processes with asyncio.")] = 2,
    in_flight: Annotated[
        list[int] | None,
        typer.Option(min=2, help="Calls of each such process; 2048 and 256 by default."),
    ] = None,
    blocking: Annotated[int, typer.Option(min=0, help="Blocking client processes.")] = 8,
    seconds: options.Seconds = 3.0,
    rounds: options.Rounds = 7,
) -> AsyncIterator[Row]:
    """The clusters take turns, because the speed of a shared machine changes within seconds."""
    clients = [(processes, calls) for calls in in_flight or (2048, 256)]
    if blocking:
        clients.append((blocking, 1))
    loads = [Load(call, *shape) for shape in clients for call in ("put", "limit")]
    async with stores.local_cluster(3) as small, stores.local_cluster(nodes) as large:
        await stores.create_namespace(small, NAMESPACE, 0)
        await stores.create_namespace(large, NAMESPACE, partitions)
        for load in loads:
            pairs = [
                (
                    await measure_cluster(small, load, seconds),
                    await measure_cluster(large, load, seconds),
                )
                for _ in range(rounds)
            ]
            yield row_of(load, pairs)


def total(results: Sequence[Result]) -> Result:
    """The sum of the rounds. In a single one, chance decides which node is the busiest."""
    used = zip(*(result.cpu_seconds for result in results), strict=True)
    calls, seconds = sum(one.calls for one in results), sum(one.seconds for one in results)
    return Result(calls, seconds, [sum(of_node) for of_node in used])


def row_of(load: Load, pairs: Sequence[tuple[Result, Result]]) -> Row:
    """The figures of all rounds together, and the range of the ratios of single rounds."""
    ratios = [ratio(*pair) for pair in pairs]
    base, scaled = map(total, zip(*pairs, strict=True))
    return {
        "call": load.call,
        "clients": f"{load.processes} x {load.in_flight:,}",
        "small_per_second": base.calls / base.seconds,
        "large_per_second": scaled.calls / scaled.seconds,
        "small_per_cpu_second": base.per_cpu_second,
        "large_per_cpu_second": scaled.per_cpu_second,
        "ratio": ratio(base, scaled),
        "range": f"{min(ratios):.2f} to {max(ratios):.2f}",
    }
