"""Counts how often scans pass the tombstones of a write buffer, which rocksdict does not report.

The count comes from a sample of the deleted keys. It only decides about flushes (garbage.py), so
scans in other threads need no lock.
"""

from bisect import bisect_left
from typing import Final
from zlib import crc32

from kvorum_node.storage.engine import Batch

_KEYS_PER_SAMPLE: Final = 31


class Tombstones:
    def __init__(self) -> None:
        self.passed = 0
        """A tombstone counts once for each scan that has passed it."""
        self._sample: list[bytes] = []
        """Sorted keys with their tags. RocksDB skips repeated deletes, so no key occurs twice."""

    def add(self, batch: Batch) -> None:
        sample = self._sample
        for row in [tag + key for tag, key in batch.deletes if not crc32(key) % _KEYS_PER_SAMPLE]:
            place = bisect_left(sample, row)
            if sample[place : place + 1] != [row]:
                sample.insert(place, row)

    def between(self, one: bytes, other: bytes) -> int:
        """The approximate number of tombstones between two keys, in either order."""
        sample = self._sample
        return _KEYS_PER_SAMPLE * abs(bisect_left(sample, one) - bisect_left(sample, other))
