"""Measures the disk writes and the disk space of one node whose history has begun to expire.

The store has incompressible values of 1 to 16 kB. Each round stands for a minute: it overwrites
3 MB of random values, creates sessions that expire, and compacts the history of the oldest round.
It then waits until the node has stopped writing, because RocksDB would save work by falling behind.

The measurement begins when the history is complete. Each row covers a part of the rounds, and is
also printed at once to stderr. The last row shows the idle store after all values were deleted.
Written bytes are those that the process passes to the system, including its log.
"""

import asyncio
import sys
from collections import deque
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Annotated, Any, Final

import grpc
import psutil
from typer import Option

import kvorum
from kvorumpb.etcd import etcd_pb2 as pb
from tools.bench import options, stores
from tools.bench.figures import Row

MB: Final = 1_000_000
VALUE_BYTES: Final = (1_000, 16_000)
OVERWRITES: Final = 350
SESSIONS: Final = 100
SESSION_BYTES: Final = 200
SESSION_SECONDS: Final = 5
BATCH_RECORDS: Final = 50
ROWS: Final = 4
QUIET_SECONDS: Final = 0.2
QUIET_BYTES: Final = 50_000
ETCD_CALL_SECONDS: Final = 900
"""A compaction of etcd reads all records."""


@dataclass
class Kvorum:
    process: psutil.Process
    directory: Path
    kv: kvorum.KV

    async def put(self, values: Mapping[str, bytes], ttl: int | None = None) -> int:
        writes = self.kv.atomic()
        for key, value in values.items():
            writes.put(key, value, type="bytes", ttl=ttl)
        return (await writes.commit()).revision

    async def delete(self, start: str, end: str) -> None:
        await self.kv.delete_range(start=start, end=end)

    async def compact(self, revision: int) -> None:
        await self.kv.compact(revision)


