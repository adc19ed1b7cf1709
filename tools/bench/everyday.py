"""The calls of ordinary programs: blocking, one at a time, from one process or from eight.

`tools.bench.peers` runs this comparison. Each kind of store has its peers:

    a directory     diskcache, with fsync
    three nodes     three etcd nodes, called at the leader with blocking gRPC calls
                    one Redis server with `appendfsync always`

Redis has no replicas here, so its guarantees are weaker. Every kind of get of kvorum is compared
with the plain get of the peer, which is linearizable for etcd.
"""

import asyncio
import multiprocessing
import random
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import chain, product
from operator import truediv
from statistics import median
from subprocess import PIPE
from threading import Barrier
from typing import Final

import grpc

import kvorum
from kvorum.local_cluster.processes import free_ports
from kvorum.patterns.sync import NearCache
from tools.bench.common import Row, local_cluster
from tools.bench.load import ETCD_METHODS, field

KEYS: Final = 1000
PATIENCE_SECONDS: Final = 120
PEER_CALLS: Final = {"get": "get", "put": "put", "lease get": "get", "near get": "get"}
"""The calls of kvorum, and the call of a peer that each one is compared with."""

Call = Callable[[str], object]
Start = Callable[[], AbstractAsyncContextManager[str]]
"""Runs a new store, and yields its address."""
Connect = Callable[[ExitStack, str, str, bytes], Call]
"""Receives the address, the name of a call, and the value to put. Returns the call."""
Rates = dict[tuple[str, int], float]
"""Calls per second, by the name of the call and the number of processes."""


@dataclass(frozen=True, slots=True)
class System:
    """A store that is measured."""

    name: str
    start: Start
    connect: Connect
    processes: tuple[int, ...] = (1, 8)
    calls: tuple[str, ...] = ("get", "put")


def connect_kvorum(stack: ExitStack, target: str, call: str, value: bytes) -> Call:
    kv = stack.enter_context(kvorum.open_sync(target))
    if call == "put":
        return lambda key: kv.put(key, value, type="bytes")
    if call == "near get":
        near = stack.enter_context(NearCache(kv, "k"))
        return lambda key: near.get(key, type="bytes")
    if call == "lease get":
        return lambda key: kv.get(key, type="bytes", consistency="lease")
    return lambda key: kv.get(key, type="bytes")


def connect_diskcache(stack: ExitStack, path: str, call: str, value: bytes) -> Call:
    cache = stack.enter_context(import_module("diskcache").Cache(path, sqlite_synchronous=2))
    get: Call = cache.get
    return get if call == "get" else lambda key: cache.set(key, value)


def connect_redis(stack: ExitStack, port: str, call: str, value: bytes) -> Call:
    redis = stack.enter_context(import_module("redis").Redis("127.0.0.1", int(port)))
    get: Call = redis.get
    return get if call == "get" else lambda key: redis.set(key, value)


def connect_etcd(stack: ExitStack, leader: str, call: str, value: bytes) -> Call:
    """The responses are not decoded, which is a small advantage for etcd."""
    channel = stack.enter_context(grpc.insecure_channel(leader, [("grpc.enable_http_proxy", 0)]))
    method: Callable[..., bytes] = channel.unary_unary(ETCD_METHODS[call])
    rest = field(2, value) if call == "put" else b""
    return lambda key: method(field(1, key.encode()) + rest)


@asynccontextmanager
async def directory() -> AsyncIterator[str]:
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as name:
        yield f"{name}/data"


@asynccontextmanager
async def cluster() -> AsyncIterator[str]:
    async with local_cluster() as nodes:
        yield nodes.target


@asynccontextmanager
async def redis_server() -> AsyncIterator[str]:
    """Run a new server. Yields its port."""
    [port] = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as name:
        server = await asyncio.create_subprocess_exec(
            *("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", name),
            *("--appendonly", "yes", "--appendfsync", "always"),
            stdout=PIPE,
        )
        assert server.stdout is not None
        try:
            async with asyncio.timeout(PATIENCE_SECONDS):
                await server.stdout.readuntil(b"Ready to accept connections")
        except asyncio.IncompleteReadError as error:
            raise SystemExit(f"redis-server has ended:\n{error.partial.decode()}") from None
        else:
            yield str(port)
        finally:
            if not server.stdout.at_eof():
                server.terminate()
            await server.communicate()


