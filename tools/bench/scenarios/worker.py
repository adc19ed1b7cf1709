"""A web worker as it really runs: a few calls for each request, and pauses between the requests.

A tight loop keeps the caches of the CPU warm, and hides what a client does while it is idle. Here,
a worker serves ten requests in a second on three nodes. By default, a request has two gets and a
put. `--only` selects any cases of `features` instead, of which a request makes one call.

The figures are medians for one request, and include the pauses. That of the nodes includes their
heartbeats. `--other` measures another version of the client on the same nodes. `to other` and
`to Redis` divide the CPU time of the worker by theirs, so less is better.
"""

import re
import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import product
from statistics import median
from typing import Annotated, Final

from typer import Option

from tools.bench import options, stores
from tools.bench.features.cases import GROUPS, Case, Group, scaled
from tools.bench.features.pace import Callers
from tools.bench.features.worker import module_of
from tools.bench.figures import Row, Values, printed
from tools.bench.scenarios import features
from tools.bench.scenarios.features import Mode, Store, Worker, title

PACED: Final = {
    name: Group([case for case in group.cases if case.calls > 1], group.records)
    for name, group in GROUPS.items()
    if name != "gateway"
} | {
    "blocking": Group([Case("request")]),
    "asyncio": Group([Case("request"), *GROUPS["asyncio"].cases]),
}
"""The cases that a request can call. The others load a whole table, or start a program."""
ASYNCHRONOUS: Final = ("asyncio", "starlette", "openfeature")
RECORDS_SHARE: Final = 0.1

CallerKinds = Annotated[
    list[Callers] | None, Option(help="What serves the requests. Default: one-thread.")
]
Rate = Annotated[float, Option(help="Requests in a second.", min=0.01)]


def rows_of(case: str, callers: Callers, rounds: Mapping[str, list[Values]]) -> Iterator[Row]:
    medians = {
        name: {key: printed(median(one[key] for one in parts)) for key in parts[0]}
        for name, parts in rounds.items()
    }
    for name, values in medians.items():
        ratios = {
            f"to_{other}": values["cpu_us"] / medians[other]["cpu_us"]
            for other in medians
            if name == "this" != other
        }
        print(f"{case}, {callers}, {name}: {values}", file=sys.stderr)
        yield {"case": case, "callers": callers, "client": name, **values, **ratios}


async def scenario(
    *,
    other: features.Other = None,
    only: features.Only = ": request$",
    callers: CallerKinds = None,
    peers: features.Peers = True,
    rate: Rate = 10.0,
    seconds: options.Seconds = 5.0,
    rounds: options.Rounds = 3,
) -> AsyncIterator[Row]:
    async def measure(group: str, kind: Callers, cases: list[Case], *, large: bool) -> list[Row]:
        rows: list[Row] = []
        async with AsyncExitStack() as processes:
            workers, offers = {}, {}
            for name, store in running.items():
                if module_of(store.kind, group):
                    own = replace(store, prefix=f"{name}-{kind}-", gevent=kind is Callers.GEVENT)
                    workers[name] = await Worker.start(processes, own, group)
                    records = scaled(PACED[group].records, RECORDS_SHARE, large=large)
                    offers[name] = await workers[name].ask("prepare", records, large)
            for case in cases:
                took = {name: list[Values]() for name in workers if case.name in offers[name]}
                for number in range(rounds):
                    for name in reversed(took) if number % 2 else took:
                        serving = ("serve", case.name, kind, rate, seconds)
                        took[name].append(await workers[name].ask(*serving))
                rows += rows_of(title(group, case, large=large), kind, took)
        return rows

    async with AsyncExitStack() as stack:
        nodes = await features.start_store(stack, Mode.CLUSTER, "kvorum", sys.executable, None)
        pythons = features.pythons_of(other)
        running: dict[str, Store] = {n: replace(nodes, python=one) for n, one in pythons.items()}
        if peers and "Redis" in stores.available([*running, "Redis"], features.PEERS[Mode.CLUSTER]):
            running["Redis"] = await features.start_store(
                stack, Mode.CLUSTER, "Redis", sys.executable, None
            )
        for group, kind, large in product(PACED, callers or [Callers.ONE_THREAD], (False, True)):
            cases = [
                case
                for case in PACED[group].cases
                if (case.large or not large) and re.search(only, title(group, case, large=large))
            ]
            if cases and (kind is Callers.ONE_THREAD or group not in ASYNCHRONOUS):
                for row in await measure(group, kind, cases, large=large):
                    yield row
