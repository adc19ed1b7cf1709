"""Turns a state of a backup into the first database of a group, on a running node.

Rules:
- A failure never stops the node, because the database belongs to no replica yet.
- Work that waits for the disk runs in the thread that also deletes databases. A database is thus
  deleted after the last write of a cancelled restore.
- All other work runs in short steps of the event loop.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import closing
from hashlib import blake2b
from typing import Final

from kvorum._base.protocol.snapshot_file import CHECKSUM_BYTES, FILES, ROWS, format_of
from kvorum.errors import InvalidArgument
from kvorum_node.group.snapshots import check
from kvorum_node.group.snapshots.adoption import forget_cluster
from kvorum_node.group.snapshots.received_files import ReceivedFiles
from kvorum_node.group.snapshots.revisions import skip_used_revisions
from kvorum_node.machine import Machine, SnapshotDamaged
from kvorum_node.machine.snapshot import MAX_UNSYNCED_BYTES
from kvorum_node.pacing import run_in_slices
from kvorum_node.raft.types import GroupId, Index
from kvorum_node.storage.checkpoint import CheckpointDamaged
from kvorum_node.storage.state_database import DatabaseId, Databases
from kvorumpb.v1.cluster_pb2 import BackupHeader, BackupTrailer, SaveSnapshotResponse

_MAX_POSITION: Final = 2**62
"""A higher index, term or revision could overflow when the group continues."""


class IncomingState:
    """The state of one group. It is a check.Source."""

    def __init__(
        self,
        group: GroupId,
        databases: Databases,
        files: ReceivedFiles,
        admit: Callable[[int], None],
    ) -> None:
        """`admit` is called after each pause, with the bytes to write next. It may raise."""
        self.header = BackupHeader()
        self.trailer = BackupTrailer()
        self._database = DatabaseId(group, 0)
        self._databases = databases
        self._files = files
        self._admit = admit

    async def receive(self, parts: AsyncIterator[SaveSnapshotResponse]) -> None:
        """Store the next state of `parts` durably, and check it.

        Raises:
            InvalidArgument: the parts are incomplete or damaged.
            DataDirectoryMismatch: a newer version has saved them.
            StorageError: the disk has failed.
        """
        header = self.header = (await anext(parts, SaveSnapshotResponse())).header
        positions = header.index, header.term, header.revision + 1
        if not all(0 < position < _MAX_POSITION for position in positions):
            raise self.damaged("a state does not begin with a valid header")
        if format_of(header) not in (ROWS, FILES):
            raise self.damaged(f"this version does not know the format {header.format}")
        self._admit(header.estimated_bytes)
        try:
            store = self._store_files if format_of(header) == FILES else self._store_rows
            machine = await store(self._chunks(parts))
        except (CheckpointDamaged, SnapshotDamaged) as error:
            raise self.damaged(str(error)) from error
        engine = self._databases.open(self._database)
        machine.forget_origin()
        skip_used_revisions(machine)
        forget_cluster(engine)
        await self._in_thread(engine.sync)
        if machine.rules:  # the hashes of the tokens must also leave the files
            await self._in_thread(engine.reclaim)

    def damaged(self, what: str) -> InvalidArgument:
        return InvalidArgument(f"the backup cannot be restored: {what}")

    async def _chunks(self, parts: AsyncIterator[SaveSnapshotResponse]) -> AsyncIterator[bytes]:
        content = blake2b(digest_size=CHECKSUM_BYTES)
        while (part := await anext(parts, SaveSnapshotResponse())).HasField("chunk"):
            chunk = part.chunk
            self._admit(len(chunk))
            content.update(chunk)
            yield chunk
        self._admit(0)
        self.trailer = part.trailer
        if self.trailer.checksum != content.digest():
            raise self.damaged("a state is incomplete, or does not match its checksum")

    async def _store_files(self, chunks: AsyncIterator[bytes]) -> Machine:
        writer = await self._in_thread(self._databases.receive, self._database, 0)
        async for chunk in chunks:
            await self._in_thread(writer.write, chunk)
        await self._in_thread(writer.finish)
        await self._in_steps(check.check_written_files(self, writer.path))
        machine = self._open()
        check.compare_position(self, machine)
        return machine

    async def _store_rows(self, chunks: AsyncIterator[bytes]) -> Machine:
        machine, engine = self._open(), self._databases.open(self._database)
        staging, index = machine.stage_snapshot(), Index(self.header.index)
        async for chunk in chunks:
            staging.write(chunk)
            await asyncio.sleep(0)
            if staging.unsynced_bytes >= MAX_UNSYNCED_BYTES:
                await self._in_thread(engine.sync)
                staging.synced()
        staging.finish(index)
        machine.install(index)
        await self._in_thread(engine.sync)
        await self._in_steps(check.check_written_rows(self, machine))
        return machine

    def _open(self) -> Machine:
        return Machine(self._databases.open(self._database), self._database.group)

    async def _in_steps(self, steps: Generator[int]) -> None:
        with closing(steps):
            await run_in_slices(steps, after_pause=lambda: self._admit(0))

    async def _in_thread[T, *Arguments](
        self, work: Callable[[*Arguments], T], *values: *Arguments
    ) -> T:
        self._admit(0)
        result = await self._files.in_thread(work, *values)
        self._admit(0)
        return result
