"""`make bench-fleet`: how much kvorum and etcd serve to many clients that make one call at a time.

Each node has the same CPU limit. The nodes are therefore the bottleneck even on a small machine,
and the leader cannot use the time of an idle follower. This needs root and cgroup v1.

In each round, each kind of client gets new nodes:

    library   kvorum's Python library (library.py)
    grpc      generated Go clients of kvorum (fleetload.go); needs --go
    etcd      etcd's Go client (fleetload.go); needs --go and --etcd

A put writes 256 bytes to a random key. A request reads a session, checks a rate limit, reads a
tagged cache entry and adds to a counter, for one of 1,000 users and one of 1,000 pages. This takes
four calls with kvorum, and at least six with etcd.

The table has the medians of the rounds. A ratio is the rate divided by that of etcd in the same
round. `cpu_percent` says how much of its limit each node has used, beginning with the busiest node.

    python -m tools.bench.fleet.compare [--go PROGRAM] [--etcd PROGRAM] [--client library]
"""

import asyncio
import json
import random
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from enum import StrEnum, auto
from itertools import product
from operator import truediv
from pathlib import Path
from statistics import median
from subprocess import check_output
from typing import Annotated, Final

import psutil
import typer

import kvorum
from kvorum.local_cluster.local_tls import tls_of
from tools.bench.common import (
    AsJson,
    Figure,
    Row,
    cpu_seconds_of,
    create_namespace,
    local_cluster,
    processes_of,
    run,
)
from tools.bench.fleet import cpu_limits
from tools.bench.fleet.library import Fleet
from tools.bench.peers import etcd_nodes, leader_of
from tools.bench.security import create_user

NAMESPACE: Final = "shop"

Measure = Callable[[str, float], Awaitable[Figure]]
"""Lets all clients repeat a call for some seconds."""


class Client(StrEnum):
    LIBRARY = auto()
    GRPC = auto()
    ETCD = auto()


class Call(StrEnum):
    PUT = auto()
    REQUEST = auto()


@dataclass(frozen=True, slots=True)
class Setup:
    """The options of `main` that describe the nodes and their clients."""

    go: Path | None
    etcd: Path | None
    nodes: int
    cpu: float
    workers: int
    hot_share: float
    partitions: int
    secured: bool

    def obstacle(self, client: Client) -> str:
        """The reason why this kind of client cannot be measured. "" if it can."""
        if client is Client.LIBRARY:
            return ""
        if self.partitions or self.secured:
            return "only the library is measured with --partitions and --secured"
        if self.go is None:
            return f"the client {client} needs --go"
        return "the client etcd needs --etcd" if client is Client.ETCD and not self.etcd else ""


@dataclass(frozen=True, slots=True)
class Result:
    figure: Figure
    cpu_shares: Sequence[float]
    """How much of its limit each node has used, in descending order."""


async def start_library(
    stack: AsyncExitStack, setup: Setup
) -> tuple[list[psutil.Process], Measure]:
    cluster = await stack.enter_async_context(local_cluster(setup.nodes, tls=setup.secured))
    addresses, tls = [node.address for node in cluster.nodes], tls_of(cluster.directory)
    namespace = NAMESPACE if setup.partitions or setup.secured else None
    if namespace:
        await create_namespace(cluster, namespace, setup.partitions)
    token = await create_user(addresses, tls, "", namespace) if tls else None
    stores = []
    for _ in range(setup.workers):
        target = "kvorum://" + ",".join(random.sample(addresses, len(addresses)))
        kv = kvorum.open(target, namespace=namespace, timeout=30, tls=tls or False, token=token)
        stores.append(await stack.enter_async_context(kv))
    return processes_of(cluster), (await Fleet.prepare(stores, setup.hot_share)).measure


async def start_go(
    stack: AsyncExitStack, setup: Setup, client: Client
) -> tuple[list[psutil.Process], Measure]:
    if client is Client.ETCD:
        nodes = await stack.enter_async_context(etcd_nodes(str(setup.etcd), setup.nodes))
        addresses, processes = list(nodes), list(nodes.values())
        await leader_of(addresses)
    else:
        cluster = await stack.enter_async_context(local_cluster(setup.nodes))
        addresses, processes = [node.address for node in cluster.nodes], processes_of(cluster)

    async def load(*arguments: object) -> bytes:
        command = [str(word) for word in (setup.go, client, ",".join(addresses), *arguments)]
        return await asyncio.to_thread(check_output, command)

    async def measure(call: str, seconds: float) -> Figure:
        return Figure(**json.loads(await load(call, setup.workers, seconds, setup.hot_share)))

    await load("fill")
    return processes, measure


