"""Snapshots: the whole state of a group at one index, as a stream of bytes.

    snapshot = format u8 | record* | end
    record   = tag u8 | key length u32 | value length u32 | key | value
    end      = 0 u8   | 0 u32          | 8 u32            |     | record count u64

Integers are big-endian. The records are the rows of all families of the state
(layout.STATE_FAMILIES), ordered by tag and key. The tag identifies the family. The key does not
include group and space, and the value is as stored. The applied index is one of the rows, in META.
The stream can be split into chunks at any byte.

Rules:

- Reader and receiver keep at most one chunk and one record in memory, and work for a few
  milliseconds at a time.
- The reader returns the state as it was when the reader was created. The order of the rows is that
  of the content hash (content_hash.py), which can be computed at the same time.
- The received rows are written to the other space (layout.py), which is not used before it is
  complete. The last write marks it as complete. A crash can only lose the newest writes, so the
  mark proves that all rows are there.
- Only the structure of the stream is checked. The transport must detect corrupt bytes.
"""

import struct
from collections.abc import Iterator
from typing import Final

from kvorum import limits
from kvorum.errors import StorageError
from kvorum.limits import MIB
from kvorum_node.machine.applied_state import AppliedState, save_staged
from kvorum_node.machine.content_hash import RowHasher
from kvorum_node.raft.types import Index
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.layout import Space

FORMAT: Final = 1

MAX_CHUNK_RECORDS: Final = 2048
"""The maximum number of records that start in a chunk. Small records have a cost of their own."""
MAX_HASHED_CHUNK_RECORDS: Final = 512
"""The same if the records are also hashed, which takes several times as long."""
MAX_UNSYNCED_BYTES: Final = 32 * MIB
"""Sync the engine after this many bytes: a quarter of the amount at which RocksDB delays writes."""

_HEAD: Final = struct.Struct(">cII")
_COUNT: Final = struct.Struct(">Q")
_END: Final = b"\0"


class SnapshotDamaged(Exception):
    """The received data is not a complete snapshot. Discard it, and request a new one."""


class SnapshotReader:
    """Reads the state as it was when the reader was created, in chunks.

    Call `close` at the end. Until then, the engine keeps the old data.
    """

    def __init__(
        self, engine: Engine, space: Space, applied: Index, hasher: RowHasher | None = None
    ) -> None:
        """`applied` is the index of the state. The hasher hashes all data as it is read."""
        self.applied = applied
        self._hasher = hasher
        self._max_records = MAX_CHUNK_RECORDS if hasher is None else MAX_HASHED_CHUNK_RECORDS
        # All scans start together, without a write in between, so that they see the same state.
        self._scans = [
            (family, engine.scan(family, *space.range)) for family in layout.STATE_FAMILIES
        ]
        self._hold = engine.hold_files()
        self._pieces: Iterator[bytes] | None = self._stream()
        self._piece = memoryview(b"")

    def chunk(self, max_bytes: int = limits.MAX_SNAPSHOT_CHUNK_BYTES) -> bytes:
        """The next bytes of the stream, at most max_bytes. Empty at the end.

        Raises StorageError if the engine fails or was closed, or if a hashed record is corrupt.
        """
        if self._pieces is None:
            raise AssertionError("the snapshot was closed")
        parts: list[memoryview] = []
        room = max_bytes
        for _ in range(2 * self._max_records):  # Each record has up to two pieces.
            if not self._piece:
                self._piece = memoryview(next(self._pieces, b""))
            if not (self._piece and room):
                break
            part = self._piece[:room]
            parts.append(part)
            room -= len(part)
            self._piece = self._piece[len(part) :]
        return b"".join(parts)

    def close(self) -> None:
        """Release the old data in the engine. May be called twice."""
        self._scans.clear()
        self._hold.close()
        self._pieces = None
        self._piece = memoryview(b"")

    def _stream(self) -> Iterator[bytes]:
        """The stream in pieces, none of them empty."""
        yield bytes([FORMAT])
        count = 0
        for family, scan in self._scans:
            for stored_key, value in scan:
                key = layout.without_prefix(stored_key)
                if self._hasher is not None:
                    self._hasher.add(family, key, value)
                yield _HEAD.pack(family, len(key), len(value)) + key
                if value:
                    yield value
                count += 1
        yield _HEAD.pack(_END, 0, _COUNT.size) + _COUNT.pack(count)


