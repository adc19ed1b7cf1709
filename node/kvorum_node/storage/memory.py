"""An engine in memory: for `memory:`, for tests, and as a model of the engine interface.

It has one ordered map per family. A scan must return the state at the time of its call, but a page
of a hundred records must not copy a million. Therefore, a scan reads the live map, and a write
first gives each running scan the old values of the keys that it changes.
"""

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import chain, groupby
from typing import Protocol, cast

from sortedcontainers import SortedDict

from kvorum._base.protocol.declined import Declined
from kvorum.errors import StorageError
from kvorum_node.storage.engine import Batch, Family, FileHold, RowKey, WeakScans, count_in_parts


class MemoryEngine:
    """An engine that loses its data when it is closed. `sync` does nothing."""

    def __init__(self) -> None:
        self._maps = {family: cast("_OrderedMap", SortedDict()) for family in Family}
        self._bytes = 0
        self._scans: WeakScans[_Scan] = WeakScans()

    def get(self, family: Family, key: bytes) -> bytes | None:
        return self._map(family).get(key)

    def get_cached(self, family: Family, key: bytes) -> bytes | Declined | None:
        return self.get(family, key)

    def load(self, rows: Sequence[RowKey]) -> list[bytes | None]:
        return [self.get(*row) for row in rows]

    def scan(
        self, family: Family, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        scan = _Scan(family, self._map(family), start, end, reverse=reverse)
        self._scans.add(scan)
        return scan

    def count(self, family: Family, start: bytes, end: bytes | None) -> Iterator[int]:
        return count_in_parts(self.scan(family, start, end))

    def has_scans(self) -> bool:
        return bool(self._scans)

    def hold_files(self) -> FileHold:
        return FileHold()

    def check_files(self) -> Iterator[int]:
        return iter(())

    def write(self, batch: Batch) -> None:
        for scan in self._scans:
            scan.preserve(batch)
        for family, start, end in batch.range_deletes:
            ordered = self._map(family)
            for key in list(ordered.irange(start, end, (True, False))):
                self._remove(ordered, key)
        for family, key in batch.deletes:
            self._remove(self._map(family), key)
        for family, key, value in batch.puts:
            ordered = self._map(family)
            old = ordered.get(key)
            self._bytes += len(value) + (len(key) if old is None else -len(old))
            ordered[key] = value

    def sync(self) -> None:
        pass

    def review_garbage(self, quota_bytes: int = 0, work_seconds: float = 0.0) -> bool:
        return False

    def reclaim(self, min_free_bytes: int | None = None, max_held_bytes: int | None = None) -> bool:
        return True

    def data_bytes(self) -> int:
        return self._bytes

    def size_bytes(self) -> int:
        """The size of all keys and values, without Python's overhead."""
        return self._bytes

    def estimate_rows(self) -> int:
        """Exact for this engine."""
        return sum(map(len, self._maps.values()))

    def close(self) -> None:
        for scan in self._scans:
            scan.invalidate()
        self._scans = WeakScans()
        self._maps.clear()

    def _remove(self, ordered: _OrderedMap, key: bytes) -> None:
        value = ordered.pop(key, None)
        if value is not None:
            self._bytes -= len(key) + len(value)

    def _map(self, family: Family) -> _OrderedMap:
        try:
            return self._maps[family]
        except KeyError:
            raise _closed() from None


class _Scan:
    """A scan of the live map, with the old values of the keys that have changed since its start."""

    __slots__ = ("__weakref__", "_end", "_family", "_map", "_old", "_rest", "_reverse", "_start")

    def __init__(
        self,
        family: Family,
        ordered: _OrderedMap,
        start: bytes,
        end: bytes | None,
        *,
        reverse: bool,
    ) -> None:
        self._family, self._map, self._reverse = family, ordered, reverse
        self._start, self._end = start, end
        """The range that has not been returned yet."""
        self._old: SortedDict | None = None
        """The value of a key is None if the key did not exist."""
        self._rest: Iterator[bytes] | None = self._keys(ordered)

    def __iter__(self) -> _Scan:
        return self

    def __next__(self) -> tuple[bytes, bytes]:
        if self._rest is None:
            raise _closed()
        old = self._old
        for key in self._rest:
            if self._reverse:
                self._end = key
            else:
                self._start = key + b"\0"
            value = old[key] if old and key in old else self._map[key]
            if value is not None:
                return key, value
        raise StopIteration

    def preserve(self, batch: Batch) -> None:
        """Keep the values that the batch is about to change."""
        if self._old is None:
            self._old = SortedDict()
        old, start, end = self._old, self._start, self._end
        keys = [row[1] for row in chain(batch.puts, batch.deletes) if row[0] is self._family]
        for family, first, beyond in batch.range_deletes:
            if family is self._family:
                keys += self._map.irange(first, beyond, (True, False))
        for key in keys:
            if start <= key and (end is None or key < end) and key not in old:
                old[key] = self._map.get(key)
        if keys:
            self._rest = self._merged_keys(old)

    def _merged_keys(self, old: _OrderedMap) -> Iterator[bytes]:
        """The live and the old keys. A generator, so that it starts after the write."""
        merged = merge(self._keys(self._map), self._keys(old), reverse=self._reverse)
        for key, _ in groupby(merged):
            yield key

    def _keys(self, ordered: _OrderedMap) -> Iterator[bytes]:
        return ordered.irange(self._start, self._end, (True, False), self._reverse)

    def invalidate(self) -> None:
        """Make the next step raise an error. A normal end would look like the end of the range."""
        self._rest = None


class _OrderedMap(Protocol):
    """The part of SortedDict that this module uses, because sortedcontainers has no types."""

    def __len__(self) -> int: ...
    def get(self, key: bytes) -> bytes | None: ...
    def __getitem__(self, key: bytes) -> bytes: ...
    def __setitem__(self, key: bytes, value: bytes) -> None: ...
    def pop(self, key: bytes, default: None) -> bytes | None: ...
    def irange(
        self,
        minimum: bytes | None,
        maximum: bytes | None,
        inclusive: tuple[bool, bool],
        reverse: bool = False,
    ) -> Iterator[bytes]: ...


def _closed() -> StorageError:
    return StorageError("the memory engine is closed")
