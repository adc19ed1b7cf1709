"""The CPU time of each feature, in a directory and on three nodes, with small and large records.

A figure is the median for one call or record, and includes the client, its helpers and the nodes.
The stores take turns in each round. `to other` and `to peer` are costs divided by those of another
version and of a peer, so less is better. A directory is compared with SQLite and diskcache, and a
cluster with etcd and Redis. The peers often do less: their caches take no lease, their locks are
not fair, and Redis has no replicas.
"""

import asyncio
import json
import os
import re
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from statistics import geometric_mean, median
from subprocess import PIPE, CalledProcessError, check_output
from typing import Annotated, Any, Final

import psutil
from typer import Option

from tools.bench import options, stores
from tools.bench.features import worker
from tools.bench.features.cases import GROUPS, Case, scaled
from tools.bench.figures import Row, printed


class Mode(StrEnum):
    DIRECTORY = "directory"
    CLUSTER = "cluster"


PEERS: Final = {
    Mode.DIRECTORY: {"SQLite": [], "diskcache": ["diskcache"]},
    Mode.CLUSTER: {"Redis": ["redis", "redis-server"], "etcd": ["--etcd"]},
}
VERSIONS: Final = ("this", "other")
BASIC: Final = (
    f"{name}: {case.name}" for name, group in GROUPS.items() for case in group.cases if case.basic
)
SUMMARIES: Final = {
    "get_by, Collection.get": "collection: (get|get_by)",
    "a cache hit, the refresh of a session": "cache: hit( with tags)?|web: session refresh",
    "find, scan, count": "collection: (find of 100|scan|scan by index|count|count of 100)",
    "put_many, reindex": "collection: (put_many|reindex)",
    "single writes of patterns": "collection: (put|update)|queue: put|web: (lock .*|rate limit)",
    "basic cases": "|".join(BASIC),
    "large records": ".*, large",
    "all cases": ".*",
}
"""Each gets the geometric mean of the ratios to the other version, and the worst one."""

Other = Annotated[
    Path | None,
    Option(help="The Python of another version of kvorum.", exists=True, dir_okay=False),
]
Only = Annotated[str, Option(help="A regular expression for the cases, such as 'cache: hit$'.")]
Modes = Annotated[list[Mode] | None, Option(help="Default: both.")]
Peers = Annotated[bool, Option(help="Also measure the peers that are installed.")]
Scale = Annotated[float, Option(help="Multiplies the numbers of calls and records.", min=0)]


@dataclass(frozen=True, slots=True)
class Store:
    kind: str
    python: str = sys.executable
    address: str = ""
    """Without it, each group gets a new directory."""
    servers: Sequence[int] = ()
    prefix: str = ""
    """Of the names that its worker uses."""
    gevent: bool = False


async def start_store(
    stack: AsyncExitStack, mode: Mode, kind: str, python: str, etcd: Path | None
) -> Store:
    if mode is Mode.DIRECTORY:
        return Store(kind, python)
    if kind == "kvorum":  # The command line is the same in all versions.
        command, where = (python, "-m", "kvorum", "cluster"), ("--dir", stores.new_directory(stack))
        stack.callback(check_output, (*command, "down", *where))
        starting = (*command, "up", *where, "--base-port", "0", "--json")
        up = json.loads(await asyncio.to_thread(check_output, starting))
        return Store(kind, python, up["target"], [node["pid"] for node in up["nodes"]])
    before = set(psutil.Process().children())
    address = await stores.start(stack, kind, etcd)
    return Store(
        kind, python, address, [one.pid for one in {*psutil.Process().children()} - before]
    )


