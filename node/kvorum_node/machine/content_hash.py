"""A hash of the whole state of a group, computed in steps.

All replicated data is hashed, including data that no read returns, because later entries may depend
on it. The order is that of the family tags, then that of the keys. The data includes the applied
index, so only hashes at the same index can be compared. If two of them differ, one of the states is
wrong.

The hash only depends on the contents, and not on the engine, the node, the space or a library
version. Protobuf does not guarantee stable bytes, so the fields of a record are hashed as numbers
in a fixed order. All other data has a format of our own (storage/layout.py), and is hashed as
stored:

    format u8 | row*
    row    = tag u8 | key length u32 | body length u32 | key | body
    body   = the stored data; for non-empty data in DATA and KEYS, a record:
    record = revision, created revision, version, expire time, update time, each i64
             | value length u32 | metadata length u32 | value apart u8 | value | metadata
             | entry* | lease i64, unless it is 0
    entry  = name length u32 | value length u32 | unique u8 | name | value

Integers are big-endian. The lengths ensure that different contents never give the same bytes. Every
change of this format needs a new HASH_FORMAT, because nodes only compare hashes of the same format.

The hasher reads the state as it was when the hasher was created. The caller runs one step at a
time, so that the event loop can do other work in between.
"""

import struct
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from kvorum_node.machine import records
from kvorum_node.raft.types import Index
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Engine, Family
from kvorum_node.storage.layout import Space

HASH_FORMAT: Final = 1
"""Verification.format: identifies the hashed data and its format."""

DIGEST_BYTES: Final = 32

SLICE_ROWS: Final = 500
SLICE_BYTES: Final = 1024 * 1024
"""A step ends at either limit, after one to two milliseconds. A larger row is a step of its own."""

_HOLDS_RECORDS: Final = frozenset({Family.DATA, Family.KEYS})

_ROW: Final = struct.Struct(">cII")
_FIELDS: Final = struct.Struct(">qqqqqII?")
_INDEX_ENTRY: Final = struct.Struct(">II?")


@dataclass(frozen=True, slots=True)
class ContentHash:
    """The hash of the state at an index."""

    applied: Index
    revision: int
    digest: bytes
    record_count: int
    """The number of stored records, including expired records that are not deleted yet."""


class RowHasher:
    """Hashes rows, which must arrive in the order described above."""

    def __init__(self) -> None:
        self.record_count = 0
        self._hasher = blake2b(bytes([HASH_FORMAT]), digest_size=DIGEST_BYTES)

    def add(self, family: Family, key: bytes, stored: bytes) -> None:
        """Hash a row. `key` is without its space. Raises StorageError if a record is corrupt."""
        if family is Family.DATA:
            self.record_count += 1
        body = _record(key, stored) if stored and family in _HOLDS_RECORDS else [stored]
        head = _ROW.pack(family, len(key), sum(map(len, body)))
        self._hasher.update(b"".join((head, key, *body)))

    def digest(self) -> bytes:
        """The hash of all rows so far."""
        return self._hasher.digest()


class ContentHasher:
    """Hashes a state in steps. Call `close` to stop early.

    Example:

        while (content := hasher.step()) is None:
            await asyncio.sleep(0)
    """

    def __init__(self, engine: Engine, space: Space, applied: Index, revision: int) -> None:
        """Pin the contents of the space, which is at the index `applied` and at `revision`."""
        self.applied = applied
        """The index of the hashed state."""
        self._revision = revision
        # All scans start together, without a write in between, so that they see the same state.
        scans = [(family, engine.scan(family, *space.range)) for family in layout.STATE_FAMILIES]
        self._rows = ((family, key, stored) for family, scan in scans for key, stored in scan)
        self._hold = engine.hold_files()
        self._hasher = RowHasher()

    def step(self) -> ContentHash | None:
        """Hash the next part. Returns None if there may be more.

        Raises StorageError if the engine fails or a record is corrupt.
        """
        slice_bytes = 0
        for count, (family, stored_key, stored) in enumerate(self._rows, start=1):
            self._hasher.add(family, layout.without_prefix(stored_key), stored)
            slice_bytes += len(stored_key) + len(stored)
            if slice_bytes >= SLICE_BYTES or count == SLICE_ROWS:
                return None
        hasher = self._hasher
        return ContentHash(self.applied, self._revision, hasher.digest(), hasher.record_count)

    def close(self) -> None:
        """Release the pinned state in the engine."""
        self._rows.close()
        self._hold.close()


def _record(key: bytes, stored: bytes) -> list[bytes]:
    """The parts of a record, in the order in which they are hashed."""
    record = records.parse(key, stored)
    value, metadata = record.value, record.metadata
    parts = [
        _FIELDS.pack(
            record.revision,
            record.created_revision,
            record.version,
            record.expire_time_ms,
            record.update_time_ms,
            len(value),
            len(metadata),
            record.value_apart,
        ),
        value,
        metadata,
    ]
    for entry in record.index_entries:
        name = entry.index.encode()
        parts += _INDEX_ENTRY.pack(len(name), len(entry.value), entry.unique), name, entry.value
    if record.lease:  # It is shorter than any index entry, so it cannot be mistaken for one.
        parts.append(record.lease.to_bytes(8, signed=True))
    return parts
