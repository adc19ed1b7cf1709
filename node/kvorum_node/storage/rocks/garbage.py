"""Decides when the disk space of deleted history (garbage) is worth freeing.

Freeing it rewrites the live data beside it, which costs about as much for little garbage as for
much. The amount of garbage therefore decides, and never the time. Disk writes then follow the load
instead of the size of the state. Deleted records are no garbage while they are in the history.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final
from zlib import crc32

from kvorum.errors import StorageError
from kvorum.limits import KIB, MIB
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.memory_budget import DEFAULT_WRITE_BUFFER_BYTES

GARBAGE_SHARE: Final = 0.2
"""Freeing this share of some files rewrites four bytes for each freed byte."""
MIN_FLUSH_BYTES: Final = 256 * KIB
MAX_FLUSH_BYTES: Final = DEFAULT_WRITE_BUFFER_BYTES
"""The bounds for the garbage that causes a flush. Until the flush, scans read the garbage."""
QUOTA_SHARE: Final = 0.05
"""The write buffer may use this share of a quota. RocksDB merges its files after four flushes."""
CHEAP_BLOB_BYTES: Final = 8 * DEFAULT_WRITE_BUFFER_BYTES
"""Blob files of this total size may be copied after each flush, whatever garbage they have."""

_FAMILIES: Final = (Family.KEYS, Family.VALUE)
_SAMPLE_ROWS: Final = 4
_SAMPLE_BYTES: Final = MIB
"""The sample of a family ends after this many rows or bytes."""
_ROW_BYTES: Final = 128
"""The approximate size of the key of a row, of its event, and of their tombstones."""


def is_worth_flushing(garbage_bytes: int, data_bytes: int) -> bool:
    """RocksDB compacts files with many deletes, but it ignores the deletes in its write buffer."""
    return garbage_bytes >= min(max(GARBAGE_SHARE * data_bytes, MIN_FLUSH_BYTES), MAX_FLUSH_BYTES)


def wastes_quota(unflushed_bytes: int, quota_bytes: int) -> bool:
    """A write buffer keeps all versions of a row, also those without history, as after a touch."""
    return unflushed_bytes >= max(QUOTA_SHARE * quota_bytes, MIN_FLUSH_BYTES)


def is_worth_copying(garbage_bytes: int, blob_bytes: int) -> bool:
    """RocksDB would copy the older blob files in each compaction, even those without garbage."""
    return blob_bytes <= CHEAP_BLOB_BYTES or garbage_bytes >= GARBAGE_SHARE * blob_bytes


def estimate_garbage(batch: Batch, get: Callable[[Family, bytes], bytes | None]) -> int:
    """The uncompressed bytes of history that a batch deletes. Call this before it is written.

    A delete does not tell the size of its row. Reading all rows could take seconds, so this
    function reads a sample.
    """
    total = 0
    for family in _FAMILIES:
        if keys := [key for deleted, key in batch.deletes if deleted is family]:
            rows = size = 0
            for key in sorted(keys, key=crc32)[:_SAMPLE_ROWS]:
                if size < _SAMPLE_BYTES:
                    rows += 1
                    with suppress(StorageError):  # A damaged value must not prevent its deletion.
                        size += len(get(family, key) or b"")
            total += len(keys) * (_ROW_BYTES + size // rows)
    return total
