"""The state database of a group, which the files of a snapshot can replace as a whole.

Each group has its own database, and all groups share the log. The first database of a group has the
number 0. A database that was received as files has the index of its snapshot as its number.

    staged  ──the core accepts the snapshot──▶  current  ──the next snapshot──▶  replaced
       └──the transfer fails, or the core refuses it──▶  deleted  ◀──its last scan ends──┘

Rules:

- The log names the current database. The batch that resets the log for a snapshot also changes this
  name, so log and state fit together after every crash.
- A staged database must be durable before that batch. A replaced one may be deleted after it.
- A database is never renamed, because RocksDB opens its files by path. The old and the new database
  can therefore be open at the same time, and scans of the old one continue.
- At the start, all databases that the log does not name are deleted.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from kvorum.errors import StorageError
from kvorum_node.raft.types import GroupId, Index
from kvorum_node.storage import layout
from kvorum_node.storage.checkpoint import CheckpointDamaged, CheckpointUnavailable, Throttle
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.memory import MemoryEngine


class DatabaseId(NamedTuple):
    group: GroupId
    number: int


FIRST: Final = DatabaseId(GroupId(1), 0)
"""The database that is created with a data directory."""


class Files(Protocol):
    """The files of a database at one moment: see checkpoint.Checkpoint."""

    @property
    def path(self) -> Path: ...
    @property
    def size_bytes(self) -> int: ...
    def chunks(self, throttle: Throttle, offset: int = 0) -> AsyncGenerator[bytes]: ...


class FileWriter(Protocol):
    """Stores the chunks of `Files`: see checkpoint.CheckpointWriter."""

    @property
    def path(self) -> Path: ...
    def write(self, chunk: bytes) -> None: ...
    def finish(self) -> None: ...


MAY_FIT_LATER: Final = "so it may fit after their end"
"""Ends the refusal of a snapshot that only has to wait. Leaders recognize it by this text."""


class Databases(Protocol):
    """The state databases of a node. `receive` and `delete` may run in another thread."""

    def open(self, database: DatabaseId) -> Engine:
        """Open a database, or return its open engine. Raises StorageError."""

    def damage_mark(self, database: DatabaseId) -> Path | None:
        """The file whose existence marks the database as damaged. None if it has no folder."""

    def checkpoint(self, engine: Engine) -> AbstractAsyncContextManager[Files]:
        """See checkpoint.Checkpoint.take."""

    def receive(self, database: DatabaseId, needed_bytes: int, reserved: int = 0) -> FileWriter:
        """Start to write the files of a new database. Other snapshots still need `reserved` bytes.

        Raises:
            StorageError: less than the sum of both is free, or the disk has failed.
            CheckpointDamaged: this node cannot use files.
        """

    def delete(self, database: DatabaseId) -> None:
        """Close a database, and delete it as far as possible. It does not have to exist."""

    def delete_others(self, current: DatabaseId) -> None:
        """Delete all other databases of the group. None of them may be open."""

    def delete_group(self, group: GroupId) -> None:
        """Close all databases of a group, and delete them durably. Raises StorageError."""


class StateDatabase:
    """The current database of one group, and the one that may replace it."""

    def __init__(self, group: GroupId, log: Engine, databases: Databases) -> None:
        """Open the database that the log names. Raises StorageError."""
        key = layout.database_key(group)
        stored = log.get(Family.LOG, key)
        self.id = DatabaseId(group, 0 if stored is None else layout.decode_number(key, stored))
        self.engine = databases.open(self.id)
        """The current engine. It can change whenever the event loop runs."""
        self.databases = databases
        self._staged: tuple[DatabaseId, Engine] | None = None
        databases.delete_others(self.id)
        mark = databases.damage_mark(self.id)
        self.is_damaged = mark is not None and mark.exists()
        """Whether a read has found damage in the current database, also before a restart."""

    def mark_damaged(self, *, is_lasting: bool) -> None:
        """Mark the database as damaged. Only permanent damage is also recorded in a file.

        If this file is lost, the next read that finds the damage creates it again.
        """
        self.is_damaged = True
        with suppress(OSError, StorageError):
            if is_lasting and (mark := self.databases.damage_mark(self.id)) is not None:
                mark.touch()

    @asynccontextmanager
    async def checkpoint(self) -> AsyncIterator[Files]:
        """The files of the state at the start of the block. Raises like Checkpoint.take."""
        engine, files = self.engine, None
        async with AsyncExitStack() as stack:
            try:
                files = await stack.enter_async_context(self.databases.checkpoint(engine))
            except StorageError:
                if engine is self.engine:  # a replaced engine may have been closed
                    raise
            if files is None or engine is not self.engine:
                raise CheckpointUnavailable("a snapshot has replaced the state")
            yield files

    def stage(self, database: DatabaseId) -> None:
        """Let a durable database replace the current one if the core accepts its snapshot."""
        self._staged = database, self.databases.open(database)

    def unstage(self) -> DatabaseId | None:
        """Forget the staged database, if there is one. The caller deletes it."""
        staged, self._staged = self._staged, None
        return None if staged is None else staged[0]

    def save_name(self, batch: Batch, snapshot: Index) -> None:
        """Add the name of the staged database, if there is one, to the reset of the log."""
        if self._staged is not None:
            database, _ = self._staged
            if database.number != snapshot:
                raise AssertionError(f"{database} is staged instead of the state at {snapshot}")
            key = layout.database_key(database.group)
            batch.put(Family.LOG, key, layout.encode_number(key, database.number))

    def switch(self) -> bool:
        """Make the staged database current, once its name is durable. False if there is none."""
        if self._staged is None:
            return False
        (self.id, self.engine), self._staged = self._staged, None
        self.is_damaged = False
        return True


class MemoryDatabases:
    """Databases in memory. They have no files, so each group keeps its first one."""

    def __init__(self, engines: Mapping[GroupId, Engine] | None = None) -> None:
        self._engines = dict(engines or {})

    def open(self, database: DatabaseId) -> Engine:
        return self._engines.setdefault(database.group, MemoryEngine())

    def damage_mark(self, database: DatabaseId) -> None:
        del database

    def checkpoint(self, engine: Engine) -> AbstractAsyncContextManager[Files]:
        del engine
        raise CheckpointUnavailable("the state is in memory")

    def receive(self, database: DatabaseId, needed_bytes: int, reserved: int = 0) -> FileWriter:
        del database, needed_bytes, reserved
        raise CheckpointDamaged("a state in memory cannot use files")

    def delete(self, database: DatabaseId) -> None:
        pass

    def delete_others(self, current: DatabaseId) -> None:
        pass

    def delete_group(self, group: GroupId) -> None:
        if group in self._engines:
            self._engines.pop(group).close()

    def close(self) -> None:
        for engine in self._engines.values():
            engine.close()