@dataclass
class Etcd:
    process: psutil.Process
    directory: Path
    channel: grpc.aio.Channel

    async def put(self, values: Mapping[str, bytes], ttl: int | None = None) -> int:
        request, lease = pb.TxnRequest(), 0
        if ttl:
            granted = await self._call("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=ttl))
            lease = pb.LeaseGrantResponse.FromString(granted).ID
        for key, value in values.items():
            put = pb.PutRequest(key=key.encode(), value=value, lease=lease)
            request.success.add(request_put=put)
        return pb.TxnResponse.FromString(await self._call("KV/Txn", request)).header.revision

    async def delete(self, start: str, end: str) -> None:
        request = pb.DeleteRangeRequest(key=start.encode(), range_end=end.encode())
        await self._call("KV/DeleteRange", request)

    async def compact(self, revision: int) -> None:
        await self._call("KV/Compact", pb.CompactionRequest(revision=revision, physical=True))

    async def _call(self, name: str, request: Any) -> Any:
        method: Any = self.channel.unary_unary(f"/etcdserverpb.{name}")
        return await method(request.SerializeToString(), timeout=ETCD_CALL_SECONDS)


class Workload:
    def __init__(self, store: Kvorum | Etcd, records: int, history: int) -> None:
        self.put_bytes = 0
        self._store = store
        self._records = records
        self._random = Random(1)
        self._revisions = deque[int](maxlen=history)

    async def load(self) -> None:
        await self._store.compact(await self._put(range(self._records)))

    async def run_round(self) -> None:
        random, revisions = self._random, self._revisions
        keys = (f"session:{random.randbytes(16).hex()}" for _ in range(SESSIONS))
        sessions = {key: random.randbytes(SESSION_BYTES) for key in keys}
        await self._store.put(sessions, SESSION_SECONDS)
        self.put_bytes += SESSIONS * SESSION_BYTES
        revision = await self._put(random.choices(range(self._records), k=OVERWRITES))
        if len(revisions) == revisions.maxlen:
            await self._store.compact(revisions[0])
        revisions.append(revision)
        await self.settle(QUIET_SECONDS)

    async def delete_all(self) -> None:
        for first in range(0, self._records, 1_000):
            await self._store.delete(_key(first), _key(first + 1_000))
        await self._store.compact(await self._store.put({"last": b""}))

    async def settle(self, seconds: float) -> None:
        while True:
            before = self.written_bytes()
            await asyncio.sleep(seconds)
            if self.written_bytes() - before < QUIET_BYTES:
                return

    def written_bytes(self) -> int:
        return int(self._store.process.io_counters().write_chars)

    def disk_mb(self) -> tuple[int, int]:
        """The size of all files, and of those that do not belong to the log."""
        total = state = 0
        for path in self._store.directory.rglob("*"):
            with suppress(FileNotFoundError):
                total += (size := path.stat().st_size)
                state += 0 if path.parent.name in ("log", "wal") else size
        return total // MB, state // MB

    async def _put(self, numbers: Iterable[int]) -> int:
        keys, random, revision = list(map(_key, numbers)), self._random, 0
        for first in range(0, len(keys), BATCH_RECORDS):
            batch = keys[first : first + BATCH_RECORDS]
            values = {key: random.randbytes(random.randint(*VALUE_BYTES)) for key in batch}
            self.put_bytes += sum(map(len, values.values()))
            revision = await self._store.put(values)
        return revision


def _key(number: int) -> str:
    return f"page:{number:09}"


async def start(stack: AsyncExitStack, name: str, etcd: Path | None) -> Kvorum | Etcd:
    if name == "etcd":
        nodes = await stores.start_etcd(stack, etcd, 1, flags=[f"--quota-backend-bytes={8 << 30}"])
        channel = grpc.aio.insecure_channel(nodes.addresses[0], [("grpc.enable_http_proxy", 0)])
        stack.push_async_callback(channel.close, None)
        return Etcd(nodes.processes[0], Path(nodes.processes[0].cwd()), channel)
    cluster = await stack.enter_async_context(stores.local_cluster(1))
    opening = kvorum.open(cluster.target, timeout=stores.PATIENCE_SECONDS)
    kv = await stack.enter_async_context(opening)
    return Kvorum(stores.processes_of(cluster)[0], cluster.nodes[0].data_dir, kv)


async def measure(workload: Workload, rounds: int, idle: float) -> AsyncIterator[Row]:
    for part in range(1, ROWS + 1):
        put, written, sizes = workload.put_bytes, workload.written_bytes(), []
        for _ in range(rounds // ROWS):
            await workload.run_round()
            sizes.append(workload.disk_mb())
        put, written = workload.put_bytes - put, workload.written_bytes() - written
        yield {
            "phase": f"to round {part * (rounds // ROWS)}",
            "put_mb": put // MB,
            "written_per_byte": round(written / put, 1),
            "most_disk_mb": max(total for total, _ in sizes),
            "without_log_mb": max(state for _, state in sizes),
        }
    await workload.delete_all()
    await workload.settle(idle)
    total, state = workload.disk_mb()
    yield {"phase": "deleted", "most_disk_mb": total, "without_log_mb": state}


async def scenario(
    megabytes: Annotated[int, Option(help="The size of all values.", min=1)] = 200,
    rounds: Annotated[int, Option(help="That are measured.", min=ROWS)] = 320,
    history: Annotated[int, Option(help="In rounds.", min=1)] = 60,
    idle: Annotated[float, Option(help="Seconds without writes before the last row.")] = 30.0,
    etcd: options.Etcd = None,
) -> AsyncIterator[Row]:
    records = 2 * megabytes * MB // sum(VALUE_BYTES)
    for name in stores.available(["kvorum", "etcd"], {"etcd": ["--etcd"]}, etcd=etcd):
        async with AsyncExitStack() as stack:
            workload = Workload(await start(stack, name, etcd), records, history)
            await workload.load()
            await workload.settle(idle)
            for _ in range(history):
                await workload.run_round()
            async for row in measure(workload, rounds, idle):
                print(name, *(f"{key}={value}" for key, value in row.items()), file=sys.stderr)
                yield {"store": name, **row}
