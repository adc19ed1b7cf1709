"""Shows whether three nodes delete expired sessions and old history as fast as clients write.

The clients create sessions at the highest rate. The nodes have default settings, except that their
history is shorter than the default of one hour. The amount of data should be constant after the
TTL plus the history. Disk space rises and falls with the log and with the compactions of RocksDB.

Each row covers one interval, and is also printed at once to stderr. Lag, memory and disk space are
the highest values among the nodes at the end of the interval.
"""

import sys
import time
from collections.abc import AsyncIterator
from typing import Annotated, Final

import typer

import kvorum
from kvorum.limits import MIB
from kvorum.patterns import SessionStore
from tools.bench import stores
from tools.bench.figures import Row, measure

IN_FLIGHT: Final = 128
GAUGES: Final = {
    "expiry_lag_seconds": ("kvorum_namespace_expiry_lag_seconds", 1),
    "compaction_lag_seconds": ("kvorum_namespace_compaction_lag_seconds", 1),
    "memory_mib": ("process_resident_memory_bytes", MIB),
    "disk_mib": ("kvorum_mvcc_db_total_size_in_bytes", MIB),
    "log_mib": ("kvorum_raft_log_bytes", MIB),
}
"""The metric and the unit of each column."""


async def scenario(
    minutes: Annotated[float, typer.Option(help="Of the whole run.", min=0.01)] = 15.0,
    interval: Annotated[float, typer.Option(help="Seconds for each row.")] = 30.0,
    ttl: Annotated[float, typer.Option(help="Of a session, in seconds.")] = 60.0,
    history: Annotated[int, typer.Option(help="In seconds.", min=1)] = 60,
) -> AsyncIterator[Row]:
    async with stores.local_cluster() as cluster, kvorum.open(cluster.target, timeout=30) as kv:
        await kv.namespaces.set("default", history=history)
        sessions, began = SessionStore(kv, ttl=ttl), time.monotonic()
        while time.monotonic() < began + minutes * 60:
            figure = await measure(lambda user: sessions.create(str(user)), IN_FLIGHT, interval)
            nodes = [await stores.metrics_of(node) for node in cluster.nodes]
            row = {"minute": (time.monotonic() - began) / 60, "per_second": figure.per_second}
            for column, (metric, unit) in GAUGES.items():
                row[column] = max(metrics[metric] for metrics in nodes) / unit
            row["errors"] = figure.errors
            print(*(f"{name}={round(value, 1)}" for name, value in row.items()), file=sys.stderr)
            yield row
