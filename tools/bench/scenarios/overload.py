"""`make bench-overload`: what kvorum and etcd serve during a spike of load, and after it.

Each kind of client gets three new nodes with a small CPU limit. This needs root and cgroup v1.

    asyncio    stores of kvorum.open
    blocking   stores of kvorum.open_sync, which a pool of threads shares
    grpc       generated Go clients with the channel of proto/writing-a-client.md; needs --go
    etcd       etcd's Go client; needs --go and --etcd

A call puts 256 bytes to a random key, in kvorum with a TTL. The capacity is the rate of 256
workers that make one call at a time. A few workers would mostly wait for the next period of the CPU
limit, and three times their rate would be no overload.

For each factor, an open loop (open_loop.py) offers that multiple of the capacity, followed by half
of the capacity. The nodes have no CPU limit between two factors, so that they begin each spike
without old work.

The rates are per second, and leave out the first timeout of the spike, in which the queues grow:

    offered             Calls that were sent. If this is less than the factor demands, the clients
                        had too little CPU time or too few threads.
    served              Calls that succeeded within their timeout. `p99_ms` is about these calls.
    served_percent      Of the capacity. Longer queues make larger batches, so it can exceed 100.
    recovered_percent   Of the calls that were due five seconds or more after the spike.
    node_mib            The most resident memory that a node has had since its start.
"""

import asyncio
import gc
import logging
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from enum import StrEnum, auto
from functools import partial
from pathlib import Path
from threading import Barrier
from typing import Annotated, Any, Final

import typer

import kvorum
from kvorum.limits import MIB
from tools.bench import cgroups, options, stores
from tools.bench.figures import Figure, Row, measure, percentile
from tools.bench.load import GO_NEEDS, go_load
from tools.bench.open_loop import Call, OpenLoop, Phase
from tools.bench.stores import Nodes
from tools.bench.web_workers import KEYS, TEXT, TTL_SECONDS

SERVICE_CONFIG: Final = Path(__file__).parents[3] / "examples/go/service_config.json"
MEMORY_BYTES: Final = 1024 * MIB
ASYNCIO_STORES: Final = 32
BLOCKING_STORES: Final = 4
"""Each has a thread. With 32 of these threads in one process, a call costs twice the CPU time."""
FACTORS: Final = (0.5, 1, 3, 10)
NORMAL_FACTOR: Final = 0.5
PATIENCE_SECONDS: Final = 20.0
"""The timeout of the calls that measure the capacity."""


class Client(StrEnum):
    ASYNCIO = auto()
    BLOCKING = auto()
    GRPC = auto()
    ETCD = auto()


@dataclass(frozen=True, slots=True)
class Setup:
    """The options."""

    go: options.Go = None
    etcd: options.Etcd = None
    cpu: options.Cpu = 0.1
    client: Annotated[list[Client] | None, typer.Option(help="Can be repeated.")] = None
    factor: Annotated[list[float] | None, typer.Option(help="Can be repeated.", min=0.01)] = None
    config: Annotated[Path, typer.Option(help="gRPC's service config.")] = SERVICE_CONFIG
    workers: Annotated[int, typer.Option(help="That measure the capacity.", min=1)] = 256
    threads: Annotated[int, typer.Option(help="Of the blocking clients.", min=1)] = 4096
    timeout: Annotated[float, typer.Option(help="Of a call, in seconds.", min=0.01)] = 2.0
    spike: Annotated[float, typer.Option(help="Its duration in seconds.")] = 8.0
    recovery: Annotated[float, typer.Option(help="Seconds until calls must succeed.", min=0)] = 5.0

    async def __aiter__(self) -> AsyncIterator[Row]:
        if reason := cgroups.missing("cpu"):
            sys.exit(reason)
        if self.spike <= self.timeout:
            sys.exit("--spike must be longer than --timeout")
        logging.getLogger("kvorum").setLevel(logging.ERROR)
        for name in stores.available(self.client or Client, GO_NEEDS, go=self.go, etcd=self.etcd):
            async for row in results(self, Client(name), self.factor or FACTORS):
                yield row


scenario = Setup


@dataclass(frozen=True, slots=True)
class Load:
    closed_loop: Callable[[], Awaitable[Figure]]
    open_loop: Callable[[Sequence[Phase]], Awaitable[list[Call]]]


async def start_nodes(stack: AsyncExitStack, setup: Setup, client: Client) -> Nodes:
    if client is Client.ETCD:
        return await stores.start_etcd(stack, setup.etcd)
    flags = [f"--memory-bytes={MEMORY_BYTES}"]
    return Nodes.of(await stack.enter_async_context(stores.local_cluster(flags=flags)))


def put_to_any(opened: Sequence[kvorum.KV | kvorum.SyncKV], timeout: float) -> Any:
    key = f"bench:{random.randrange(KEYS):08}"
    kv = random.choice(opened)
    return kv.put(key, TEXT.encode(), type="bytes", ttl=TTL_SECONDS, timeout=timeout)


