"""How many web requests three nodes serve, and twice as many with namespaces or partitions.

The clients and their requests are those of `fleet`. Each node has the same CPU limit, so six nodes
have twice the CPU time of three, even on a small machine. This needs root and cgroup v1. Choose a
limit that leaves half a core for the clients.

Each round starts a new cluster for each NODES:LAYOUT. The layouts are:

    default    all patterns in the namespace `default`
    patterns   one namespace for each of the four patterns
    a number   one namespace with this many partitions

The table has the medians of the rounds, and the sum of their failed requests. The columns `cpu` say
how much of its limit the busiest node and the average node have used.
"""

import re
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from statistics import mean
from typing import Annotated, Final

import typer

import kvorum
from tools.bench import cgroups, options, stores
from tools.bench.figures import Results, Row, medians
from tools.bench.stores import Nodes
from tools.bench.web_workers import Fleet, Worker

CLUSTERS: Final = ("3:default", "6:patterns", "6:2", "6:6")
PATTERNS: Final = ("sessions", "limits", "pages", "views")


def namespaces_of(layout: str) -> dict[str, str]:
    """The namespace of each pattern."""
    shared = "site" if layout.isdigit() else "default"
    return {pattern: pattern if layout == "patterns" else shared for pattern in PATTERNS}


async def start(stack: AsyncExitStack, name: str, clients: int) -> tuple[Nodes, Fleet]:
    size, layout = name.split(":")
    cluster = await stack.enter_async_context(stores.local_cluster(int(size)))
    nodes, namespaces, workers = Nodes.of(cluster), namespaces_of(layout), []
    for namespace in sorted(set(namespaces.values()) - {"default"}):
        await stores.create_namespace(cluster, namespace, int(layout) if layout.isdigit() else 0)
    for target in nodes.targets(clients):
        kv = await stack.enter_async_context(kvorum.open(target, timeout=30))
        workers.append(await Worker.of(**{one: kv.namespace(namespaces[one]) for one in PATTERNS}))
    return nodes, await Fleet.prepare(workers, hot_share=0)


async def scenario(
    *,
    cluster: Annotated[
        list[str] | None, typer.Option(help=f"Can be repeated. Default: {', '.join(CLUSTERS)}.")
    ] = None,
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 20.0,
    cpu: options.Cpu = 0.2,
    workers: Annotated[int, typer.Option(help="The number of clients.", min=1)] = 128,
) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        nodes, fleet = await start(stack, name, workers)
        with nodes.limited(cpu), nodes.cpu_percents(cpu) as used:
            row = (await fleet.measure("request", seconds)).row()
        yield "request", {**row, "cpu_busiest_percent": used[0], "cpu_mean_percent": mean(used)}

    names = cluster or CLUSTERS
    if not all(re.fullmatch(r"[1-9]:(default|patterns|\d+)", name) for name in names):
        sys.exit(f"a cluster is NODES:LAYOUT with up to nine nodes, as in {', '.join(CLUSTERS)}")
    if reason := cgroups.missing("cpu"):
        sys.exit(reason)
    for name, values in (await medians(one_round, names, rounds))["request"].items():
        yield {"cluster": name, **values}