async def results(
    setup: Setup, client: Client, calls: Sequence[Call], seconds: float
) -> AsyncIterator[tuple[Call, Result]]:
    """Measure the calls on new nodes."""
    async with AsyncExitStack() as stack:
        if client is Client.LIBRARY:
            nodes, measure = await start_library(stack, setup)
        else:
            nodes, measure = await start_go(stack, setup, client)
        for node in nodes:
            stack.enter_context(cpu_limits.limited(node.pid, setup.cpu))
        for call in calls:
            before, began = {node: cpu_seconds_of([node]) for node in nodes}, time.perf_counter()
            figure = await measure(call, seconds)
            allowed = (time.perf_counter() - began) * setup.cpu
            shares = [(cpu_seconds_of([node]) - before[node]) / allowed for node in nodes]
            yield call, Result(figure, sorted(shares, reverse=True))


def compare(call: Call, client: Client, rounds: Mapping[Client, Sequence[Result]]) -> Row:
    rates = {name: [result.figure.per_second for result in rounds[name]] for name in rounds}
    own, etcd = rounds[client], rates.get(Client.ETCD)
    nodes = zip(*(result.cpu_shares for result in own), strict=True)
    return {
        "call": call,
        "client": client,
        "per_second": median(rates[client]),
        **({"ratio": median(map(truediv, rates[client], etcd))} if etcd else {}),
        "p99_ms": median(result.figure.p99_ms for result in own),
        "cpu_percent": " ".join(f"{median(shares) * 100:.0f}" for shares in nodes),
        "errors": sum(result.figure.errors for result in own),
    }


async def bench(
    setup: Setup, clients: Sequence[Client], calls: Sequence[Call], rounds: int, seconds: float
) -> list[Row]:
    measured = {call: defaultdict[Client, list[Result]](list) for call in calls}
    for number, client in product(range(rounds), clients):
        print(f"round {number + 1} of {rounds}: {client}", file=sys.stderr)
        async for call, result in results(setup, client, calls, seconds):
            measured[call][client].append(result)
    return [compare(call, client, measured[call]) for call, client in product(calls, clients)]


def main(
    *,
    go: Annotated[Path | None, typer.Option(help="The result of build.py.", exists=True)] = None,
    etcd: Annotated[Path | None, typer.Option(help="Its server program.", exists=True)] = None,
    client: Annotated[list[Client] | None, typer.Option(help="Can be repeated.")] = None,
    call: Annotated[Call | None, typer.Option(help="Measure only this call.")] = None,
    rounds: Annotated[int, typer.Option(help="How often each row is measured.", min=1)] = 3,
    seconds: Annotated[float, typer.Option(help="Of each measurement.", min=0.01)] = 8.0,
    nodes: Annotated[int, typer.Option(help="Of each cluster.", min=1, max=9)] = 3,
    cpu: Annotated[float, typer.Option(help="The limit of a node, in cores.", min=0.01)] = 0.4,
    workers: Annotated[int, typer.Option(help="The number of clients.", min=1)] = 128,
    hot_share: Annotated[
        float, typer.Option(help="One page gets this share of the requests.", min=0, max=1)
    ] = 0.0,
    partitions: Annotated[int, typer.Option(help="Use a partitioned namespace.", min=0)] = 0,
    secured: Annotated[bool, typer.Option(help="Use TLS, a token and a namespace.")] = False,
    as_json: AsJson = False,
) -> None:
    """Measure a fleet of web workers. The default is each kind of client that the options allow."""
    programs = (go and go.absolute(), etcd and etcd.absolute())
    setup = Setup(*programs, nodes, cpu, workers, hot_share, partitions, secured)
    clients = client or [one for one in Client if not setup.obstacle(one)]
    for reason in filter(None, (cpu_limits.missing(), *map(setup.obstacle, clients))):
        sys.exit(reason)
    title = (
        f"{workers} clients, {nodes} nodes with {cpu:g} cores each, hot share {hot_share:g},"
        f" {partitions} partitions, {'secured' if secured else 'no TLS'}, rounds: {rounds}"
    )
    calls = [call] if call else list(Call)
    run(title, bench(setup, clients, calls, rounds, seconds), as_json=as_json)


if __name__ == "__main__":
    typer.run(main)