async def asyncio_load(stack: AsyncExitStack, setup: Setup, nodes: Nodes) -> Load:
    openings = map(kvorum.open, nodes.targets(ASYNCIO_STORES))
    opened = [await stack.enter_async_context(opening) for opening in openings]
    for kv in opened:
        await put_to_any([kv], PATIENCE_SECONDS)
    put = partial(put_to_any, opened)
    return Load(
        lambda: measure(lambda _: put(PATIENCE_SECONDS), setup.workers, setup.spike),
        lambda phases: OpenLoop(phases, setup.timeout).in_tasks(put),
    )


def blocking_load(stack: AsyncExitStack, setup: Setup, nodes: Nodes) -> Load:
    opened = [stack.enter_context(kvorum.open_sync(one)) for one in nodes.targets(BLOCKING_STORES)]
    threads = stack.enter_context(ThreadPoolExecutor(setup.threads))
    # The pool would otherwise start its threads during the spike, which delays the calls.
    all_started = Barrier(setup.threads)
    list(threads.map(lambda _: all_started.wait(), range(setup.threads)))
    list(threads.map(lambda kv: put_to_any([kv], PATIENCE_SECONDS), opened))
    put = partial(put_to_any, opened)

    def put_in_thread(_: int) -> Awaitable[object]:
        return asyncio.wrap_future(threads.submit(put, PATIENCE_SECONDS))

    return Load(
        lambda: measure(put_in_thread, setup.workers, setup.spike),
        lambda phases: OpenLoop(phases, setup.timeout).in_threads(put, threads),
    )


def load_in_go(setup: Setup, nodes: Nodes, client: Client) -> Load:
    async def load(mode: str, *arguments: object) -> Any:
        return await go_load(setup.go, client, nodes.addresses, mode, setup.config, *arguments)

    async def closed_loop() -> Figure:
        return Figure(**await load("closed", setup.workers, setup.spike))

    async def open_loop(phases: Sequence[Phase]) -> list[Call]:
        numbers = (number for one in phases for number in (one.per_second, one.seconds))
        return [Call(**call) for call in await load("open", setup.timeout, *numbers)]

    return Load(closed_loop, open_loop)


def summary(calls: Sequence[Call], capacity: float, setup: Setup) -> Row:
    """Count calls by when they ended, so that the calm after the spike does not add to its rate."""

    def is_steady(moment: float | None) -> bool:
        return moment is not None and setup.timeout <= moment < setup.spike

    def is_in_time(call: Call) -> bool:
        return call.served is not None and call.served - call.due <= setup.timeout

    seconds = setup.spike - setup.timeout
    in_time = filter(is_in_time, calls)
    took = [call.served - call.due for call in in_time if call.served and is_steady(call.served)]
    later = [call for call in calls if call.due >= setup.spike + setup.recovery]
    return {
        "offered": round(sum(is_steady(call.sent) for call in calls) / seconds),
        "served": round(len(took) / seconds),
        "served_percent": round(100 * len(took) / seconds / capacity),
        "p99_ms": round(percentile(took, 99) * 1000) if took else "-",
        "recovered_percent": 100 * sum(map(is_in_time, later)) / max(len(later), 1),
    }


async def results(setup: Setup, client: Client, factors: Sequence[float]) -> AsyncIterator[Row]:
    async with AsyncExitStack() as stack:
        nodes = await start_nodes(stack, setup, client)
        if client is Client.ASYNCIO:
            load = await asyncio_load(stack, setup, nodes)
        elif client is Client.BLOCKING:
            load = await asyncio.to_thread(blocking_load, stack, setup, nodes)
        else:
            load = load_in_go(setup, nodes, client)
        with nodes.limited(setup.cpu):
            capacity = (await load.closed_loop()).per_second
        for factor in factors:
            print(f"{client}: {factor:g} times {capacity:.0f} per second", file=sys.stderr)
            spike = Phase(factor * capacity, setup.spike)
            normal = Phase(NORMAL_FACTOR * capacity, setup.recovery + setup.timeout)
            elections = await nodes.elections()
            with nodes.limited(setup.cpu), without_garbage_collection():
                calls = await load.open_loop([spike, normal])
            await until_idle(nodes)
            yield {
                "client": client,
                "capacity": round(capacity),
                "factor": factor,
                **summary(calls, capacity, setup),
                "node_mib": nodes.peak_mib(),
                "elections": await nodes.elections() - elections,
            }


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """This process has the calls of all clients. A collection would stop them all for a second."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


async def until_idle(nodes: Nodes) -> None:
    """Wait until the nodes use less than a fifth of a core, but at most for PATIENCE_SECONDS."""
    pause = 0.25
    for _ in range(round(PATIENCE_SECONDS / pause)):
        before = stores.cpu_seconds_of(nodes.processes)
        await asyncio.sleep(pause)
        if stores.cpu_seconds_of(nodes.processes) - before < pause / 5:
            return