class Worker:
    """Sends requests to a process of features/worker.py."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, stack: AsyncExitStack, store: Store, group: str) -> Worker:
        directory = stores.new_directory(stack)
        settings = {"store": store.kind, "target": store.address or str(directory / "data")}
        settings |= {"group": group, "directory": str(directory), "servers": store.servers}
        settings |= {"prefix": store.prefix}
        start = ("-m", "gevent.monkey", "--module") if store.gevent else ("-m",)
        command = (store.python, *start, worker.__name__, json.dumps(settings))
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, cwd=Path(__file__).parents[3]
        )
        stack.push_async_callback(process.wait)
        assert process.stdin is not None
        stack.callback(process.stdin.close)
        return cls(process)

    async def ask(self, *request: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        if not (line := await self._process.stdout.readline()):
            raise CalledProcessError(await self._process.wait(), f"{worker.__name__} {request}")
        return json.loads(line)


def title(group: str, case: Case, *, large: bool) -> str:
    return f"{group}: {case.name}{', large' * large}"


async def measure_group(
    running: Mapping[str, Store], group: str, only: str, rounds: int, scale: float
) -> AsyncIterator[tuple[str, str, dict[str, float]]]:
    """Yield the title, the unit and the figure of each store, for each case and for the memory."""
    inputs = {
        large: [
            case
            for case in GROUPS[group].cases
            if (case.large or not large) and re.search(only, title(group, case, large=large))
        ]
        for large in (False, True)
    }
    if not any(inputs.values()):
        return
    async with AsyncExitStack() as stack:
        workers = {
            name: await Worker.start(stack, store, group)
            for name, store in running.items()
            if worker.module_of(store.kind, group)
        }
        for large in filter(inputs.__getitem__, inputs):
            records = scaled(GROUPS[group].records, scale, large=large)
            offers = await asyncio.gather(
                *(w.ask("prepare", records, large) for w in workers.values())
            )
            for case in inputs[large]:
                calls = scaled(case.calls, scale, large=large)
                took: dict[str, list[float]] = {
                    name: []
                    for name, offer in zip(workers, offers, strict=True)
                    if case.name in offer
                }
                for number in range(rounds):
                    for name in reversed(took) if number % 2 else took:
                        took[name].append(await workers[name].ask("measure", case.name, calls))
                items = calls if case.calls else records
                costs = {name: median(seconds) / items * 1e6 for name, seconds in took.items()}
                yield title(group, case, large=large), "µs" if case.calls else "µs/record", costs
        peaks = {name: await workers[name].ask("memory") for name in workers.keys() & VERSIONS}
        yield f"{group}: peak memory", "MiB", peaks


def rows_of(mode: Mode, case: str, unit: str, figures: Mapping[str, float]) -> Iterator[Row]:
    """One row for each peer."""
    costs = {name: printed(figure) for name, figure in figures.items()}
    this, other = costs.pop("this"), costs.pop("other", None)
    row: dict[str, str | float] = {"store": mode, "case": case, "unit": unit, "this": this}
    if other:
        row |= {"other": other, "to_other": this / other}
    print(*(f"{name}: {value}" for name, value in row.items()), sep=", ", file=sys.stderr)
    for peer, cost in costs.items():
        ratios = {"to_peer": this / cost} | ({"other_to_peer": other / cost} if other else {})
        yield {**row, "peer": peer, "of_peer": cost, **ratios}
    if not costs:
        yield row


def summaries(mode: Mode, ratios: Mapping[str, float]) -> Iterator[Row]:
    for name, pattern in SUMMARIES.items():
        if part := {case: ratio for case, ratio in ratios.items() if re.fullmatch(pattern, case)}:
            worst, mean = max(part, key=part.__getitem__), geometric_mean(part.values())
            yield {"store": mode, "case": name, "unit": f"mean of {len(part)}", "to_other": mean}
            yield {"store": mode, "case": worst, "unit": "its worst", "to_other": part[worst]}


def pythons_of(other: Path | None) -> dict[str, str]:
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Each start would compile a checkout again.
    # A resolved path would leave the virtual environment.
    pythons = {"this": sys.executable} | ({"other": str(other.absolute())} if other else {})
    builds = {check_output((one, "-VV")) for one in pythons.values()}
    if len(builds) > 1:
        sys.exit("--other needs the same build of Python, because builds differ in their speed")
    return pythons


async def scenario(
    *,
    other: Other = None,
    only: Only = "",
    mode: Modes = None,
    peers: Peers = True,
    etcd: options.Etcd = None,
    rounds: options.Rounds = 3,
    scale: Scale = 1.0,
) -> AsyncIterator[Row]:
    pythons = pythons_of(other)
    means: list[Row] = []
    for one in mode or Mode:
        names = stores.available([*pythons, *(PEERS[one] if peers else ())], PEERS[one], etcd=etcd)
        ratios = {}
        async with AsyncExitStack() as stack:
            running = {}
            for name in names:
                kind, python = (
                    "kvorum" if name in pythons else name,
                    pythons.get(name, sys.executable),
                )
                running[name] = await start_store(stack, one, kind, python, etcd)
            for group in GROUPS:
                async for case, unit, figures in measure_group(running, group, only, rounds, scale):
                    if other and unit != "MiB":
                        ratios[case] = figures["this"] / figures["other"]
                    for row in rows_of(one, case, unit, figures):
                        yield row
            if one is Mode.CLUSTER:
                peaks = {name: worker.peak_mib(running[name].servers) for name in pythons}
                for row in rows_of(one, "three nodes: peak memory", "MiB", peaks):
                    yield row
        means += summaries(one, ratios)
    for row in means:
        yield row
