"""`make bench-datacenter`: kvorum and etcd with the delays of a network and of cloud disks.

In each round, each store gets three new nodes. All connections have a round trip of 1 ms, and each
fsync takes 3 ms longer. A client is a process that makes one blocking call at a time. Writes use
random keys, and reads use one key that never expires.

A result is the mean time of a call, because a median would hide the few calls that wait. The table
has the medians of the rounds. A ratio is etcd's time divided by kvorum's time in the same round.

This needs root and a C compiler. Everything runs in a network namespace.

    python -m tools.bench.datacenter [--etcd PROGRAM] [--rounds 3] [--only sick --only bulk]
"""

import asyncio
import multiprocessing
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from enum import StrEnum, auto
from functools import partial
from itertools import product
from operator import truediv
from pathlib import Path
from signal import SIGKILL, SIGSTOP, SIGTERM
from statistics import fmean, median
from threading import Barrier
from typing import Annotated, Final

import typer

from tools.bench.common import AsJson, Row, run
from tools.bench.datacenter_stores import (
    ADDRESSES,
    LOAD_RECORDS,
    TTL_SECONDS,
    VALUE,
    Etcd,
    Kvorum,
    Store,
)
from tools.bench.everyday import PATIENCE_SECONDS
from tools.chaos import netns
from tools.support import slow_disk
from tools.support.slow_network import TUN, slow_network

READ_KEY: Final = "read"
MAX_CLIENTS: Final = 5
WARM_UP_SECONDS: Final = 0.4
SICK_FSYNC_MS: Final = 200
SICK_SECONDS: Final = 10
"""The time in which a store can react to the slow disk before it is measured."""
REJOIN_SECONDS: Final = 2
"""The time in which a restarted node catches up."""


class Situation(StrEnum):
    ALONE = auto()
    MIXED = auto()
    EXPIRY = auto()
    FAILOVER = auto()
    BULK = auto()
    SICK = auto()  # It is last, because a store may avoid the node for some time afterwards.


def time_calls(
    store: Store, leader: str, together: Barrier, name: str, *, skipped: float, seconds: float
) -> list[float]:
    """Be one client. Returns the milliseconds of the calls after the `skipped` seconds."""
    with ExitStack() as stack:
        calls, clock = store.connect(stack, leader), time.perf_counter
        calls["put"](READ_KEY)
        warm_at = clock() + WARM_UP_SECONDS
        while clock() < warm_at:
            assert calls["get"](READ_KEY) == VALUE
        together.wait(PATIENCE_SECONDS)
        took, begin = list[float](), clock() + skipped
        while (started := clock()) < begin + seconds or not took:
            calls[name](READ_KEY if name in ("get", "cache hit") else f"k{random.getrandbits(20)}")
            if started >= begin:
                took.append((clock() - started) * 1000)
        return took


class Cluster:
    """Three new nodes and the processes of their clients. All end with the stack."""

    def __init__(self, stack: ExitStack, store: Store, fsync_ms: float) -> None:
        self._stack, self._store = stack, store
        directory = tempfile.TemporaryDirectory(prefix="kvorum-bench-")
        self._directory = Path(stack.enter_context(directory))
        context = multiprocessing.get_context("spawn")
        self._pool = stack.enter_context(ProcessPoolExecutor(MAX_CLIENTS, context))
        self._shared = stack.enter_context(context.Manager())
        self.disks = {
            name: slow_disk.SlowDisk(self._directory / f"{name}.delay") for name in ADDRESSES
        }
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        for name, disk in self.disks.items():
            disk.set_delay(fsync_ms / 1000)
            self.start(name)

    def start(self, name: str) -> None:
        command = [*self.disks[name].prefix, *self._store.command(name)]
        with (self._directory / f"{name}.log").open("wb") as log:
            node = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)
        self.nodes[name] = self._stack.enter_context(node)
        self._stack.callback(node.kill)

    async def leader(self) -> str:
        """Return the name of the leader. Ends the benchmark if a node is missing."""
        try:
            address = await self._store.find_leader()
        finally:
            for name, node in self.nodes.items():
                if node.poll() is not None:
                    sys.exit(f"{name} has ended:\n{(self._directory / f'{name}.log').read_text()}")
        return next(name for name in ADDRESSES if ADDRESSES[name] == address)

    async def measure(
        self,
        seconds: float,
        *calls: str,
        skipped: float = 0,
        fault: Callable[[], None] | None = None,
    ) -> dict[str, list[float]]:
        """Run one client for each call. Returns the milliseconds by the name of the call."""
        leader, together = ADDRESSES[await self.leader()], self._shared.Barrier(len(calls) + 1)
        work = partial(time_calls, self._store, leader, together, skipped=skipped, seconds=seconds)
        clients = [asyncio.wrap_future(self._pool.submit(work, call)) for call in calls]
        await asyncio.to_thread(together.wait, PATIENCE_SECONDS)
        if fault is not None:
            await asyncio.sleep(seconds / 4)
            fault()
        took = defaultdict[str, list[float]](list)
        for call, client in zip(calls, clients, strict=True):
            took[call] += await client
        return took