def pairs(start_etcd: Start | None) -> list[tuple[System, System]]:
    """Return each store of kvorum with each peer that is installed. Name the other peers."""
    embedded = System("directory", directory, connect_kvorum, processes=(1,))
    nodes = System("cluster", cluster, connect_kvorum, calls=tuple(PEER_CALLS))
    found = []
    if find_spec("diskcache") is None:
        left_out("diskcache", "the package is not installed")
    else:
        found.append((embedded, System("diskcache", directory, connect_diskcache, processes=(1,))))
    if start_etcd is None:
        left_out("etcd", "neither `go` nor `etcd` is on the PATH")
    else:
        found.append((nodes, System("etcd", start_etcd, connect_etcd)))
    if find_spec("redis") is None:
        left_out("Redis", "the package redis is not installed")
    elif shutil.which("redis-server") is None:
        left_out("Redis", "`redis-server` is not on the PATH")
    else:
        found.append((nodes, System("Redis", redis_server, connect_redis)))
    return found


def left_out(peer: str, reason: str) -> None:
    print(f"not compared with {peer}: {reason}", file=sys.stderr)


@dataclass(frozen=True, slots=True)
class Client:
    """What a client process does."""

    connect: Connect
    address: str
    call: str
    value: bytes
    keys: int

    def fill(self) -> None:
        with ExitStack() as stack:
            put = self.connect(stack, self.address, self.call, self.value)
            for number in range(self.keys):
                put(f"k{number}")

    def count_calls(self, together: Barrier, seconds: float) -> int:
        """Make calls with random keys, at the same time as the other processes."""
        with ExitStack() as stack:
            call = self.connect(stack, self.address, self.call, self.value)
            for number in range(self.keys if self.call == "near get" else 1):  # fills a near cache
                assert call(f"k{number}") is not None
            together.wait(PATIENCE_SECONDS)
            choose, clock = random.Random().randrange, time.perf_counter
            count, end = 0, clock() + seconds
            while clock() < end or not count:
                call(f"k{choose(self.keys)}")
                count += 1
            return count


async def measure(system: System, seconds: float, value: bytes, keys: int) -> Rates:
    """Start the system, and measure each of its calls once."""
    loop, context = asyncio.get_running_loop(), multiprocessing.get_context("spawn")
    rates: Rates = {}
    async with system.start() as address:
        client = partial(Client, system.connect, address, value=value, keys=keys)
        with (
            context.Manager() as shared,
            ProcessPoolExecutor(max(system.processes), context) as pool,
        ):
            await loop.run_in_executor(pool, client("put").fill)
            for call, processes in product(system.calls, system.processes):
                work = partial(client(call).count_calls, shared.Barrier(processes), seconds)
                counts = [loop.run_in_executor(pool, work) for _ in range(processes)]
                rates[call, processes] = sum(await asyncio.gather(*counts)) / seconds
    return rates


def compare(ours: System, peer: System, rounds: Sequence[Mapping[System, Rates]]) -> Iterator[Row]:
    """Yield the medians of the rounds. A ratio compares rates of the same round."""
    for call, processes in product(ours.calls, ours.processes):
        our_rates = [rates[ours][call, processes] for rates in rounds]
        peer_rates = [rates[peer][PEER_CALLS[call], processes] for rates in rounds]
        yield {
            "store": ours.name,
            "call": call,
            "processes": processes,
            "peer": peer.name,
            "kvorum_per_second": round(median(our_rates)),
            "peer_per_second": round(median(peer_rates)),
            "ratio": median(map(truediv, our_rates, peer_rates)),
        }


async def bench(
    compared: Sequence[tuple[System, System]],
    rounds: int,
    seconds: float,
    size: int,
    keys: int = KEYS,
) -> list[Row]:
    systems = dict.fromkeys(chain.from_iterable(compared))
    measured = [
        {system: await measure(system, seconds, b"x" * size, keys) for system in systems}
        for _ in range(rounds)
    ]
    return [row for ours, peer in compared for row in compare(ours, peer, measured)]
