"""Measures how long a new member needs until it votes, and how much it slows down clients.

The records are written directly into the state of a stopped node, which is much faster than through
a client. Then the cluster grows to four nodes. For each new member, the benchmark prints the time
from the command until the member votes, which includes the start of its process. It also prints the
latencies of a client that makes one small write at a time, before and during that time.

    python -m tools.bench.new_member [--records 1000000] [--size 100] [--history] [--rows] [--json]
"""

import asyncio
import os
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

import kvorum
from kvorum.limits import MIB
from kvorum.local_cluster.cluster import LocalCluster
from kvorum_node.machine import Machine, levels
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorum_node.storage import layout
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.layout import EventKind, Space
from kvorum_node.storage.raft_log import RaftLogStore
from kvorumpb.v1.command_pb2 import Record
from tools.bench.common import AsJson, Row, largest_node_mib, newest_term, percentile, run
from tools.bench.snapshot import SmallWrites

BATCH_RECORDS = 5000


def fill(directory: Path, records: int, size: int, *, history: bool) -> int:
    """Add records to a stopped node, and delete its log. Returns the bytes of its state."""
    with closing(Storage.open(directory, None)) as storage:
        machine, prefix = Machine(storage.state, DEFAULT_GROUP), Space(DEFAULT_GROUP, 0).prefix
        before, now_ms = machine.revision, machine.log_time_ms
        for first in range(0, records, BATCH_RECORDS):
            batch = Batch()
            for number in range(first, min(first + BATCH_RECORDS, records)):
                key, revision = b"fill:%010d" % number, before + number + 1
                record = Record(
                    value=os.urandom(size),
                    revision=revision,
                    created_revision=revision,
                    version=1,
                    update_time_ms=now_ms,
                )
                batch.put(Family.DATA, prefix + key, record.SerializeToString())
                if history:
                    event = layout.encode_event(EventKind.PUT, now_ms, key)
                    batch.put(Family.HISTORY, prefix + layout.history_key(revision), event)
                    batch.put(Family.KEYS, prefix + layout.version_key(key, revision), b"")
            storage.state.write(batch)
        state, batch = machine._applied_state, Batch()
        state._replace(revision=before + records).save(batch, Space(DEFAULT_GROUP, 0), state)
        storage.state.write(batch)
        storage.state.reclaim()  # otherwise, the node would compact during the measurement
        storage.state.sync()
        batch = Batch()
        RaftLogStore(storage.log, DEFAULT_GROUP).cut(batch, machine.applied)
        storage.log.write(batch)
        storage.log.sync()
        return storage.state.size_bytes()


async def add_member(cluster: LocalCluster, writes: SmallWrites, calm_seconds: float) -> Row:
    writes.take()
    await asyncio.sleep(calm_seconds)
    while not writes.took_ms:  # noqa: ASYNC110 - the writes have no event
        await asyncio.sleep(0.05)
    term, calm = await newest_term(cluster), writes.take()
    began = time.perf_counter()
    name = await cluster.add(lambda *_: None)
    seconds, busy = time.perf_counter() - began, writes.take()
    row: dict[str, str | int | float] = {
        "member": name,
        "votes_after_seconds": seconds,
        "elections": await newest_term(cluster) - term,
        "largest_node_mib": largest_node_mib(cluster),
    }
    for when, took in (("before", calm), ("meanwhile", busy)):
        row[f"put_p50_ms_{when}"] = percentile(took, 50)
        row[f"put_p99_ms_{when}"] = percentile(took, 99)
        row[f"put_longest_ms_{when}"] = max(took)
    return row


async def bench(
    records: int, size: int, calm_seconds: float, *, history: bool, rows: bool
) -> list[Row]:
    level = levels.FILES - 1 if rows else 0
    flags = ("--history-seconds", "1d", "--max-feature-level", str(level))
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as directory:
        cluster = LocalCluster(Path(directory))
        try:
            await cluster.up(nodes=1, base_port=0, flags=flags)
            await cluster.down()
            state_bytes = fill(cluster.node("n1").data_dir, records, size, history=history)
            await cluster.up()
            async with (
                kvorum.open(cluster.target, type="bytes") as kv,
                asyncio.TaskGroup() as tasks,
            ):
                writes = SmallWrites(kv)
                running = tasks.create_task(writes.run())
                added = [await add_member(cluster, writes, calm_seconds) for _ in range(3)]
                running.cancel()
            return [{**row, "state_mib": state_bytes // MIB} for row in added]
        finally:
            await cluster.down(wipe=True)


def main(
    *,
    records: int = 1_000_000,
    size: Annotated[int, typer.Option(max=layout.MIN_APART_BYTES - 1, help="Of a value.")] = 100,
    pause: Annotated[float, typer.Option(help="Seconds before each new member.")] = 2.0,
    history: Annotated[bool, typer.Option(help="As if all records were just written.")] = False,
    rows: Annotated[bool, typer.Option(help="Send rows, as below feature level 4.")] = False,
    as_json: AsJson = False,
) -> None:
    """Measure how long new members of a large cluster need until they vote."""
    title = f"{records:,} records of {size} bytes"
    run(title, bench(records, size, pause, history=history, rows=rows), as_json=as_json)


if __name__ == "__main__":
    typer.run(main)
