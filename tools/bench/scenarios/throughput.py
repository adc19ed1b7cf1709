"""`make bench`: calls of one client process to three local nodes with fsync.

Each row is one kind of call with a number of calls in flight. Latencies are those that the caller
sees. `cpu us` is the CPU time per call of the client and all nodes together. Unary calls are plain
gRPC calls, as clients in other languages make them.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import product
from typing import Annotated, Final

import psutil
import typer

from tools.bench import options, stores
from tools.bench.figures import Row
from tools.bench.load import apart, library_calls, unary_calls

KINDS: Final = (("", library_calls, (1, 64, 256, 1024)), ("unary ", unary_calls, (1, 64)))


async def scenario(
    seconds: options.Seconds = 5.0,
    size: options.Size = 256,
    target: Annotated[str, typer.Option(help="A running store, instead of new nodes.")] = "",
) -> AsyncIterator[Row]:
    async with AsyncExitStack() as stack:
        nodes: list[psutil.Process] = []
        if not target:
            cluster = await stack.enter_async_context(stores.local_cluster())
            target, nodes = cluster.target, stores.processes_of(cluster)
        for kind, client, counts in KINDS:
            for call, count in product(("put", "get"), counts):
                before = stores.cpu_seconds_of(nodes)
                figure = await apart(client, target, call, count, seconds, size)
                used = figure.cpu_seconds + stores.cpu_seconds_of(nodes) - before
                cpu_us = used / figure.calls * 1e6
                yield {"call": kind + call, "in_flight": count, **figure.row(), "cpu_us": cpu_us}
