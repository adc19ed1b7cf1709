"""The state databases of a simulated machine, and their files.

This module replaces storage/state_folders.py and storage/checkpoint.py. The choice of the current
database (storage/state_database.py) and the steps of a transfer are the real code.

Each database has its own Disk. Its files are the pickled rows. Until the host is healed, these
things happen at random: a checkpoint cannot be taken, or has a damaged row that only `check_files`
notices; there is no room for received files; a deleted database returns after a crash.
"""

import asyncio
import pickle
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from kvorum.errors import StorageError
from kvorum_node.raft.types import GroupId
from kvorum_node.storage import layout
from kvorum_node.storage.checkpoint import CheckpointUnavailable, Throttle
from kvorum_node.storage.engine import Engine, Family
from kvorum_node.storage.state_database import FIRST, DatabaseId
from tools.sim.world.disk import Disk, DiskEngine

FAULT_CHANCE: Final = 0.1
DAMAGE_CHANCE: Final = 0.3
CHUNKS: Final = 3
SCANS: Final = (0, 0, 3, 100, 300)
"""How often a replaced database may report open scans, as it does during a backup."""
_OF_THE_SENDER: Final = {
    Family.META + layout.clock_key(layout.STATE_GROUP): b"foreign",
    Family.META + layout.staged_key(layout.STATE_GROUP): bytes(8),
}
"""Rows in every checkpoint that do not belong to the state. A recipient must delete them."""


@dataclass(frozen=True, slots=True)
class Files:
    data: bytes
    path: Path = Path()

    @property
    def size_bytes(self) -> int:
        return len(self.data)

    async def chunks(self, throttle: Throttle, offset: int = 0) -> AsyncGenerator[bytes]:
        size = self.size_bytes // CHUNKS + 1
        for start in range(offset, self.size_bytes, size):
            await throttle.wait(size)
            yield self.data[start : start + size]


class Writer:
    """Fills an empty disk when all files have arrived."""

    def __init__(self, disk: Disk, *, is_full: bool) -> None:
        self.path = Path()
        self._disk = disk
        self._is_full = is_full
        self._data = b""

    def write(self, chunk: bytes) -> None:
        if self._is_full and self._data:
            raise StorageError("simulated: no space left for the files")
        self._data += chunk

    def finish(self) -> None:
        rows, self._disk.is_damaged = pickle.loads(self._data)
        self._disk.content, self._disk.synced = rows, dict(rows)


class StateDisks:
    """The `Databases` of a host. They outlive its processes."""

    def __init__(self, random: Random, report: Callable[[str], None]) -> None:
        self.current: dict[GroupId, Disk] = {}
        """The database that each group uses. Faults only affect these."""
        self.has_faults = True
        self.deletes_group: Callable[[GroupId], None] = lambda group: None
        self.ballast_bytes: Callable[[GroupId], int] = lambda group: 0
        self._random = random
        self._report = report
        self._disks = {FIRST: Disk()}
        self._deleted: dict[DatabaseId, Disk] = {}
        self._engines: dict[DatabaseId, DiskEngine] = {}
        self._used: list[Disk] = []
        """All disks that the process has opened."""

    @property
    def groups(self) -> set[GroupId]:
        """The groups that have a database."""
        return {database.group for database in self._disks}

    @property
    def has_failed(self) -> bool:
        return any(disk.failed for disk in self._used)

    def switch_to(self, database: DatabaseId) -> Disk:
        """The process has made this database current."""
        old, new = self.current[database.group], self._disks.get(database)
        if new is None:
            self._report(f"databases: {database} was deleted, although it is current")
            return old
        if new is not old:
            if _OF_THE_SENDER.items() & new.synced.items():
                self._report(f"databases: after a crash, {database} has rows of its sender")
            self.current[database.group], new.failed = new, old.failed
            old.fail_sync = old.fail_write = False
            old.scans = self._random.choice(SCANS)
        return new

    def crash(self, random: Random) -> int:
        """Like Disk.crash. Each database loses another part of its unsynced data."""
        lost = sum(disk.crash(random) for disk in self._disks.values())
        returning = {name: disk for name, disk in self._deleted.items() if self._strikes()}
        self._disks = returning | self._disks
        self.current, self._deleted, self._engines, self._used = {}, {}, {}, []
        return lost

    # Methods of Databases.

    def open(self, database: DatabaseId) -> Engine:
        if database not in self._disks:
            if database.number or database == FIRST:
                raise StorageError(f"{database} does not exist")
            self._disks[database] = Disk()
        if database not in self._engines:
            self._disks[database].ballast_bytes = self.ballast_bytes(database.group)
            self._engines[database] = self._disks[database].open()
            self._used.append(self._disks[database])
        return self._engines[database]

    @asynccontextmanager
    async def checkpoint(self, engine: Engine) -> AsyncIterator[Files]:
        assert isinstance(engine, DiskEngine)
        await asyncio.get_running_loop().run_in_executor(None, int)  # as long as a flush
        if self._strikes():
            raise CheckpointUnavailable("simulated: the disk is full")
        rows = engine.disk.content | _OF_THE_SENDER
        records = [key for key in rows if key.startswith(Family.DATA)]
        is_damaged = bool(records) and self._strikes(DAMAGE_CHANCE)
        if is_damaged:
            del rows[self._random.choice(records)]
        yield Files(pickle.dumps((rows, is_damaged)))

    def receive(self, database: DatabaseId, needed_bytes: int, reserved: int = 0) -> Writer:
        del needed_bytes, reserved
        if database in self._disks:
            raise AssertionError(f"{database} was not deleted")
        disk = self._disks[database] = Disk()
        return Writer(disk, is_full=self._strikes())

    def delete(self, database: DatabaseId) -> None:
        if database in self._engines:
            self._engines.pop(database).close()
        if database in self._disks:
            self._deleted[database] = self._disks.pop(database)

    def damage_mark(self, database: DatabaseId) -> None:
        """Simulated databases have no folders."""

    def delete_others(self, current: DatabaseId) -> None:
        self.current[current.group] = self._disks[current]
        for database in tuple(self._disks):
            if database.group == current.group and database != current:
                self.delete(database)

    def delete_group(self, group: GroupId) -> None:
        self.deletes_group(group)
        self.current.pop(group, None)
        for database in (*self._disks, *self._deleted):
            if database.group == group:
                self.delete(database)
                self._deleted.pop(database, None)

    def close(self) -> None:
        """A simulated process always ends with `crash`."""

    def _strikes(self, chance: float = FAULT_CHANCE) -> bool:
        return self.has_faults and self._random.random() < chance
