"""The folders of the state databases in a data directory (see state_database.py).

    state/              database 0 of group 1. Directories of format 1 have only this one
    states/1/812/       database 812 of group 1
    .../DAMAGED         an empty file in a database in which a read has found damage
    checkpoints/        hard links to the files that are being sent; deleted at each start

All databases share one memory budget, also while a group has two of them open.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from pathlib import Path
from shutil import disk_usage, rmtree

from kvorum._base.platform.system import sync_directory
from kvorum.errors import StorageError
from kvorum_node.raft.types import GroupId
from kvorum_node.storage import checkpoint
from kvorum_node.storage.checkpoint import Checkpoint, CheckpointWriter
from kvorum_node.storage.directory_lock import Reach, reporting
from kvorum_node.storage.engine import Engine
from kvorum_node.storage.file_budget import FileBudget
from kvorum_node.storage.memory_budget import EngineBudget
from kvorum_node.storage.rocks import RocksEngine, Role, SharedMemory
from kvorum_node.storage.state_database import FIRST, MAY_FIT_LATER, DatabaseId


class StateFolders:
    """The `Databases` of a locked data directory."""

    def __init__(
        self,
        first: Path,
        others: Path,
        checkpoints: Path,
        budget: EngineBudget,
        *,
        create_first: bool,
        raise_format: Callable[[], None],
        reach: Reach,
    ) -> None:
        """`raise_format` is called before a database in the folder `others` is used."""
        self._first, self._others = first, others
        self._checkpoints = checkpoints
        self._memory = SharedMemory(budget)
        self._create_first = create_first
        self._raise_format = raise_format
        self._engines: dict[DatabaseId, Engine] = {}
        self._reach = reach
        checkpoint.delete(self._checkpoints, reach)

    def open(self, database: DatabaseId) -> Engine:
        if database not in self._engines:
            create = self._create_first
            if database != FIRST:
                # If a first database is missing, the group replays its log or refuses to start.
                create = database.number == 0
                self._make_parent(database)
                self._raise_format()
            replicas = {one.group for one in (*self._engines, database)} - {FIRST.group}
            shares = FileBudget.raised_for(len(replicas))
            files = None if database.group == FIRST.group else shares.replica_files
            self._engines[database] = RocksEngine.open(
                self._path(database),
                Role.STATE,
                create=create,
                budget=self._memory,
                max_files=files,
                reach=self._reach,
            )
        return self._engines[database]

    def damage_mark(self, database: DatabaseId) -> Path:
        return self._reach(self._path(database) / "DAMAGED")

    def checkpoint(self, engine: Engine) -> AbstractAsyncContextManager[Checkpoint]:
        return Checkpoint.take(engine, self._checkpoints, self._reach)

    def receive(
        self, database: DatabaseId, needed_bytes: int, reserved: int = 0
    ) -> CheckpointWriter:
        free_bytes = self._make_parent(database)
        if free_bytes < needed_bytes + reserved:
            others = f". Running snapshots need {reserved:,} more, {MAY_FIT_LATER}"
            raise StorageError(
                f"the disk has {free_bytes:,} free bytes, and the snapshot needs {needed_bytes:,}"
                f" including min_free_bytes{others if reserved else ''}"
            )
        return CheckpointWriter(self._path(database), self._reach)

    def delete(self, database: DatabaseId) -> None:
        engine = self._engines.pop(database, None)
        if engine is not None:
            with suppress(StorageError):  # its data is not needed any more
                engine.close()
        checkpoint.delete(self._path(database), self._reach)

    def delete_others(self, current: DatabaseId) -> None:
        others = set(self._others.glob(f"{current.group}/*"))
        if current.group == FIRST.group:
            others.add(self._first)
        for path in others - {self._path(current)}:
            checkpoint.delete(path, self._reach)

    def delete_group(self, group: GroupId) -> None:
        for database in tuple(self._engines):
            if database.group == group:
                self.delete(database)
        folder = self._others / str(group)
        with reporting("delete", folder):
            if (reached := self._reach(folder)).exists():
                rmtree(reached)
                sync_directory(reached.parent)

    def close(self) -> None:
        with ExitStack() as engines:
            while self._engines:
                engines.callback(self._engines.popitem()[1].close)

    def _path(self, database: DatabaseId) -> Path:
        if database == FIRST:
            return self._first
        return self._others / str(database.group) / str(database.number)

    def _make_parent(self, database: DatabaseId) -> int:
        """Create the folder of the group durably. Returns the free bytes of its disk."""
        parent = self._path(database).parent
        with reporting("create", parent):
            for folder in map(self._reach, (self._others, parent)):
                if not folder.exists():
                    folder.mkdir()
                    sync_directory(folder.parent)
            return disk_usage(parent).free
