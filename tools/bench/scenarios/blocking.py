"""The calls of an ordinary program: blocking, one at a time, with values of 256 bytes.

A directory and three nodes of kvorum are compared with diskcache, with three nodes of etcd, and
with one Redis server, whose guarantees are weaker. A cache hit is a lease read, and a near get uses
a NearCache. Both are compared with the plain get of a peer, which is linearizable for etcd.
"""

import random
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from importlib import import_module
from typing import Final

import kvorum
from kvorum.patterns.sync import NearCache
from tools.bench import clients, options, stores
from tools.bench.figures import Results, Row, compare
from tools.bench.load import apart

PEERS: Final = {"diskcache": ["diskcache"], "etcd": ["--etcd"], "Redis": ["redis", "redis-server"]}
CACHED: Final = ("cache hit", "near get")


def connect(stack: ExitStack, store: str, address: str, case: str) -> Callable[[str], object]:
    if store == "etcd":
        return clients.of_etcd(stack, address)[case]
    if store == "Redis":
        peer = stack.enter_context(import_module("redis").from_url(address))
    elif store == "diskcache":
        peer = stack.enter_context(import_module("diskcache").Cache(address, sqlite_synchronous=2))
    else:
        kv = stack.enter_context(kvorum.open_sync(address))
        if case == "near get":
            near = stack.enter_context(NearCache(kv, "k"))
            return lambda key: near.get(key, type="bytes").value
        return clients.of_kvorum(kv)[case]
    return partial(peer.set, value=clients.VALUE) if case == "put" else partial(peer.get)


def rates_of(store: str, address: str, seconds: float, records: int) -> dict[str, float]:
    keys, clock, rates = [f"k{number}" for number in range(records)], time.perf_counter, {}
    for case in ("put", "get", *(CACHED if store == "cluster" else ())):
        with ExitStack() as stack:
            call = connect(stack, store, address, case)
            for key in keys:  # This fills the store or the near cache.
                assert call(key) == clients.VALUE or case == "put"
            count, began = 0, clock()
            while clock() < began + seconds or not count:
                call(random.choice(keys))
                count += 1
            rates[case] = count / (clock() - began)
    return rates | dict.fromkeys(CACHED if store in ("etcd", "Redis") else (), rates["get"])


def scenario(
    etcd: options.Etcd = None,
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 2.0,
    records: options.Records = 200,
) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, store: str) -> Results:
        address = await stores.start(stack, store, etcd)
        for case, rate in (await apart(rates_of, store, address, seconds, records)).items():
            yield case, {"per_second": rate}

    names = stores.available(("directory", "cluster", *PEERS), PEERS, etcd=etcd)
    return compare(one_round, names, rounds, PEERS)
