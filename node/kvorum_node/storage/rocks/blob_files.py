"""Limits the copying of blob files to the free space of the disk.

A blob file keeps its size until a compaction has copied all its remaining values. The *cutoff* is
the share of the blob files, the oldest ones, whose values a compaction copies. RocksDB ignores the
free space: it would fill the disk, discard the copies, and free nothing.
"""

from contextlib import suppress
from pathlib import Path
from shutil import disk_usage
from typing import Final

_USABLE_SHARE: Final = 0.75
"""The copies may use this share of the room. Other writes continue meanwhile, and each new file
moves the cutoff."""


def fitting_cutoff(
    folder: Path, cutoff: float, *, value_bytes: int | None = None, min_free_bytes: int = 0
) -> float:
    """Halve the cutoff until the copies fit. The steps are large, because each change needs a sync.

    `value_bytes` is the size of all blob files without their garbage, if it is known.
    """
    if value_bytes == 0:
        return cutoff
    room = (disk_usage(folder).free - min_free_bytes) * _USABLE_SHARE
    if value_bytes is not None and value_bytes <= room:
        return cutoff
    sizes = _sizes_from_oldest(folder)
    while (copied := sizes[: int(cutoff * len(sizes))]) and sum(copied) > room:
        cutoff = cutoff / 2 if len(copied) > 1 else 0.0
    return cutoff


def _sizes_from_oldest(folder: Path) -> list[int]:
    sizes: list[int] = []
    for file in sorted(folder.glob("*.blob"), key=lambda file: (len(file.name), file.name)):
        with suppress(FileNotFoundError):  # A compaction has deleted it in the meantime.
            sizes.append(file.stat().st_size)
    return sizes