async def results(
    cluster: Cluster, situation: Situation, seconds: float
) -> AsyncIterator[tuple[str, float]]:
    """Yield the name and the milliseconds of each row of a situation."""
    measure = partial(cluster.measure, seconds)
    match situation:
        case Situation.ALONE:
            for call in ("put", "get"):
                took = await measure(call)
                yield f"{call} alone", fmean(took[call])
        case Situation.MIXED:
            took = await measure("get", "put", "put", "put", "put")
            yield "put of four writers", fmean(took["put"])
            yield "get during the puts of four writers", fmean(took["get"])
        case Situation.EXPIRY:
            took = await measure("cache hit", "put", "put")
            yield "cache hit during the puts of two writers", fmean(took["cache hit"])
            took = await measure("cache hit", "put with TTL", "put with TTL", skipped=TTL_SECONDS)
            yield "cache hit while other keys expire", fmean(took["cache hit"])
        case Situation.FAILOVER:
            for signal in (SIGTERM, SIGKILL, SIGSTOP):
                name = await cluster.leader()
                node = cluster.nodes[name]
                took = await measure("put", fault=partial(node.send_signal, signal))
                yield f"longest put if the leader gets {signal.name}", max(took["put"])
                node.kill()
                node.wait()
                cluster.start(name)
                await asyncio.sleep(REJOIN_SECONDS)
        case Situation.BULK:
            took = await measure("load")
            yield f"bulk load of {LOAD_RECORDS:,} records alone", fmean(took["load"])
            took = await measure("load", "put", "get")
            yield "bulk load during puts and gets", fmean(took["load"])
            for call in ("put", "get"):
                yield f"{call} during a bulk load", fmean(took[call])
        case Situation.SICK:
            cluster.disks[await cluster.leader()].set_delay(SICK_FSYNC_MS / 1000)
            await cluster.measure(SICK_SECONDS, "put")
            took = await measure("get", "put", "put")
            for call in ("put", "get"):
                yield f"{call} if the leader's fsync takes {SICK_FSYNC_MS} ms", fmean(took[call])


def compare(call: str, rounds: Mapping[str, Sequence[float]]) -> Row:
    """`rounds` has the milliseconds of each store."""
    row = {f"{store}_ms": median(times) for store, times in rounds.items()}
    if Etcd.name in rounds:
        row["ratio"] = median(map(truediv, rounds[Etcd.name], rounds[Kvorum.name]))
    return {"call": call, **row}


async def bench(
    stores: Sequence[Store],
    situations: Sequence[Situation],
    rounds: int,
    seconds: float,
    fsync_ms: float,
) -> list[Row]:
    measured = defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list))
    for number, store in product(range(rounds), stores):
        print(f"round {number + 1} of {rounds}: {store.name}", file=sys.stderr)
        with ExitStack() as stack:
            cluster = Cluster(stack, store, fsync_ms)
            for situation in situations:
                async for call, milliseconds in results(cluster, situation, seconds):
                    measured[call][store.name].append(milliseconds)
    return [compare(call, times) for call, times in measured.items()]


def missing() -> str:
    """The reason why this machine cannot run the benchmark. "" if it can."""
    return netns.missing() or slow_disk.missing() or ("" if TUN.exists() else f"there is no {TUN}")


def main(
    *,
    etcd: Annotated[Path | None, typer.Option(help="Its server program.", exists=True)] = None,
    only: Annotated[list[Situation] | None, typer.Option(help="Can be repeated.")] = None,
    rounds: Annotated[int, typer.Option(help="How often each store is measured.", min=1)] = 3,
    seconds: Annotated[float, typer.Option(help="Of each measurement.")] = 3.0,
    round_trip_ms: Annotated[float, typer.Option(help="Of all connections.", min=0)] = 1.0,
    fsync_ms: Annotated[float, typer.Option(help="Is added to each fsync.", min=0)] = 3.0,
    as_json: AsJson = False,
) -> None:
    """Measure blocking calls with other clients and degraded nodes. Without --etcd, only kvorum."""
    if netns.INSIDE not in os.environ:
        sys.exit(missing() or netns.run_inside("tools.bench.datacenter", sys.argv[1:], count=0))
    stores = [Kvorum()] if etcd is None else [Kvorum(), Etcd(etcd.absolute())]
    situations = [one for one in Situation if not only or one in only]
    title = f"Round trip {round_trip_ms:g} ms, fsync {fsync_ms:g} ms, median of rounds: {rounds}"
    with slow_network(round_trip_ms / 1000):
        run(title, bench(stores, situations, rounds, seconds, fsync_ms), as_json=as_json)


if __name__ == "__main__":
    typer.run(main)
