"""Turns the files of a snapshot into a second state database, and deletes replaced databases.

    write the files, and sync them  ->  open them  ->  read all rows  ->  remove the sender's rows

Rules:
- A failure in these steps never stops the node, because the files are not its state yet.
- The checksums of the transfer do not show damage on the disk of the sender. All rows are therefore
  read once, so that RocksDB checks its own checksums. Otherwise, damage would spread to each new
  member.
- One thread writes and deletes all files, in the order of the requests. A folder is thus deleted
  after the last write of a cancelled transfer, and before the next transfer creates it again.
- A single snapshot may use all room, because its member cannot catch up otherwise. Several at a
  time use at most half of it. The rest is for writes: a full disk would stop them in all groups.
- A snapshot uses its room until the database that it replaces is deleted. Only a refusal after that
  shows that the disk is too small.
- Only opening the database blocks the event loop while it waits for the disk. The files are synced
  before, so that this takes a few small syncs.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from kvorum._base.platform.os_threads import WorkerThread
from kvorum.errors import StorageError
from kvorum_node.group.group import Group
from kvorum_node.group.snapshots.stream import CannotStore, FilesRefused, Header, Reading
from kvorum_node.machine import Machine
from kvorum_node.pacing import run_in_slices
from kvorum_node.raft.types import GroupId
from kvorum_node.storage.checkpoint import CheckpointDamaged
from kvorum_node.storage.engine import REPLACE_NODE, Engine
from kvorum_node.storage.state_database import DatabaseId, Databases, FileWriter

_SCANS_POLL_SECONDS: Final = 0.1


class ReceivedFiles:
    """The databases that the groups of a node receive, and those that they have replaced."""

    def __init__(self, databases: Databases, *, min_free_bytes: int) -> None:
        """Files are refused unless `min_free_bytes` remain free on the disk."""
        self.reading: dict[GroupId, Reading] = {}
        """How far each group has read the files that it is receiving, or has last received."""
        self._databases = databases
        self._min_free_bytes = min_free_bytes
        self._missing_bytes: dict[DatabaseId, int] = {}
        """The space that each accepted snapshot still needs."""
        self._extra_bytes: dict[DatabaseId, int] = {}
        """The size of each database that a group has beside its current one."""
        self._accepting = asyncio.Lock()
        self._thread = WorkerThread("kvorum-snapshot-files")

    def close(self) -> None:
        """Stop the thread after the work that it has received."""
        self._thread.close()

    async def stage(self, group: Group, header: Header, data: AsyncIterator[bytes]) -> None:
        """Make the files the staged database of the group. After an error, they are deleted.

        Raises:
            CannotStore, FilesRefused: see stream.py. Errors of `data` are passed on.
        """
        database = DatabaseId(group.id, header.last.index)
        self.reading[group.id] = Reading()
        try:
            await self._write(database, header.files_bytes, data)
            await self._prepare(group, database)
            group.state.stage(database)
        except BaseException:
            self._delete(database)
            raise

    def discard_staged(self, group: Group) -> None:
        """Delete the staged database of the group, if there is one."""
        database = group.state.unstage()
        if database is not None:
            self._delete(database)

    def note_replaced(self, old: DatabaseId, new: DatabaseId) -> None:
        """Record that a group uses the database that it has received."""
        self._extra_bytes[old] = self._extra_bytes.pop(new, 0)

    def forget(self, group: GroupId) -> None:
        """Let no snapshot wait for a group whose replica was closed."""
        for database in [one for one in self._extra_bytes if one.group == group]:
            del self._extra_bytes[database]

    async def delete_after_scans(self, database: DatabaseId, engine: Engine) -> None:
        """Delete a replaced database when backups, hashes and lists no longer read it."""
        while engine.has_scans():  # noqa: ASYNC110 - scans end without a notification
            await asyncio.sleep(_SCANS_POLL_SECONDS)
        self._delete(database)

    async def delete_group(self, group: GroupId) -> None:
        """Delete all databases of a group, after the earlier work on them. Raises StorageError."""
        self.reading.pop(group, None)
        await self.in_thread(self._databases.delete_group, group)

    async def _write(self, database: DatabaseId, size: int, data: AsyncIterator[bytes]) -> None:
        try:
            writer = await self._accept(database, size)
            async for chunk in data:
                await self.in_thread(writer.write, chunk)
                self._missing_bytes[database] = size = max(0, size - len(chunk))
            await self.in_thread(writer.finish)
        except CheckpointDamaged as error:
            raise FilesRefused(str(error)) from error
        except StorageError as error:
            raise CannotStore(str(error)) from error
        finally:
            self._missing_bytes.pop(database, None)

    async def _accept(self, database: DatabaseId, size: int) -> FileWriter:
        """Reserve the space for the files. Raises like `Databases.receive`."""
        async with self._accepting:
            needed, reserved = size + self._min_free_bytes, sum(self._missing_bytes.values())
            if self._extra_bytes:
                reserved += size + sum(self._extra_bytes.values())
            writer = await self.in_thread(self._databases.receive, database, needed, reserved)
            self._missing_bytes[database] = self._extra_bytes[database] = size
        return writer

    async def _prepare(self, group: Group, database: DatabaseId) -> None:
        try:
            engine = self._databases.open(database)
            _adopt(Machine(engine, group.id), group, database.number)
            await run_in_slices(self._read(group, engine))
            await self.in_thread(engine.sync)
        except StorageError as error:  # The data of this node is intact, so it needs no remedy.
            raise FilesRefused(str(error).removesuffix(f"; {REPLACE_NODE}")) from error

    def _read(self, group: Group, engine: Engine) -> Iterator[None]:
        for steps, _ in enumerate(engine.check_files(), 1):
            self.reading[group.id] = Reading(steps)
            yield

    def _delete(self, database: DatabaseId) -> None:
        self._extra_bytes.pop(database, None)  # the thread deletes it before it accepts new files
        self.in_thread(self._databases.delete, database)

    def in_thread[T, *Arguments](
        self, work: Callable[[*Arguments], T], *values: *Arguments
    ) -> asyncio.Future[T]:
        """Run work on a database after all earlier work, and before its deletion."""
        return asyncio.get_running_loop().run_in_executor(self._thread, work, *values)


def _adopt(received: Machine, group: Group, index: int) -> None:
    """Check the position of a received state, and give it the clock of this node."""
    if received.applied != index:
        raise FilesRefused(f"the files have the state at {received.applied}, not at {index}")
    received.forget_origin()
    clock = group.machine.clock
    if clock is not None:
        received.store_clock(clock)
