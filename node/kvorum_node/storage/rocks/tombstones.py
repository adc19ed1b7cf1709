"""Counts how often scans pass the tombstones of a write buffer, which rocksdict does not report.

The count comes from a sample of the deleted keys. It only decides about flushes (garbage.py) and
about the ranges that get a list (key_lists.py), so scans in other threads need no lock.
"""

from bisect import bisect_left
from typing import Final
from zlib import crc32

from kvorum_node.storage.engine import Batch

_KEYS_PER_SAMPLE: Final = 31
SLOW_TOMBSTONES: Final = 2 * _KEYS_PER_SAMPLE
SLOW_SCANS: Final = 16
"""A range is slow after this many scans have each passed SLOW_TOMBSTONES, and reached its end.
Listing its keys needs one more scan, which then adds little work even if the list is never used."""
_MAX_COUNTED_RANGES: Final = 1024


class Tombstones:
    def __init__(self) -> None:
        self.passed = 0
        """A tombstone counts once for each scan that has passed it."""
        self._sample: list[bytes] = []
        """Sorted keys with their tags. RocksDB skips repeated deletes, so no key occurs twice."""
        self._full_scans: dict[tuple[bytes, bytes], int] = {}
        self._slow_range: tuple[bytes, bytes] | None = None

    def add(self, batch: Batch) -> None:
        sample = self._sample
        for row in [tag + key for tag, key in batch.deletes if not crc32(key) % _KEYS_PER_SAMPLE]:
            place = bisect_left(sample, row)
            if sample[place : place + 1] != [row]:
                sample.insert(place, row)

    def count_full_scan(self, bounds: tuple[bytes, bytes]) -> None:
        if self.between(*bounds) >= SLOW_TOMBSTONES:
            if len(self._full_scans) >= _MAX_COUNTED_RANGES:
                self._full_scans.clear()
            self._full_scans[bounds] = scans = self._full_scans.get(bounds, 0) + 1
            if scans >= SLOW_SCANS:
                self._slow_range = bounds

    def take_slow_range(self) -> tuple[bytes, bytes] | None:
        """The bounds of the slow range that was scanned last. Its count of scans begins again."""
        bounds, self._slow_range = self._slow_range, None
        if bounds is not None:
            self._full_scans.pop(bounds, None)
        return bounds

    def between(self, one: bytes, other: bytes) -> int:
        """The approximate number of tombstones between two keys, in either order."""
        sample = self._sample
        return _KEYS_PER_SAMPLE * abs(bisect_left(sample, one) - bisect_left(sample, other))
