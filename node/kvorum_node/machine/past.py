"""Scans a range of keys at an earlier revision.

A key can be in DATA, in KEYS (storage/layout.py), or in both, so the scan merges the two. If a key
has a later change in KEYS, the row has the record at the revision. Otherwise the record is in DATA.

The keys with a later change are searched in two ways in turn, until one of them has found all:

- by key, in KEYS. This also passes the keys of the range that were deleted before the revision.
- by time, in HISTORY. This also passes the events of keys outside the range.

A read of a recent revision begins by time, where one turn is enough. A step by key can be long: it
passes all deleted history of the range that the engine has not removed yet.

The cost of a key must not depend on the number of its changes. KEYS has a row for each change, and
the scan needs only one. It therefore seeks to the next key after a few steps, which are cheaper
than a seek.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from kvorum_node.machine.tables import Table, Tables
from kvorum_node.storage import layout

STEPS: Final = 4
"""The number of rows of a key to skip one by one before a seek."""

TURN_KEYS: Final = 32
TURN_EVENTS: Final = 64
"""How far each search advances in its turn. These numbers decide when a write reaches
MAX_ABSENT_KEYS, so they are part of the meaning of stored log entries, and must never change."""

_NOTHING: Final = b""
_LAST: Final = 2**64 - 1

type Changes = Iterator[tuple[bytes, bytes | None]]
"""Keys, each with the record before its first change after a revision. None: it has not changed."""


class Span(NamedTuple):
    """The keys from `start` to `end` (excluded; None means no end)."""

    start: bytes
    end: bytes | None

    def covers(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)

    @property
    def is_one_key(self) -> bool:
        return self.end == self.start + b"\0"

    def after(self, key: bytes, *, reverse: bool) -> Span:
        """The part that a scan reaches after this key."""
        return Span(self.start, key) if reverse else Span(key + b"\0", self.end)


class PastRange:
    """A range at one revision, which must be readable. The tables may change between two scans."""

    def __init__(
        self, span: Span, revision: int, *, reverse: bool = False, newest: int = _LAST - 1
    ) -> None:
        """Changes after `newest` are ignored: a paused reader sees an older DATA (readers.py)."""
        self._span = span
        self._revision = revision
        self._reverse = reverse
        self._newest = newest
        self._next_event = layout.history_key(revision + 1)
        self._changed_at: dict[bytes, int] = {}
        """The first revision of each key of the range in the events before `_next_event`."""
        self._changed: list[bytes] = []
        """The same keys, sorted."""

    def scan(
        self,
        tables: Tables,
        after: bytes | None = None,
        *,
        only_by_key: bool = False,
        first_by_key: bool = False,
    ) -> Iterator[tuple[bytes, bytes]]:
        """The keys with their stored records.

        Some keys that did not exist at the revision are returned with an empty record, so that the
        caller can pause. A write counts these keys, so it must always search `first_by_key`.
        """
        reverse = self._reverse
        span = self._span if after is None else self._span.after(after, reverse=reverse)
        by_key = _first_changes_backward if reverse else first_changes
        changed = by_key(tables.keys, span, self._revision, self._newest)
        if not only_by_key:
            changed = self._search_in_turns(tables, span, changed, first_by_key=first_by_key)
        return _merged(changed, tables.data.scan(*span, reverse=reverse), reverse=reverse)

    def _search_in_turns(
        self, tables: Tables, span: Span, by_key: Changes, *, first_by_key: bool
    ) -> Changes:
        while first_by_key or not self._read_events(tables):
            first_by_key = False
            for _ in range(TURN_KEYS):
                if (change := next(by_key, None)) is None:
                    return
                yield change
                span = span.after(change[0], reverse=self._reverse)
        keys = self._changed
        end = len(keys) if span.end is None else bisect_left(keys, span.end)
        positions = range(bisect_left(keys, span.start), end)
        for position in reversed(positions) if self._reverse else positions:
            key = keys[position]
            yield key, tables.keys.get(layout.version_key(key, self._changed_at[key]))

    def _read_events(self, tables: Tables) -> bool:
        """Continue the search by time for one turn. Returns whether it has read all events."""
        unread = tables.history.scan(self._next_event, layout.history_key(self._newest + 1))
        events = list(islice(unread, TURN_EVENTS))
        for row, event in events:
            key = layout.decode_event(event)[2]
            if self._span.covers(key) and key not in self._changed_at:
                self._changed_at[key] = layout.history_revision(row)
                insort(self._changed, key)
            self._next_event = row + b"\0"
        return len(events) < TURN_EVENTS


class ResumableScan:
    """A scan at one revision, which may pause for as long as the revision is readable.

    It keeps its iterators during a pause. New ones would pass the same tombstones again, which can
    take the whole next slice. Later entries do not change the result: the iterator on DATA does not
    see them, and their rows in KEYS have the records that this iterator sees.
    """

    def __init__(self, span: Span, revision: int, *, reverse: bool = False) -> None:
        self._span = span
        self._revision = revision
        self._reverse = reverse
        self._past = PastRange(span, revision, reverse=reverse)
        self._tables: Tables | None = None
        self._rows: Iterator[tuple[bytes, bytes]] = iter(())

    def resume(
        self, tables: Tables, newest: int, last: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Like `PastRange.scan`. `last` is the last key that the caller has taken."""
        if tables is not self._tables:  # A snapshot may have replaced the state.
            self._tables, reverse = tables, self._reverse
            if newest == self._revision:
                span = self._span if last is None else self._span.after(last, reverse=reverse)
                self._rows = _current_rows(tables.data, span, reverse=reverse)
            else:
                is_old = newest - self._revision >= TURN_EVENTS
                self._rows = self._past.scan(tables, last, first_by_key=is_old)
        return self._rows


