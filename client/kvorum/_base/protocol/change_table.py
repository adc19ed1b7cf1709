"""The shared memory through which the owner of a directory tells its guests what has changed.

The table is a file without a name, which the owner passes to each guest over its socket. It has
unsigned numbers of 64 bits, and only the owner writes them:

    the first        counts the changes that can affect any key, such as a dropped namespace
    two per group    the revision and the log time of the group. 0 until the group changes
    all others       count the changes of the keys whose hash selects them

The owner increases a counter *before* the change becomes visible. A guest that finds the same
`version` as before it sent a read therefore knows that the answer is still current.

Owner and guest can have different versions of kvorum. A guest ignores a table of another size, so
a new layout needs a new size.
"""

import mmap
import os
from collections.abc import Iterable
from typing import Final
from zlib import crc32

MAX_GROUP: Final = 2**15 - 1
"""The highest group ID for which the table has room."""

_COUNTERS: Final = 2**17
_FIRST_COUNTER: Final = 2 * (MAX_GROUP + 1)
TABLE_BYTES: Final = 8 * (_FIRST_COUNTER + _COUNTERS)


class ChangeTable:
    """The table, mapped into this process. It is unmapped when nothing refers to this object."""

    def __init__(self, descriptor: int, *, writable: bool = False) -> None:
        """Map the file with this descriptor into memory.

        Raises OSError, or ValueError for a file of another size. The caller closes the file.
        """
        if os.fstat(descriptor).st_size != TABLE_BYTES:
            raise ValueError("the table of changes has another layout")
        access = mmap.ACCESS_WRITE if writable else mmap.ACCESS_READ
        self._numbers = memoryview(mmap.mmap(descriptor, TABLE_BYTES, access=access)).cast("Q")

    def version(self, group: int, key: bytes) -> int:
        """Return a number that increases before each change of the key."""
        return self._numbers[0] + self._numbers[_FIRST_COUNTER + crc32(key, group) % _COUNTERS]

    def position(self, group: int) -> tuple[int, int]:
        """Return the revision and the log time of the group.

        A `version` that is read afterwards includes all changes up to this revision, but only with
        HAS_ORDERED_MEMORY.
        """
        return self._numbers[2 * group], self._numbers[2 * group + 1]

    def announce(
        self, group: int, keys: Iterable[bytes] | None, revision: int, log_time_ms: int
    ) -> None:
        """Tell the guests that these keys are about to change. None means all keys of all
        groups."""
        numbers = self._numbers
        if keys is None:
            numbers[0] += 1
        for key in keys or ():
            numbers[_FIRST_COUNTER + crc32(key, group) % _COUNTERS] += 1
        if group <= MAX_GROUP:
            numbers[2 * group], numbers[2 * group + 1] = revision, log_time_ms
