"""Common functions of the benchmarks: local nodes, the measurement of calls, and the output.

A benchmark prints what it has measured and never fails because something is slow. With `--json`,
it prints one JSON object with the machine and the results.
"""

import asyncio
import json
import math
import os
import platform
import re
import tempfile
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path
from typing import Annotated, TypeAlias

import grpc
import psutil
import typer
from rich import box
from rich.console import Console
from rich.table import Table

import kvorum
from kvorum.errors import KvorumError
from kvorum.limits import MIB
from kvorum.local_cluster.cluster import LocalCluster, LocalNode
from kvorum.local_cluster.local_tls import create_certificates, tls_of
from tools.support.plain_http import ask

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")]
Row: TypeAlias = Mapping[str, str | int | float]
"""One result. The keys name the unit, for example `p50_ms`."""

MEASURE_SOURCE = Path(__file__).with_name("measure.go")
BALANCE_SECONDS = 120
MAX_COLUMNS = 8
ERROR_PAUSE_SECONDS = 0.01
"""After a failed call, so that quick refusals do not keep the client busy."""


@dataclass(frozen=True, slots=True)
class Figure:
    """The measurement of many equal calls."""

    took: Sequence[float]
    """Seconds that each successful call took, without those that ended during the warm-up."""
    seconds: float
    """The duration of the measurement, without the warm-up."""
    calls: int
    """All calls, including failed ones and those of the warm-up."""
    errors: int
    cpu_seconds: float
    """CPU time that all calls took."""

    @classmethod
    def of_all(cls, parts: Collection["Figure"]) -> "Figure":
        """Join measurements that were made one after the other."""
        return cls(
            list(chain.from_iterable(part.took for part in parts)),
            sum(part.seconds for part in parts),
            sum(part.calls for part in parts),
            sum(part.errors for part in parts),
            sum(part.cpu_seconds for part in parts),
        )

    @property
    def per_second(self) -> float:
        return len(self.took) / self.seconds

    @property
    def p50_ms(self) -> float:
        return percentile(self.took, 50) * 1000

    @property
    def p99_ms(self) -> float:
        return percentile(self.took, 99) * 1000

    @property
    def cpu_us(self) -> float:
        """CPU time per call."""
        return self.cpu_seconds / self.calls * 1e6

    def row(self) -> Row:
        return {
            "per_second": self.per_second,
            "p50_ms": self.p50_ms,
            "p99_ms": self.p99_ms,
            "errors": self.errors,
        }


