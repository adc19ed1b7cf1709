"""Tests with generated loads that garbage does not fill the disk of a node without a quota.

RocksDB and the `SpaceMonitor` are real. The size of the disk is simulated, and all sizes are
divided by SCALE.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager, closing, suppress
from hashlib import shake_128
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from kvorum.limits import KIB, MIB
from kvorum_node.raft.types import NodeId
from kvorum_node.requests import space
from kvorum_node.requests.space import Bounds, SpaceMonitor
from kvorum_node.storage import rewrites
from kvorum_node.storage.checkpoint import Checkpoint
from kvorum_node.storage.data_directory import Identity, Storage
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.memory_budget import EngineBudget, MemoryBudget
from kvorum_node.storage.rocks import RocksEngine, engine, garbage, options
from tests.support.eventually import cancel, eventually

pytestmark = pytest.mark.slow

SCALE = 256
DISK_BYTES = 4096 * MIB // SCALE
DATA_SHARE = 0.7
MIN_FREE_BYTES = space.MIN_FREE_BYTES // SCALE
BATCH_BYTES = 64 * MIB // SCALE
SCALED = {
    options: "DEFAULT_WRITE_BUFFER_BYTES MIN_BLOB_BYTES COMPACTION_BYTES BLOB_FILE_BYTES",
    garbage: "MIN_FLUSH_BYTES MAX_FLUSH_BYTES CHEAP_BLOB_BYTES",
    engine: "COMPACTION_BYTES _FREE_STEP_BYTES _LARGE_BLOB_BYTES",
    rewrites: "STEP_BYTES UNKNOWN_GROWTH_BYTES",
}


type Row = tuple[bytes, int]
"""The key of one version of a record, and the size of its value."""


def value_of(row: Row) -> bytes:
    return shake_128(row[0]).digest(row[1])


class Site:
    """A store on a small disk, and a model of its rows."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        self.random = Random(seed)
        self.rows: list[Row] = []
        self.disk_bytes = 10 * DISK_BYTES
        self._path, self._monkeypatch, self._versions = path, monkeypatch, count()
        for module, names in SCALED.items():
            for name in names.split():
                monkeypatch.setattr(module, name, getattr(module, name) // SCALE)
        for module in (engine, space):
            monkeypatch.setattr(
                module, "disk_usage", lambda _: SimpleNamespace(free=self.free(), used=0)
            )
        monkeypatch.setattr(space, "PERIOD_SECONDS", 0.02)
        monkeypatch.setattr(rewrites, "RECLAIM_SECONDS", 0.0)

    def free(self) -> int:
        sizes: dict[int, int] = {}
        for folder in (self._path / "state", *self._path.glob("checkpoints/*/files")):
            for file in os.scandir(folder):
                with suppress(FileNotFoundError):
                    if file.name.endswith((".sst", ".blob")):
                        sizes[file.inode()] = file.stat().st_size
        return self.disk_bytes - sum(sizes.values())

    def fill(self, *, tables: float, blobs: float, is_old: bool) -> None:
        """Fill these shares of the disk. An old store has the blob files of version 0.9.0."""
        sizes: list[int] = []
        for share, least, most in ((tables, 20, 60), (blobs, 70, 600)):
            number = int(share * DISK_BYTES * SCALE / KIB / ((least + most) / 2))
            sizes += [self.random.randint(least, most) * KIB // SCALE for _ in range(number)]
        self.random.shuffle(sizes)
        self.rows = [(b"", size) for size in sizes]
        with self._monkeypatch.context() as patch:
            if is_old:
                patch.setattr(options, "BLOB_FILE_BYTES", 256 * MIB // SCALE)
            with closing(self.open()) as storage:
                self.write(storage.state, range(len(sizes)))
                storage.state.sync()
                self.write(storage.state, range(0, len(sizes), 20))
                storage.state.reclaim()

    def open(self) -> Storage:
        budget = MemoryBudget(state=EngineBudget(write_buffer_bytes=32 * MIB // SCALE))
        return Storage.open(self._path, Identity("test", NodeId(1)), fsync=False, budget=budget)

    def write(self, state: Engine, numbers: Iterable[int]) -> None:
        """Write a new version of each of these records, and delete the previous one."""
        batch = Batch()
        for number in numbers:
            previous, size = self.rows[number]
            row = self.rows[number] = number.to_bytes(4) + next(self._versions).to_bytes(4), size
            if previous:
                batch.delete(Family.VALUE, previous)
            batch.put(Family.VALUE, row[0], value_of(row))
        state.write(batch)

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[tuple[Engine, SpaceMonitor]]:
        with closing(self.open()) as storage:
            bounds = Bounds(min_free_bytes=MIN_FREE_BYTES)
            with closing(SpaceMonitor("n1", storage, bounds, changed=lambda: None)) as monitor:
                task = asyncio.create_task(monitor.run())
                try:
                    await self.settle(storage.state, monitor)
                    yield storage.state, monitor
                    rows = storage.state.scan(Family.VALUE, b"", None)
                    assert dict(rows) == {row[0]: value_of(row) for row in self.rows}
                    storage.state.sync()
                finally:
                    await cancel(task)

    async def settle(self, state: Engine, monitor: SpaceMonitor) -> None:
        """Wait for the background work, so that the result does not depend on its speed."""
        assert isinstance(state, RocksEngine)
        if state.review_garbage():
            state.sync()
        work = ("compaction-pending", "num-running-compactions", "num-immutable-mem-table")

        def is_idle() -> bool:
            assert self.free() > 0
            is_compacting = any(state._property(f"rocksdb.{name}") for name in work)
            return not is_compacting and (bool(monitor.alarms) or not state._reclaiming.locked())

        await eventually(is_idle, pause_seconds=0.02)
        before = monitor.space
        await eventually(lambda: monitor.space is not before)


@pytest.mark.parametrize("seed", range(3))
async def test_overwrites_of_constant_data_cause_no_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    site = Site(tmp_path, monkeypatch, seed)
    random = site.random
    tables = random.choice((0, 0.1, 0.3, 0.5))
    site.fill(tables=tables, blobs=DATA_SHARE - tables, is_old=seed % 2 == 0)
    site.disk_bytes = DISK_BYTES
    large = [number for number, (_, size) in enumerate(site.rows) if size >= options.MIN_BLOB_BYTES]
    for _ in range(2):
        hot = random.choice((range(len(site.rows)), large, large[: len(large) // 3], large[::2]))
        size = sum(site.rows[number][1] for number in hot) // len(hot)
        async with site.running() as (state, monitor):
            for _ in range(DISK_BYTES // 4 // BATCH_BYTES):
                site.write(state, random.sample(hot, BATCH_BYTES // size))
                await site.settle(state, monitor)
                assert not monitor.alarms


@pytest.mark.parametrize("tables", [0.02, 0.2])
@pytest.mark.parametrize(("data", "written"), [(0.55, 0.15), (0.3, 1.0)])
async def test_overwrites_during_a_backup_cause_no_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tables: float, data: float, written: float
) -> None:
    """Either the writes fit on the disk, or a copy of the data does. All sizes are its shares."""
    site = Site(tmp_path, monkeypatch, 0)
    site.fill(tables=tables, blobs=data - tables, is_old=False)
    site.disk_bytes = DISK_BYTES
    size = sum(size for _, size in site.rows) // len(site.rows)
    async with site.running() as (state, monitor), Checkpoint.take(state, tmp_path / "checkpoints"):
        for _ in range(int(written * DISK_BYTES / BATCH_BYTES)):
            site.write(state, site.random.sample(range(len(site.rows)), BATCH_BYTES // size))
            await site.settle(state, monitor)
            assert not monitor.alarms


@pytest.mark.parametrize("is_old", [False, True])
async def test_an_alarm_ends_without_room_for_a_copy_of_the_tables_or_of_an_old_blob_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_old: bool
) -> None:
    site = Site(tmp_path, monkeypatch, 0)
    site.fill(tables=0.2, blobs=0.2, is_old=is_old)
    site.disk_bytes -= site.free() - MIN_FREE_BYTES * 9 // 10
    async with site.running() as (state, monitor):
        assert monitor.alarms
        batch = Batch()
        for key, size in site.rows[:]:
            if size >= options.MIN_BLOB_BYTES and site.random.random() < (0.9 if is_old else 0.3):
                batch.delete(Family.VALUE, key)
                site.rows.remove((key, size))
        state.write(batch)
        await eventually(lambda: not monitor.alarms)
