"""Lists the keys of small ranges with many tombstones, such as the callers of a lock.

An iterator passes all tombstones on its way to the next row, but none if it seeks a key that
exists. A scan within a listed range therefore seeks each key of the list.

Rules:

- A list has every key that exists in its range. A key is added before its put is written, and is
  removed after its delete is written. A failed write can thus only leave too many keys.
- A scan reads all rows from RocksDB, and skips listed keys that do not exist.
- Lists exist only in memory, and may be dropped at any time. A flush drops all of them.
- Only the thread that writes changes the lists.

All keys and bounds begin with the tag of their family.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

from kvorum.limits import KIB
from kvorum_node.storage.engine import Batch, Family

LISTED_FAMILIES: Final = (Family.DATA, Family.INDEX)
"""The families in which clients read the same ranges again and again."""
MAX_LISTS: Final = 256
MAX_KEYS: Final = 256
MAX_LIST_BYTES: Final = 32 * KIB
"""A range with more keys, or more bytes of keys, has no list."""
MIN_TOMBSTONES_PER_KEY: Final = 4
"""With fewer tombstones, passing them is faster than a seek for each key."""

_lower_bound: Final = attrgetter("lower")


class _KeyList(NamedTuple):
    lower: bytes
    upper: bytes
    keys: list[bytes]
    """Sorted, without duplicates."""


class KeyLists:
    def __init__(self) -> None:
        self._lists: tuple[_KeyList, ...] = ()
        """Sorted, and no two ranges overlap. It is replaced as a whole, for other threads."""

    def between(self, lower: bytes, upper: bytes) -> list[bytes] | None:
        """A copy of the keys of a range. None if no list covers the whole range."""
        found = self._list_of(lower)
        if found is None or upper > found.upper:
            return None
        return found.keys[bisect_left(found.keys, lower) : bisect_left(found.keys, upper)]

    def create(
        self, lower: bytes, upper: bytes, all_keys: Iterable[bytes], tombstones: int
    ) -> None:
        """List a range if the limits allow it. The new list replaces those that it overlaps."""
        others = [one for one in self._lists if one.upper <= lower or upper <= one.lower]
        if lower < upper and lower[:1] in LISTED_FAMILIES and len(others) < MAX_LISTS:
            keys = list(islice(all_keys, MAX_KEYS + 1))
            if _is_short(keys) and tombstones >= MIN_TOMBSTONES_PER_KEY * len(keys):
                self._lists = tuple(sorted([*others, _KeyList(lower, upper, keys)]))

    def before_write(self, batch: Batch) -> None:
        if batch.range_deletes:
            self._lists = ()
        if not self._lists:
            return
        for key in _keys_of_puts(batch):
            if found := self._list_of(key):
                keys = found.keys
                keys[bisect_left(keys, key) : bisect_right(keys, key)] = [key]
                if not _is_short(keys):
                    self._lists = tuple(one for one in self._lists if one is not found)

    def after_write(self, batch: Batch) -> None:
        if not (self._lists and batch.deletes):
            return
        deleted = {family + key for family, key in batch.deletes if family in LISTED_FAMILIES}
        for key in deleted.difference(_keys_of_puts(batch)):  # The puts of a batch come last.
            if found := self._list_of(key):
                del found.keys[bisect_left(found.keys, key) : bisect_right(found.keys, key)]

    def _list_of(self, key: bytes) -> _KeyList | None:
        lists = self._lists
        place = bisect_right(lists, key, key=_lower_bound)
        return lists[place - 1] if place and key < lists[place - 1].upper else None


def _keys_of_puts(batch: Batch) -> list[bytes]:
    return [family + key for family, key, _ in batch.puts if family in LISTED_FAMILIES]


def _is_short(keys: list[bytes]) -> bool:
    return len(keys) <= MAX_KEYS and sum(map(len, keys)) <= MAX_LIST_BYTES