class Staging:
    """Writes the chunks of a snapshot, in order, to an empty space.

    The object must not be used after an error. Using it after `abandon` or `finish` raises
    AssertionError.
    """

    def __init__(self, engine: Engine, space: Space) -> None:
        self.unsynced_bytes = 0
        """Bytes written since the last `synced`. Sync the engine at MAX_UNSYNCED_BYTES."""
        self._engine = engine
        self._space = space
        self._prefix = space.prefix
        self._decoder = Decoder()
        self._is_closed = False

    def write(self, chunk: bytes) -> None:
        """Write the records that the chunk completes, about 1 MiB or one larger record at a time.

        Raises:
            SnapshotDamaged: this version cannot read the stream.
            StorageError: the engine failed.
        """
        self._refuse_if_closed()
        batch, batch_bytes = Batch(), 0
        for family, key, value in self._decoder.decode(chunk):
            batch.put(family, self._prefix + key, value)
            batch_bytes += len(key) + len(value)
            if batch_bytes >= limits.MAX_SNAPSHOT_CHUNK_BYTES:
                self._write(batch, batch_bytes)
                batch, batch_bytes = Batch(), 0
        self._write(batch, batch_bytes)

    def synced(self) -> None:
        """Report that the engine was synced after the last write."""
        self.unsynced_bytes = 0

    def finish(self, applied: Index) -> None:
        """Mark the state as complete. This is durable after the next sync of the engine.

        Raises:
            SnapshotDamaged: the state is incomplete, or is not the state at `applied`.
            StorageError: the engine failed.
        """
        self._refuse_if_closed()
        self._decoder.finish()
        try:
            applied_state = AppliedState.load(self._engine, self._space)
        except StorageError as error:
            raise SnapshotDamaged(f"the snapshot has no valid index: {error}") from error
        if applied_state.applied != applied:
            raise SnapshotDamaged(
                f"the snapshot is of the state at {applied_state.applied}, not at {applied}"
            )
        batch = Batch()
        save_staged(batch, self._space.group, applied)
        self._engine.write(batch)
        self._is_closed = True

    def abandon(self) -> None:
        """Refuse further writes, because the space is used for another snapshot."""
        self._is_closed = True

    def _write(self, batch: Batch, batch_bytes: int) -> None:
        if not batch.is_empty:
            self._engine.write(batch)
            self.unsynced_bytes += batch_bytes

    def _refuse_if_closed(self) -> None:
        if self._is_closed:
            raise AssertionError("the snapshot is finished, or was replaced by another")


class Decoder:
    """Parses the records of a stream from its chunks."""

    def __init__(self) -> None:
        self._families = {bytes(family): family for family in layout.STATE_FAMILIES}
        self._arrived = bytearray()
        self._has_begun = False
        self._has_ended = False
        self._count = 0
        self._last = b""

    def decode(self, chunk: bytes) -> list[tuple[Family, bytes, bytes]]:
        """The records that the chunk completes. Raises SnapshotDamaged."""
        self._arrived += chunk
        records: list[tuple[Family, bytes, bytes]] = []
        position = self._begin()
        with memoryview(self._arrived) as view:
            while not self._has_ended and len(view) - position >= _HEAD.size:
                tag, key_bytes, value_bytes = _HEAD.unpack_from(view, position)
                if key_bytes + value_bytes > limits.MAX_MESSAGE_BYTES:
                    raise SnapshotDamaged(
                        f"record {self._count} has {key_bytes + value_bytes} bytes, and the"
                        f" maximum is {limits.MAX_MESSAGE_BYTES}"
                    )
                key_start = position + _HEAD.size
                value_start = key_start + key_bytes
                end = value_start + value_bytes
                if end > len(view):
                    break
                key, value = bytes(view[key_start:value_start]), bytes(view[value_start:end])
                if tag == _END:
                    self._end(key + value)
                else:
                    records.append((self._next_family(tag, key), key, value))
                position = end
        del self._arrived[:position]
        if self._has_ended and self._arrived:
            raise SnapshotDamaged("the snapshot goes on after its end")
        return records

    def finish(self) -> None:
        """Raise SnapshotDamaged if the end of the stream has not arrived."""
        if not self._has_ended:
            raise SnapshotDamaged(f"the snapshot breaks off after {self._count} records")

    def _begin(self) -> int:
        """The position of the first record in the received bytes, after the format byte."""
        if self._has_begun or not self._arrived:
            return 0
        if self._arrived[0] != FORMAT:
            raise SnapshotDamaged(
                f"the snapshot has format {self._arrived[0]}, and this version knows {FORMAT} alone"
            )
        self._has_begun = True
        return 1

    def _next_family(self, tag: bytes, key: bytes) -> Family:
        """The family of the next record. Records must be in order."""
        family = self._families.get(tag)
        if family is None:
            raise SnapshotDamaged(
                f"record {self._count} is of the family {tag!r}, which this version does not know"
            )
        if tag + key <= self._last:
            raise SnapshotDamaged(f"record {self._count} does not follow the one before it")
        self._last = tag + key
        self._count += 1
        return family

    def _end(self, value: bytes) -> None:
        if value != _COUNT.pack(self._count):
            raise SnapshotDamaged(
                f"the snapshot ends after {self._count} records, but states another number"
            )
        self._has_ended = True
