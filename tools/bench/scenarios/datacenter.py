"""`make bench-datacenter`: kvorum and etcd with the delays of a network and of cloud disks.

In each round, each store gets three new nodes. All connections have a round trip of 1 ms, and each
fsync takes 3 ms longer. A client is a process that makes one blocking call at a time. Writes use
random keys, and reads use one key that never expires.

A result is the mean time of a call, because a median would hide the few calls that wait. The table
has the medians of the rounds. A ratio is etcd's time divided by kvorum's time.

This needs root and a C compiler. Everything runs in a network namespace.
"""

import asyncio
import multiprocessing
import os
import random
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from enum import StrEnum, auto
from functools import partial
from pathlib import Path
from signal import SIGKILL, SIGSTOP, SIGTERM
from statistics import fmean
from threading import Barrier
from typing import Annotated, Final

import typer

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from tools.bench import clients, options, stores
from tools.bench.clients import LOAD_RECORDS, TTL_SECONDS, VALUE
from tools.bench.figures import Results, Row, medians
from tools.bench.stores import PATIENCE_SECONDS
from tools.chaos import netns
from tools.support import slow_disk
from tools.support.slow_network import DISTANT_HOST, LISTEN_HOST, TUN, slow_network

PORTS: Final = (7101, 7102, 7103, 7111, 7112, 7113)
"""All ports are free in the network namespace. Only etcd needs the last three."""
ADDRESSES: Final = [f"{DISTANT_HOST}:{port}" for port in PORTS[:3]]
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


def kvorum_command(number: int) -> list[str]:
    members = (f"n{other}={address}" for other, address in enumerate(ADDRESSES, 1))
    return [
        *(sys.executable, "-m", "kvorum", "node", f"n{number + 1}", f"--data-dir={number}"),
        *(f"--listen={LISTEN_HOST}:{PORTS[number]}", f"--advertise={ADDRESSES[number]}"),
        *(f"--cluster={','.join(members)}", "--insecure=on"),
    ]


def time_calls(
    etcd: Path | None, leader: str, together: Barrier, name: str, *, skipped: float, seconds: float
) -> list[float]:
    """Be one client. Returns the milliseconds of the calls after the `skipped` seconds."""
    with ExitStack() as stack:
        if etcd:
            calls = clients.of_etcd(stack, leader, *ADDRESSES)
        else:
            opening = kvorum.open_sync(f"kvorum://{','.join(ADDRESSES)}", timeout=PATIENCE_SECONDS)
            calls = clients.of_kvorum(stack.enter_context(opening))
        clock = time.perf_counter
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
    """Three new nodes of `etcd`, or else of kvorum, and their clients. All end with the stack."""

    def __init__(self, stack: AsyncExitStack, etcd: Path | None, fsync_ms: float) -> None:
        self._stack, self._etcd, self._directory = stack, etcd, stores.new_directory(stack)
        context = multiprocessing.get_context("spawn")
        self._pool = stack.enter_context(ProcessPoolExecutor(MAX_CLIENTS, context))
        self._shared = stack.enter_context(context.Manager())
        self.disks = [slow_disk.SlowDisk(self._directory / f"{n}.delay") for n in range(3)]
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        for number, disk in enumerate(self.disks):
            disk.set_delay(fsync_ms / 1000)
            self.start(number)

    def start(self, number: int) -> None:
        command = [*self.disks[number].prefix]
        if self._etcd:
            command += stores.etcd_command(self._etcd, number, PORTS, LISTEN_HOST, DISTANT_HOST)
        else:
            command += kvorum_command(number)
        with (self._directory / f"{number}.log").open("wb") as log:
            node = stores.launch(self._stack, command, cwd=self._directory, stdout=log, stderr=log)
        self.nodes[number] = node

    async def leader(self) -> int:
        """Return the number of the leader. Ends the benchmark if a node is missing."""
        try:
            if self._etcd:
                return ADDRESSES.index(await stores.etcd_leader(ADDRESSES))
            async with ClusterAdmin(ADDRESSES) as admin:
                return ADDRESSES.index(await admin.find_leader(timeout=PATIENCE_SECONDS))
        finally:
            for number, node in self.nodes.items():
                if node.poll() is not None:
                    log = self._directory / f"{number}.log"
                    sys.exit(f"a node has ended:\n{log.read_text()}")

    async def measure(
        self,
        seconds: float,
        *calls: str,
        skipped: float = 0,
        fault: Callable[[], None] | None = None,
    ) -> dict[str, list[float]]:
        """Run one client for each call. Returns the milliseconds by the name of the call."""
        leader, together = ADDRESSES[await self.leader()], self._shared.Barrier(len(calls) + 1)
        work = partial(time_calls, self._etcd, leader, together, skipped=skipped, seconds=seconds)
        running = [asyncio.wrap_future(self._pool.submit(work, call)) for call in calls]
        await asyncio.to_thread(together.wait, PATIENCE_SECONDS)
        if fault is not None:
            await asyncio.sleep(seconds / 4)
            fault()
        took = defaultdict[str, list[float]](list)
        for call, client in zip(calls, running, strict=True):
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
                number = await cluster.leader()
                node = cluster.nodes[number]
                took = await measure("put", fault=partial(node.send_signal, signal))
                yield f"longest put if the leader gets {signal.name}", max(took["put"])
                node.kill()
                node.wait()
                cluster.start(number)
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


def missing() -> str:
    """The reason why this machine cannot run the benchmark. "" if it can."""
    return netns.missing() or slow_disk.missing() or ("" if TUN.exists() else f"there is no {TUN}")


async def scenario(
    *,
    etcd: options.Etcd = None,
    only: Annotated[list[Situation] | None, typer.Option(help="Can be repeated.")] = None,
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 3.0,
    round_trip_ms: Annotated[float, typer.Option(help="Of all connections.", min=0)] = 1.0,
    fsync_ms: Annotated[float, typer.Option(help="Is added to each fsync.", min=0)] = 3.0,
) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, store: str) -> Results:
        cluster = Cluster(stack, etcd if store == "etcd" else None, fsync_ms)
        for situation in (one for one in Situation if not only or one in only):
            async for case, milliseconds in results(cluster, situation, seconds):
                yield case, {"ms": milliseconds}

    if netns.INSIDE not in os.environ:
        sys.exit(missing() or netns.run_inside("tools.bench", sys.argv[1:], count=0))
    names = stores.available(("kvorum", "etcd"), {"etcd": ["--etcd"]}, etcd=etcd)
    with slow_network(round_trip_ms / 1000):
        cases = await medians(one_round, names, rounds)
    for case, measured in cases.items():
        row = {f"{store}_ms": values["ms"] for store, values in measured.items()}
        if etcd:
            row["ratio"] = row["etcd_ms"] / row["kvorum_ms"]
        yield {"case": case, **row}