def _current_rows(data: Table, span: Span, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    """Unlike a scan, a get uses the Bloom filters, and reads only what prefetching has loaded."""
    if not span.is_one_key:
        return data.scan(*span, reverse=reverse)
    stored = data.get(span.start)
    return iter(() if stored is None else [(span.start, stored)])


def _merged(
    changed: Changes, stored: Iterator[tuple[bytes, bytes]], *, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    change, held = next(changed, None), next(stored, None)
    while True:
        if held is not None and (change is None or _is_before(held, change, reverse=reverse)):
            yield held
            held = next(stored, None)
        elif change is not None:
            key, then = change
            now = _NOTHING
            if held is not None and held[0] == key:
                now, held = held[1], next(stored, None)
            yield key, now if then is None else then
            change = next(changed, None)
        else:
            return


def _is_before(
    held: tuple[bytes, bytes], change: tuple[bytes, bytes | None], *, reverse: bool
) -> bool:
    return held[0] > change[0] if reverse else held[0] < change[0]


def first_changes(keys: Table, span: Span, revision: int, newest: int) -> Changes:
    """Search by key. Returns every key of the range that has a row in KEYS."""
    start, end = span
    upper = None if end is None else layout.escape(end)
    rows = _Rows(keys, layout.escape(start), upper)
    row = rows.row
    while row is not None:
        key, _ = layout.split_version_key(row[0])
        changed = rows.seek(layout.version_key(key, revision + 1))
        yield key, _record_in(changed, key, newest)
        row = rows.seek(layout.version_key(key, _LAST))


def _first_changes_backward(keys: Table, span: Span, revision: int, newest: int) -> Changes:
    """Like `first_changes`, from the last key to the first."""
    start, end = span
    upper = None if end is None else layout.escape(end)
    rows = _RowsBackward(keys, layout.escape(start), upper)
    while rows.row is not None:
        key, _ = layout.split_version_key(rows.row[0])
        changed = rows.pass_over(layout.version_key(key, revision + 1))
        yield key, _record_in(changed, key, newest)
        rows.pass_over(layout.version_key(key, 0))


def _record_in(row: tuple[bytes, bytes] | None, key: bytes, newest: int) -> bytes | None:
    """None unless the row is a change of the key up to the newest revision."""
    return row[1] if row is not None and row[0] <= layout.version_key(key, newest) else None


class _Rows:
    """A scan that can skip rows."""

    def __init__(self, table: Table, start: bytes, end: bytes | None) -> None:
        self._table = table
        self._end = end
        self.row: tuple[bytes, bytes] | None
        self._open(start)

    def seek(self, start: bytes) -> tuple[bytes, bytes] | None:
        """Move to the first row at or after `start`, and return it."""
        for _ in range(STEPS):
            if self.row is None or self.row[0] >= start:
                return self.row
            self.row = next(self._rows, None)
        if self.row is not None and self.row[0] < start:
            self._open(start)
        return self.row

    def _open(self, start: bytes) -> None:
        self._rows = self._table.scan(start, self._end)
        self.row = next(self._rows, None)


class _RowsBackward:
    """A reverse scan that can skip rows."""

    def __init__(self, table: Table, start: bytes, end: bytes | None) -> None:
        self._table = table
        self._start = start
        self.row: tuple[bytes, bytes] | None
        self._open(end)

    def pass_over(self, start: bytes) -> tuple[bytes, bytes] | None:
        """Move to the first row below `start`. Returns the last skipped row."""
        passed = None
        for _ in range(STEPS):
            if self.row is None or self.row[0] < start:
                return passed
            passed = self.row
            self.row = next(self._rows, None)
        if self.row is not None and self.row[0] >= start:
            passed = next(self._table.scan(start), None)
            self._open(start)
        return passed

    def _open(self, end: bytes | None) -> None:
        self._rows = self._table.scan(self._start, end, reverse=True)
        self.row = next(self._rows, None)
