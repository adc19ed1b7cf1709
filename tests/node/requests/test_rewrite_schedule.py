"""Tests when the `SpaceMonitor` rewrites files, with generated loads on a model of a disk."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from random import Random

import pytest

from kvorum.limits import MIB
from kvorum_node.raft.types import NodeId
from kvorum_node.requests import space
from kvorum_node.requests.space import Bounds, SpaceMonitor
from kvorum_node.storage import rewrites
from kvorum_node.storage.data_directory import Identity, Storage
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually

DISK_MIB = 4096
MIN_FREE_MIB = 256
STEP_MIB = 90
"""The free space that a rewrite needs in order to begin, beyond the space that it must keep."""


class Disk:
    """Has live data and garbage. A rewrite frees all garbage, if it has the room for a step."""

    used = 0

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch, room_mib: int) -> None:
        self.live_mib = DISK_MIB - MIN_FREE_MIB - room_mib
        self.garbage_mib = self.rewrites = 0
        self._path, self._monkeypatch = path, monkeypatch
        monkeypatch.setattr(space, "PERIOD_SECONDS", 0.001)
        monkeypatch.setattr(rewrites, "RECLAIM_SECONDS", 10 * DEADLINE_SECONDS)
        monkeypatch.setattr(space, "disk_usage", lambda _: self)

    @property
    def free(self) -> int:
        return (DISK_MIB - self.live_mib - self.garbage_mib) * MIB

    async def _reclaim(self, _: object, **__: bool) -> None:
        self.rewrites += 1
        if self.monitor.alarms or self.free >= (MIN_FREE_MIB + STEP_MIB) * MIB:
            self.garbage_mib = 0

    @asynccontextmanager
    async def monitored(self, *, has_full_namespace: bool = False) -> AsyncGenerator[None]:
        with closing(Storage.open(self._path, Identity("test", NodeId(1)), fsync=False)) as storage:
            self.monitor = SpaceMonitor(
                "n1",
                storage,
                Bounds(min_free_bytes=MIN_FREE_MIB * MIB),
                changed=lambda: None,
                over_quota=lambda: [storage.state] if has_full_namespace else [],
            )
            self._monkeypatch.setattr(self.monitor, "reclaim", self._reclaim)
            self._monkeypatch.setattr(
                storage.state, "size_bytes", lambda: DISK_MIB * MIB - self.free
            )
            with closing(self.monitor):
                task = asyncio.create_task(self.monitor.run())
                try:
                    await self.measurements()
                    yield
                finally:
                    await cancel(task)

    async def measurements(self, count: int = 5) -> None:
        for _ in range(count):
            await eventually(lambda before=self.monitor.space: self.monitor.space is not before)


@pytest.mark.parametrize("has_full_namespace", [False, True])
@pytest.mark.parametrize("seed", range(3))
async def test_a_rewrite_begins_while_it_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, *, has_full_namespace: bool
) -> None:
    random = Random(seed)
    room_mib = random.randint(120, 170) * (seed + 1)
    disk = Disk(tmp_path, monkeypatch, room_mib)
    async with disk.monitored(has_full_namespace=has_full_namespace):
        for _ in range(30):
            disk.garbage_mib += random.randint(1, room_mib // 8)
            await disk.measurements()
            assert not disk.monitor.alarms


@pytest.mark.parametrize("seed", range(3))
async def test_only_a_store_that_stays_full_waits_for_its_next_rewrite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random = Random(seed)
    disk = Disk(tmp_path, monkeypatch, room_mib=1000)
    async with disk.monitored():
        for _ in range(10):
            # Both amounts use more than half of the room, and the larger one starts an alarm.
            disk.garbage_mib = random.choice((600, 1100))
            await eventually(lambda: not disk.garbage_mib)
            await disk.measurements()
        disk.live_mib, before = disk.live_mib + 1100, disk.rewrites
        await disk.measurements(30)
        assert disk.monitor.alarms
        assert disk.rewrites == before + 1


@pytest.mark.parametrize("room_mib", [50, 100, 130, 1000])
async def test_a_store_that_hardly_grows_is_not_rewritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room_mib: int
) -> None:
    disk = Disk(tmp_path, monkeypatch, room_mib)
    async with disk.monitored():
        for _ in range(5):
            disk.live_mib += 1
            await disk.measurements()
        assert disk.rewrites == 0


@pytest.mark.parametrize("seed", range(3))
async def test_only_growth_causes_a_rewrite_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random = Random(seed)
    room_mib = random.randint(400, 1000)
    disk = Disk(tmp_path, monkeypatch, room_mib)
    for _ in range(6):
        disk.garbage_mib, before = random.randint(0, room_mib // 2), disk.rewrites
        async with disk.monitored():
            disk.live_mib += random.randint(0, 3)
            await disk.measurements()
            assert disk.rewrites == before
            # The node cannot know its older garbage, so it does not wait for half of the room.
            disk.garbage_mib += (room_mib - disk.garbage_mib) // 8
            await eventually(lambda: not disk.garbage_mib)
            await disk.measurements()
            disk.garbage_mib = room_mib // 4
            await disk.measurements()
            assert disk.rewrites == before + 1
