"""What two nodes exchange for a snapshot: a header, chunks with checksums, and the outcome."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from zlib import crc32

from kvorum_node.machine.snapshot import SnapshotReader
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import GroupId, Index, NodeId, Position, Term
from kvorum_node.storage.state_database import MAY_FIT_LATER


@dataclass(frozen=True, slots=True)
class Header:
    """Describes a snapshot, its sender and its recipient."""

    group: GroupId
    sender: NodeId
    recipient: NodeId
    term: Term
    """The term of the leader that sends it."""

    last: Position
    """The last entry that was applied to the state."""

    configuration: Configuration
    """The configuration at that entry."""

    files_bytes: int = 0
    """The size of the files in the stream (storage/checkpoint.py). 0 if it has rows instead."""

    transfer: int = 0
    """Distinguishes the transfers of one term. 0 if the sender cannot continue this transfer."""

    continues: bool = False
    """Whether the chunks follow those that the recipient has from earlier streams."""


@dataclass(frozen=True, slots=True)
class Chunk:
    data: bytes
    checksum: int
    """CRC32 of all data up to and including this chunk."""

    last: bool = False


@dataclass(frozen=True, slots=True)
class Reading:
    """How far the recipient has read the files."""

    steps: int = 0
    """Grows as long as the recipient makes progress."""


@dataclass(frozen=True, slots=True)
class Incomplete:
    """The answer to a stream that ends before the transfer, if the transfer can continue."""

    offset: int
    """The size of the data that the recipient has."""

    reading: Reading | None = None
    """Present if the recipient has all chunks."""


class SnapshotFailed(Exception):
    """The snapshot was not delivered or not accepted. The message contains the reason."""


class Interrupted(SnapshotFailed):
    """The stream has broken or stalled. The recipient may still have the data that has arrived."""


class FilesRefused(SnapshotFailed):
    """The recipient cannot use the files, because they are damaged or too new. Send rows."""


class CannotStore(SnapshotFailed):
    """The disk of the recipient has no room for the files, or has failed. Retry much later."""

    @property
    def is_temporary(self) -> bool:
        """Whether other snapshots use the room. This is no sign that the disk is too small."""
        return str(self).endswith(MAY_FIT_LATER)


type Stream = Callable[[NodeId, Header, AsyncIterator[Chunk]], Awaitable[Index | Incomplete]]
"""Sends a snapshot to a node, and returns the result of `Snapshots.receive` there.

It takes the next chunk only when the recipient has room for it. It raises Interrupted if the
stream breaks, and another SnapshotFailed if the recipient refuses the snapshot."""


async def checked(chunks: AsyncIterator[Chunk]) -> AsyncGenerator[bytes]:
    """The data of the chunks. Raises SnapshotFailed if it is damaged or incomplete."""
    checksum = 0
    async for chunk in chunks:
        checksum = crc32(chunk.data, checksum)
        if checksum != chunk.checksum:
            raise SnapshotFailed("it was damaged during the transfer")
        yield chunk.data
        if chunk.last:
            return
    raise SnapshotFailed("the stream ended before the snapshot was complete")


async def row_chunks(reader: SnapshotReader) -> AsyncGenerator[bytes]:
    """The data of a state that is sent as rows, to a follower or as a backup."""
    now = asyncio.get_running_loop().time
    while True:
        started = now()
        data = reader.chunk()
        # Reading takes some milliseconds. Leave at least the same time to other work.
        await asyncio.sleep(now() - started)
        if not data:
            return
        yield data
