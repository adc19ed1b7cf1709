"""`make bench-fleet`: how much kvorum and etcd serve to many clients that make one call at a time.

Each node has the same CPU limit. The nodes are therefore the bottleneck even on a small machine,
and the leader cannot use the time of an idle follower. This needs root and cgroup v1.

In each round, each kind of client gets new nodes:

    library   kvorum's Python library (web_workers.py)
    grpc      generated Go clients of kvorum (load.go); needs --go
    etcd      etcd's Go client (load.go); needs --go and --etcd

A put writes 256 bytes to a random key. A request reads a session, checks a rate limit, reads a
tagged cache entry and adds to a counter, for one of 1,000 users and one of 1,000 pages. This takes
four calls with kvorum, and at least six with etcd.

The table has the medians of the rounds. The columns `cpu` say how much of its limit each node has
used, beginning with the busiest node.
"""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from enum import StrEnum, auto
from functools import partial
from typing import Annotated, Final

import typer

import kvorum
from kvorum._programs.local_cluster.local_tls import tls_of
from tools.bench import cgroups, options, stores
from tools.bench.figures import Figure, Results, Row, compare
from tools.bench.load import GO_NEEDS, go_load
from tools.bench.stores import Nodes
from tools.bench.web_workers import Fleet, Worker

NAMESPACE: Final = "shop"

type Measure = Callable[[str, float], Awaitable[Figure]]
"""Lets all clients repeat a call for some seconds."""


class Client(StrEnum):
    LIBRARY = auto()
    GRPC = auto()
    ETCD = auto()


class Call(StrEnum):
    PUT = auto()
    REQUEST = auto()


def scenario(
    *,
    go: options.Go = None,
    etcd: options.Etcd = None,
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 8.0,
    cpu: options.Cpu = 0.4,
    client: Annotated[list[Client] | None, typer.Option(help="Can be repeated.")] = None,
    call: Annotated[Call | None, typer.Option(help="Measure only this call.")] = None,
    nodes: Annotated[int, typer.Option(help="Of each cluster.", min=1, max=9)] = 3,
    workers: Annotated[int, typer.Option(help="The number of clients.", min=1)] = 128,
    hot_share: Annotated[
        float, typer.Option(help="One page gets this share of the requests.", min=0, max=1)
    ] = 0.0,
    partitions: Annotated[int, typer.Option(help="Use a partitioned namespace.", min=0)] = 0,
    secured: Annotated[bool, typer.Option(help="Use TLS, a token and a namespace.")] = False,
) -> AsyncIterator[Row]:
    namespace = NAMESPACE if partitions or secured else None

    async def start_library(stack: AsyncExitStack) -> tuple[Nodes, Measure]:
        cluster = await stack.enter_async_context(stores.local_cluster(nodes, tls=secured))
        started, tls = Nodes.of(cluster), tls_of(cluster.directory)
        if namespace:
            await stores.create_namespace(cluster, namespace, partitions)
        token = await stores.create_user(started.addresses, tls, "", namespace) if tls else None
        opened = []
        for target in started.targets(workers):
            kv = kvorum.open(target, namespace=namespace, timeout=30, tls=tls or False, token=token)
            await stack.enter_async_context(kv)
            opened.append(await Worker.of(sessions=kv, limits=kv, pages=kv, views=kv))
        return started, (await Fleet.prepare(opened, hot_share)).measure

    async def start_go(stack: AsyncExitStack, name: str) -> tuple[Nodes, Measure]:
        if name == Client.ETCD:
            started = await stores.start_etcd(stack, etcd, nodes)
        else:
            started = Nodes.of(await stack.enter_async_context(stores.local_cluster(nodes)))
        load = partial(go_load, go, name, started.addresses)

        async def repeat(case: str, seconds: float) -> Figure:
            return Figure(**await load(case, workers, seconds, hot_share))

        await load("fill")
        return started, repeat

    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        starting = start_library(stack) if name == Client.LIBRARY else start_go(stack, name)
        started, repeat = await starting
        stack.enter_context(started.limited(cpu))
        for case in [call] if call else list(Call):
            with started.cpu_percents(cpu) as used:
                row = dict((await repeat(case, seconds)).row())
            yield case, row | {f"cpu_{rank}_percent": one for rank, one in enumerate(used, 1)}

    wanted = client or ([Client.LIBRARY] if namespace else list(Client))
    if namespace and wanted != [Client.LIBRARY]:
        sys.exit("only the library is measured with --partitions and --secured")
    if reason := cgroups.missing("cpu"):
        sys.exit(reason)
    names = stores.available(wanted, GO_NEEDS, go=go, etcd=etcd)
    return compare(one_round, names, rounds, peers=["etcd"])
