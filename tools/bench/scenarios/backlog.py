"""Several client processes keep far more puts in flight than the nodes can handle.

The nodes must limit their memory, keep their leader, and let calls wait instead of failing.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated

import typer

from tools.bench import options, stores
from tools.bench.figures import Row, percentile
from tools.bench.load import apart, library_calls


async def scenario(
    calls: Annotated[int, typer.Option(help="Puts in flight, of all clients together.")] = 16_000,
    clients: Annotated[int, typer.Option(help="Processes.")] = 4,
    seconds: options.Seconds = 10.0,
) -> AsyncIterator[Row]:
    async with stores.local_cluster() as cluster:
        term = await stores.newest_term(cluster)
        load = (cluster.target, "put", calls // clients, seconds, 256)
        parts = await asyncio.gather(*(apart(library_calls, *load) for _ in range(clients)))
        took = [one for part in parts for one in part.took]
        yield {
            "per_second": sum(part.per_second for part in parts),
            "p50_ms": percentile(took, 50) * 1000,
            "p99_ms": percentile(took, 99) * 1000,
            "errors": sum(part.errors for part in parts),
            "largest_node_mib": stores.largest_node_mib(cluster),
            "elections": await stores.newest_term(cluster) - term,
        }
