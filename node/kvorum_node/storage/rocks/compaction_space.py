"""Limits the copies that compactions make to the free space of the disk.

RocksDB ignores the free space: it would fill the disk, discard the copies, and free nothing.

A blob file keeps its size until compactions have copied all its remaining values. The *cutoff* is
the share of the blob files, the oldest ones, whose values a compaction copies.

A table is deleted as soon as it is replaced, unless a backup or a scan keeps it. A rewrite
therefore handles the tables in *parts*, and measures the free space before each part.
"""

import re
from collections.abc import Sequence
from pathlib import PurePath
from typing import Final, NamedTuple

from rocksdict import Rdict

REWRITE_SHARE: Final = 0.75
"""The copies of blob files may use this share of the room. The rest is for a part of the tables,
and for other writes."""
BACKGROUND_SHARE: Final = 0.25
"""The same for the compactions that RocksDB starts. They do not know the minimum of free space,
and larger copies would cause alarms. The oldest file alone may use REWRITE_SHARE."""

_BLOB_FILE: Final = re.compile(
    r"blob_file_number: (\d+) .* total_blob_bytes: (\d+) .* garbage_blob_bytes: (\d+)"
)


class BlobFile(NamedTuple):
    live_bytes: int
    garbage_bytes: int
    """The garbage that compactions have found so far."""


def blob_files(database: Rdict) -> dict[int, BlobFile]:
    """The blob files by their numbers, the oldest first."""
    found = _BLOB_FILE.findall(database.property_value("rocksdb.sstables") or "")
    files = sorted((int(number), int(size), int(garbage)) for number, size, garbage in found)
    return {number: BlobFile(size - garbage, garbage) for number, size, garbage in files}


def live_blob_bytes(database: Rdict) -> dict[int, int]:
    """The size of each blob file without its known garbage, by its number, the oldest first."""
    return {number: file.live_bytes for number, file in blob_files(database).items()}


def live_bytes(database: Rdict) -> dict[int, int]:
    """The size that a copy of each table and each blob file would have, by its number."""
    tables = {int(PurePath(table["name"]).stem): table["size"] for table in database.live_files()}
    return tables | live_blob_bytes(database)


def fitting_cutoff(sizes: Sequence[int], cutoff: float, room_bytes: int, share: float) -> float:
    """Halve the cutoff until the copies fit. The steps are large, because each change needs a sync.

    `sizes` are the live bytes of the blob files, the oldest first.
    """
    while len(copied := sizes[: int(cutoff * len(sizes))]) > 1 and sum(copied) > share * room_bytes:
        cutoff /= 2
    return 0.0 if copied and sum(copied) > REWRITE_SHARE * room_bytes else cutoff


def end_of_part(database: Rdict, start: bytes, size_bytes: float) -> bytes | None:
    """The last key of the tables from `start` on that reach this size. None if all others fit."""
    tables = sorted((table["end_key"], table["size"]) for table in database.live_files())
    for end, size in tables[:-1]:
        if end >= start and (size_bytes := size_bytes - size) <= 0:
            return bytes(end)
    return None
