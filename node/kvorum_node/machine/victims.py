"""Finds the records that are evicted next: those whose last write is the oldest.

No table is sorted by revision, and every write would have to pay for one. Instead, the leader
(group/eviction.py) reads the records, and remembers the oldest ones. Whatever is written later is
newer, so the result stays valid until it is used up.

*Markers*, which have a TTL and the value `null`, are spared up to a small share of the quota. They
would free hardly anything, and `Cache` needs them for newer records: the marker of a tag is older
than all entries that depend on it. Each of these entries renews its TTL, so the markers that expire
last are spared.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import Final, NamedTuple

from kvorum.limits import KIB, MIB
from kvorum_node.machine import records
from kvorum_node.machine.tables import Tables
from kvorum_node.machine.usage import size_of

SEARCH_ROWS: Final = 1_000_000
"""The maximum number of rows that one search reads, which limits the cost of finding a victim. The
next search continues behind these rows, so the order is only approximate in a larger group."""

STEP_ROWS: Final = 2_000
"""The rows that one step reads. Nothing is evicted during a search, so a step must read far more
rows than clients can write between two steps."""

_MEMORY_SHARE: Final = 16
_MIN_MEMORY_BYTES: Final = 64 * KIB
_MAX_MEMORY_BYTES: Final = 16 * MIB
_CANDIDATE_BYTES: Final = 130
"""The memory for a remembered record, without its key."""

_MARKER_SHARE: Final = 64


class Victim(NamedTuple):
    key: bytes
    revision: int
    size_bytes: int


class VictimSearch:
    """One search and its result. Entries may be applied between all calls."""

    def __init__(
        self, start: bytes, revision: int, quota_bytes: int, excess_bytes: int = 0
    ) -> None:
        """Search from the key `start` on, among the records up to the current `revision`."""
        self.next_key = start
        self.is_complete = False
        self._stop: bytes | None = None
        """Is set when the search has passed the last key, and continues with the first one."""
        self._start = start
        self._rows_left = SEARCH_ROWS
        self._max_revision = revision
        self._found: list[tuple[int, bytes]] = []
        """The candidates as (negated revision, key), so that the newest record comes first."""
        # The result must cover the excess even with the smallest records, or the excess would grow.
        memory_bytes = max(quota_bytes // _MEMORY_SHARE + 2 * excess_bytes, _MIN_MEMORY_BYTES)
        self._free_bytes = min(memory_bytes, _MAX_MEMORY_BYTES)
        self._spared: list[tuple[int, Victim]] = []
        """Markers with their expiry times. The one that expires first is the first one."""
        self._marker_bytes = min(quota_bytes // _MARKER_SHARE, _MAX_MEMORY_BYTES)

    @property
    def is_used_up(self) -> bool:
        return self.is_complete and not self._found

    def step(self, tables: Tables) -> None:
        """Read the next records."""
        rows = list(islice(tables.data.scan(self.next_key, self._stop), STEP_ROWS))
        for key, data in rows:
            record = records.parse(key, data)
            if record.revision > self._max_revision:
                continue
            if record.expire_time_ms and record.value == b"null":
                size_bytes = size_of(key, data, record, tables)
                self._spare(Victim(key, record.revision, size_bytes), record.expire_time_ms)
            else:
                self._remember(key, record.revision)
        self._rows_left -= len(rows)
        if len(rows) == STEP_ROWS:
            self.next_key, self.is_complete = rows[-1][0] + b"\0", self._rows_left <= 0
        elif self._start and self._stop is None:
            self.next_key, self._stop = b"", self._start
        else:
            self.next_key, self.is_complete = b"", True
        if self.is_complete:
            self._found.sort()
            self._spared.clear()

    def take(self, tables: Tables) -> Iterator[Victim | None]:
        """Remove and yield the victims, oldest first. Yields None for a record that has changed."""
        while self._found:
            negative, key = self._found.pop()
            data = tables.data.get(key)
            if data is None or (record := records.parse(key, data)).revision != -negative:
                yield None
            else:
                yield Victim(key, record.revision, size_of(key, data, record, tables))

    def _spare(self, marker: Victim, expire_time_ms: int) -> None:
        heappush(self._spared, (expire_time_ms, marker))
        self._marker_bytes -= marker.size_bytes
        while self._marker_bytes < 0:
            _, first = heappop(self._spared)
            self._marker_bytes += first.size_bytes
            if first.revision <= self._max_revision:
                self._remember(first.key, first.revision)

    def _remember(self, key: bytes, revision: int) -> None:
        heappush(self._found, (-revision, key))
        self._free_bytes -= _CANDIDATE_BYTES + len(key)
        while self._free_bytes < 0:
            negative, newest = heappop(self._found)
            self._free_bytes += _CANDIDATE_BYTES + len(newest)
            self._max_revision = -negative - 1