def percentile(values: Collection[float], percent: int) -> float:
    return sorted(values)[len(values) * percent // 100]


async def measure(
    call: Callable[[int], Awaitable[object]], in_flight: int, seconds: float
) -> Figure:
    """Keep `in_flight` calls in flight for `seconds`, of which the first fifth is the warm-up.

    The argument of `call` is the number of the call. If no call succeeds, the last error is raised.
    """
    numbers = count()
    clock = time.perf_counter
    cpu_before = time.process_time()
    begin = clock() + seconds / 5
    end = clock() + seconds
    took: list[float] = []
    errors: list[Exception] = []

    async def caller() -> None:
        ended = -math.inf  # At least one call is made, even if the process has stalled until `end`.
        while ended < end:
            started = clock()
            try:
                await call(next(numbers))
            except (KvorumError, grpc.RpcError) as error:
                errors.append(error)
                await asyncio.sleep(ERROR_PAUSE_SECONDS)
                ended = clock()
            else:
                ended = clock()
                if ended >= begin:
                    took.append(ended - started)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(in_flight):
            tasks.create_task(caller())
    if not took:
        raise errors[-1]
    cpu_seconds = time.process_time() - cpu_before
    return Figure(took, clock() - begin, next(numbers), len(errors), cpu_seconds)


@asynccontextmanager
async def local_cluster(
    nodes: int = 3, *, tls: bool = False, flags: Sequence[str] = ()
) -> AsyncIterator[LocalCluster]:
    """Run new nodes on free ports, with fsync, and delete their data at the end."""
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as directory:
        cluster = LocalCluster(Path(directory))
        tls_flags = create_certificates(cluster.directory) if tls else ()
        try:
            await cluster.up(nodes=nodes, base_port=0, flags=(*tls_flags, *flags))
            yield cluster
        finally:
            await cluster.down(wipe=True)


async def create_namespace(cluster: LocalCluster, name: str, partitions: int) -> None:
    """Return when no node leads more groups than necessary."""
    most = -(-max(partitions, 1) // len(cluster.nodes))
    opening = kvorum.open(cluster.target, timeout=60, tls=tls_of(cluster.directory) or False)
    async with opening as kv, asyncio.timeout(BALANCE_SECONDS):
        await kv.namespaces.create(name, partitions=partitions)
        while True:
            leaders = [group.leader for group in (await kv.namespaces.get(name)).groups]
            if all(leader and leaders.count(leader) <= most for leader in leaders):
                return
            await asyncio.sleep(0.2)


def processes_of(cluster: LocalCluster) -> list[psutil.Process]:
    return [psutil.Process(node.process.pid) for node in cluster.nodes if node.process is not None]


def cpu_seconds_of(processes: Collection[psutil.Process]) -> float:
    """CPU time that the processes have used since their start."""
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def largest_node_mib(cluster: LocalCluster) -> int:
    """Resident memory of the node that has the most."""
    return max(int(process.memory_info().rss) for process in processes_of(cluster)) // MIB


async def metrics_of(node: LocalNode) -> dict[str, float]:
    """The values by the name of the metric. Of several samples with labels, the last one counts."""
    text = (await ask(node.admin, "/metrics")).body
    # The parser of prometheus_client is slow, and would delay the calls that are being measured.
    samples = re.findall(r"^(\w+).* (\S+)$", text, re.MULTILINE)
    return {name: float(value) for name, value in samples}


async def newest_term(cluster: LocalCluster) -> int:
    """The term grows with every election."""
    reports = await cluster.status()
    return max(report.status.term for report in reports if report.status is not None)


def machine() -> Row:
    """The hardware and software that the results depend on."""
    models = [
        line.partition(": ")[2]
        for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
        if line.startswith("model name")
    ]
    return {
        "processor": models[0] if models else platform.machine(),
        "cores": os.cpu_count() or 0,
        "memory_gib": round(psutil.virtual_memory().total / MIB / 1024),
        "system": platform.platform(),
        "python": platform.python_version(),
        "load_before": round(os.getloadavg()[0], 1),
    }


def run(title: str, bench: Coroutine[None, None, Sequence[Row]], *, as_json: bool) -> None:
    """Run the benchmark, and print the machine and the results."""
    before = machine()
    rows = asyncio.run(bench)
    if as_json:
        print(json.dumps({"title": title, "machine": before, "results": rows}))
        return
    names = [name.replace("_", " ") for name in rows[0]]
    lines = [[_text(value) for value in row.values()] for row in rows]
    print(", ".join(f"{name.replace('_', ' ')}: {value}" for name, value in before.items()))
    if len(names) > max(MAX_COLUMNS, len(lines)):  # one line for each name instead
        names, *lines = map(list, zip(names, *lines, strict=True))
    table = Table(title=title, box=box.SIMPLE_HEAD, collapse_padding=True, pad_edge=False)
    for column in zip(names, *lines, strict=True):
        longest_word = max(map(len, " ".join(column).split()))
        table.add_column(column[0], justify="right", min_width=longest_word)
    for line in lines:
        table.add_row(*line)
    Console().print(table, crop=False)


def _text(value: str | float) -> str:
    if isinstance(value, str):
        return value
    return f"{value:,.2f}" if value < 1000 and value % 1 else f"{value:,.0f}"
