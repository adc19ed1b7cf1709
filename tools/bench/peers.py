"""`make bench-peers`: kvorum and other stores, on this machine with fsync.

The systems run alternately. A ratio above 1 means that kvorum does more calls per second. Quote the
ratios with the machine. A peer that is not installed is left out.

The first table has the blocking calls of ordinary programs (everyday.py). The second one has
concurrent calls to three nodes of kvorum and of etcd. The third one compares queues (jobs.py),
and the last one the pages of a Django site (websites.py).

In the second table, calls to etcd are plain gRPC calls, as its own clients make them. `put` and
`get` are calls of kvorum's client library. `unary put` and `unary get` are plain gRPC calls to
kvorum, by the same program that calls etcd.

If Go is installed, it builds etcd and this program. Without Go, the `etcd` on the PATH is used with
a program in Python. It is too slow to reach the limit of etcd, so only unary calls are compared.

    python -m tools.bench.peers [--seconds 4] [--rounds 2] [--size 256] [--json]
"""

import asyncio
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from subprocess import DEVNULL
from typing import Annotated

import psutil
import typer

from kvorum.local_cluster.processes import free_ports
from tools.bench import everyday, jobs, websites
from tools.bench.common import MEASURE_SOURCE, AsJson, Figure, Row, local_cluster, run
from tools.bench.load import ETCD_METHODS, PYTHON_CLIENT, measure_apart
from tools.bench.throughput import IN_FLIGHT, UNARY_METHODS, Figures, measure_calls
from tools.support import go
from tools.support.plain_http import until

ETCD = "go.etcd.io/etcd/server/v3"
LOAD_SOURCE = Path(__file__).with_name("load.go")


def build(directory: Path) -> tuple[str, list[str]]:
    """Build etcd and the client program. Returns their commands."""
    etcd = go.build(directory / "etcd", f"{ETCD}@{go.ETCD_VERSION}")
    for source in (LOAD_SOURCE, MEASURE_SOURCE):
        shutil.copy(source, etcd.parent)
    go.go(etcd.parent, "build", "-o", "load", ".")
    return str(etcd), [str(etcd.with_name("load"))]


@asynccontextmanager
async def etcd_cluster(etcd: str) -> AsyncIterator[str]:
    """Run three new nodes. Yields the address of the leader."""
    async with etcd_nodes(etcd) as nodes:
        yield await leader_of(list(nodes))


@asynccontextmanager
async def etcd_nodes(etcd: str, count: int = 3) -> AsyncIterator[dict[str, psutil.Process]]:
    """Run new nodes. Yields their processes by their addresses."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * count)]
    clients, peers = addresses[:count], addresses[count:]
    members = ",".join(f"e{number}=http://{peer}" for number, peer in enumerate(peers))
    nodes = []
    directory = Path(tempfile.mkdtemp(prefix="kvorum-bench-"))
    try:
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            options = {
                "name": f"e{number}",
                "data-dir": str(directory / f"e{number}"),
                "listen-client-urls": f"http://{client}",
                "advertise-client-urls": f"http://{client}",
                "listen-peer-urls": f"http://{peer}",
                "initial-advertise-peer-urls": f"http://{peer}",
                "initial-cluster": members,
                "log-level": "fatal",
            }
            command = [etcd, *(f"--{name}={value}" for name, value in options.items())]
            nodes.append(await asyncio.create_subprocess_exec(*command, stdout=DEVNULL))
        yield dict(zip(clients, (psutil.Process(node.pid) for node in nodes), strict=True))
    finally:
        for node in nodes:
            node.kill()  # In a normal shutdown, the leader waits for a successor.
        for node in nodes:
            await node.wait()
        shutil.rmtree(directory)


async def leader_of(addresses: Sequence[str]) -> str:
    """Wait until one of the etcd nodes leads."""

    async def wait(address: str) -> str:
        await until(address, "/metrics", 200, "etcd_server_is_leader 1")
        return address

    waiting = [asyncio.create_task(wait(address)) for address in addresses]
    done, others = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    return done.pop().result()


async def measure_etcd(
    leader: str, seconds: float, size: int, *, calls: Iterable[str], client: Sequence[str]
) -> Figures:
    """Measure what these kinds of calls of kvorum are compared with."""
    wanted = {same_call(call, number) for call in calls for number in IN_FLIGHT[call]}
    return {
        (call, in_flight): await measure_apart(
            leader, ETCD_METHODS[call], in_flight, seconds, size, client=client
        )
        for call, in_flight in sorted(wanted, reverse=True)
    }


def same_call(call: str, in_flight: int) -> tuple[str, int]:
    """The call of etcd that a call of kvorum is compared with."""
    return call.removeprefix("unary "), in_flight


def compare(kvorum: Sequence[Figures], etcd: Sequence[Figures]) -> list[Row]:
    """Join the rounds, and divide."""
    rows: list[Row] = []
    for call, in_flight in kvorum[0]:
        ours = Figure.of_all([figures[call, in_flight] for figures in kvorum])
        theirs = Figure.of_all([figures[same_call(call, in_flight)] for figures in etcd])
        rows.append(
            {
                "call": call,
                "in_flight": in_flight,
                "kvorum_per_second": ours.per_second,
                "etcd_per_second": theirs.per_second,
                "ratio": ours.per_second / theirs.per_second,
                "kvorum_p50_ms": ours.p50_ms,
                "etcd_p50_ms": theirs.p50_ms,
                "errors": ours.errors + theirs.errors,
            }
        )
    return rows


async def bench(
    etcd: str, go_client: Sequence[str] | None, rounds: int, seconds: float, size: int
) -> list[Row]:
    ours: list[Figures] = []
    theirs: list[Figures] = []
    calls, client = list(IN_FLIGHT if go_client else UNARY_METHODS), go_client or PYTHON_CLIENT
    for _ in range(rounds):
        async with etcd_cluster(etcd) as leader:
            theirs.append(await measure_etcd(leader, seconds, size, calls=calls, client=client))
        async with local_cluster() as cluster:
            target = cluster.target
            ours.append(await measure_calls(target, seconds, size, calls=calls, client=client))
    return compare(ours, theirs)


def main(
    seconds: Annotated[float, typer.Option(help="Of each measurement.")] = 4.0,
    rounds: Annotated[int, typer.Option(help="How often each system is measured.")] = 2,
    size: Annotated[int, typer.Option(help="Of a value, in bytes.")] = 256,
    as_json: AsJson = False,
) -> None:
    """Compare kvorum with diskcache, etcd, Redis and RQ."""
    etcd, go_client = shutil.which("etcd"), None
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as name:
        if shutil.which("go"):
            print("building etcd, which takes minutes the first time", file=sys.stderr)
            etcd, go_client = build(Path(name))
        if compared := everyday.pairs(None if etcd is None else partial(etcd_cluster, etcd)):
            title = f"Blocking calls, one at a time, {size}-byte values"
            run(title, everyday.bench(compared, rounds, seconds, size), as_json=as_json)
        if etcd is not None:
            title = (
                f"kvorum and etcd, {size}-byte values, client in {'Go' if go_client else 'Python'}"
            )
            run(title, bench(etcd, go_client, rounds, seconds, size), as_json=as_json)
    jobs.main(seconds, rounds, as_json=as_json)
    websites.main(seconds, rounds, as_json=as_json)


if __name__ == "__main__":
    typer.run(main)
