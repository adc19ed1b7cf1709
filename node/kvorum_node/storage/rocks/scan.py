"""Reads a range of keys from RocksDB."""

from collections.abc import Iterator
from itertools import islice
from typing import Final, cast

from rocksdict import Rdict, RdictIter, ReadOptions

from kvorum.errors import StorageError
from kvorum_node.storage.engine import COUNTED_ROWS, count_in_parts
from kvorum_node.storage.pinned_folder import PinnedFolder
from kvorum_node.storage.rocks.errors import is_of_rocksdb, storage_error
from kvorum_node.storage.rocks.garbage import Unflushed
from kvorum_node.storage.rocks.tombstones import Tombstones

_CLOSED: Final = "the engine was closed while a scan was running"


class Scan:
    """A scan. The RocksDB iterator returns the state at its creation, not at its first step.

    Each move of the iterator passes all tombstones up to the next row, and cannot be interrupted.
    The iterator therefore moves only when that row is needed. If the keys of the range are listed
    (key_lists.py), the iterator seeks each of them instead.
    """

    __slots__ = (
        "__weakref__",
        "_bounds",
        "_end",
        "_folder",
        "_has_begun",
        "_iterator",
        "_keys",
        "_listed",
        "_lower",
        "_options",
        "_position",
        "_reverse",
        "_tombstones",
    )

    def __init__(
        self,
        database: Rdict,
        folder: PinnedFolder | None,
        lower: bytes,
        upper: bytes,
        unflushed: Unflushed,
        *,
        reverse: bool,
    ) -> None:
        # Workarounds for two defects of rocksdict 0.3.29: the iterator uses the upper bound without
        # keeping its options alive, so the scan keeps them. And set_iterate_lower_bound sets the
        # upper bound, so the scan checks the lower bound itself.
        self._keys: Iterator[object] = iter(())
        self._options = ReadOptions()
        self._options.set_iterate_upper_bound(upper)
        self._iterator: RdictIter | None = database.iter(self._options)
        self._folder = folder  # an iterator keeps the database open, which then uses this folder
        self._has_begun = False
        self._lower = lower
        self._reverse = reverse
        self._bounds = lower, upper
        self._listed: Iterator[bytes] | None = None
        self._tombstones: Tombstones | None = None
        if (listed := unflushed.key_lists.between(lower, upper)) is not None:
            self._listed = reversed(listed) if reverse else iter(listed)
        elif unflushed.tombstones.between(lower, upper):
            self._tombstones = unflushed.tombstones
        self._position, self._end = (upper, lower) if reverse else (lower, upper)
        """The tombstones up to the position are counted."""

    def __iter__(self) -> Scan:
        return self

    def __next__(self) -> tuple[bytes, bytes]:
        if self._listed is not None:
            return self._seek_next(self._listed)
        iterator = self._iterator
        if iterator is None:
            raise StorageError(_CLOSED)
        try:
            if not self._has_begun:
                self._has_begun = True
                if self._reverse:
                    iterator.seek_to_last()
                else:
                    iterator.seek(self._lower)
            elif iterator.valid():  # otherwise the scan has ended, and a move is not allowed
                (iterator.prev if self._reverse else iterator.next)()
            if iterator.valid() and (key := iterator.key()) >= self._lower:
                if self._tombstones:
                    self._count_tombstones(self._tombstones, key)
                return key[1:], iterator.value()
            iterator.status()  # a failed iterator also looks like one at its end
        except Exception as error:  # rocksdict raises nothing more precise
            del iterator  # otherwise the traceback would keep RocksDB's lock after `close`
            if not is_of_rocksdb(error):
                raise
            raise storage_error("a scan failed", error, self._folder) from error
        if self._tombstones:
            self._count_tombstones(self._tombstones, self._end)
            self._tombstones.count_full_scan(self._bounds)
        raise StopIteration

    def _seek_next(self, listed: Iterator[bytes]) -> tuple[bytes, bytes]:
        iterator = self._iterator
        if iterator is None:
            raise StorageError(_CLOSED)
        try:
            iterator.status()  # a seek would clear an earlier error, whose row would be missing
            for key in listed:
                iterator.seek(key)
                if iterator.valid() and iterator.key() == key:
                    return key[1:], iterator.value()
                iterator.status()
        except Exception as error:  # rocksdict raises nothing more precise
            del iterator  # as in `__next__`
            if not is_of_rocksdb(error):
                raise
            raise storage_error("a scan failed", error, self._folder) from error
        raise StopIteration

    def _count_tombstones(self, tombstones: Tombstones, reached: bytes) -> None:
        tombstones.passed += tombstones.between(self._position, reached)
        self._position = reached

    def count(self, database: Rdict) -> Iterator[int]:
        """Count the keys instead of returning rows. Call it before the next write."""
        if self._listed is not None:
            return count_in_parts(self)
        self._keys = database.keys(from_key=self._lower, read_opt=self._options)
        return self._count()

    def _count(self) -> Iterator[int]:
        while found := cast("list[bytes]", list(islice(self._keys, COUNTED_ROWS))):
            self._lower = found[-1] + b"\0"
            yield len(found)
        if next(self, None) is not None:  # `keys` ends silently at an error, and this raises it
            raise StorageError("a count could not read all keys")

    def invalidate(self) -> None:
        """Make the next step raise an error. A normal end would look like the end of the range."""
        self._iterator, self._keys = None, iter(())
