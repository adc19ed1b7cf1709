"""Concurrent calls to three nodes, with values of 256 bytes. Gets are linearizable.

library   one process with asyncio calls kvorum
gateway   etcd's Go client calls one gateway of kvorum, over 16 connections
etcd      the same client calls the leader of etcd
"""

import json
import math
import random
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import product
from typing import Final

import kvorum
from kvorum.patterns import batch_put
from tools.bench import options, stores
from tools.bench.figures import Figure, Results, Row, compare, measure
from tools.bench.load import GO_NEEDS, go_load
from tools.bench.web_workers import KEYS, PAGES, TEXT

CASES: Final = list(product(("put", "get"), (1, 64)))


async def start_gateway(stack: AsyncExitStack, target: str) -> str:
    async with kvorum.open(target) as kv:
        await kv.namespaces.set("default", history=math.inf)
    flags = ("--json", f"--target={target}", "--listen=127.0.0.1:0", "--http-listen=")
    command = (sys.executable, "-m", "kvorum", "etcd", *flags)
    gateway = stores.launch(stack, command, stdout=subprocess.PIPE)
    assert gateway.stdout is not None
    return str(json.loads(gateway.stdout.readline())["grpc"])


def scenario(
    go: options.Go = None,
    etcd: options.Etcd = None,
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 2.0,
) -> AsyncIterator[Row]:
    async def with_library(stack: AsyncExitStack) -> Results:
        target, value = await stores.start(stack, "cluster"), TEXT.encode()
        kv = await stack.enter_async_context(kvorum.open(target, type="bytes"))
        await batch_put(kv, {f"page:{page}": value for page in range(PAGES)})
        calls: dict[str, Callable[[int], Awaitable[object]]] = {  # as in load.go
            "put": lambda _: kv.put(f"bench:{random.randrange(KEYS):08}", value),
            "get": lambda _: kv.get(f"page:{random.randrange(PAGES)}"),
        }
        for call, count in CASES:
            yield f"{call}, {count} in flight", (await measure(calls[call], count, seconds)).row()

    async def with_go(stack: AsyncExitStack, name: str) -> Results:
        if name == "gateway":
            address = await start_gateway(stack, await stores.start(stack, "cluster"))
        else:
            address = await stores.start(stack, name, etcd)
        load = partial(go_load, go, "etcd", [address])
        await load("fill")
        for call, count in CASES:
            yield f"{call}, {count} in flight", Figure(**await load(call, count, seconds)).row()

    def one_round(stack: AsyncExitStack, name: str) -> Results:
        return with_library(stack) if name == "library" else with_go(stack, name)

    names = stores.available(("library", "gateway", "etcd"), GO_NEEDS, go=go, etcd=etcd)
    return compare(one_round, names, rounds, peers=["etcd"])
