"""Counts the records of a range without reading them.

    keys that are stored now                      the engine counts them
    - keys created + keys removed since then      the events after the revision
    - records that have expired, but are stored   EXPIRY, and the events after the revision

The corrections read the events and expired records of all keys, not only of the range. If there are
more of them than keys in the range, it is cheaper to look at each key at the revision (past.py).

Some clients ask with each page how many records are left. The node therefore remembers its last
large counts, and subtracts the records that were listed since. Such a count never becomes outdated,
because it belongs to one revision and one log time.

The caller must check before each step that the revision is still readable.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from kvorum_node.machine import history, records
from kvorum_node.machine.cursor import ReadPoint
from kvorum_node.machine.past import ResumableScan, Span
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.tables import Tables
from kvorum_node.storage import layout
from kvorum_node.storage.layout import EventKind, ExpiryKind

STEP_KEYS: Final = 16
"""The adjacent keys that one step looks at."""
SPARE_ROWS: Final = 250
"""A correction may read this many more rows than the range has keys."""

MIN_REMEMBERED_KEYS: Final = 1_000
"""Smaller counts are cheap, and would only displace the large ones."""
REMEMBERED_COUNTS: Final = 128


@dataclass(slots=True)  # Not frozen, which would make every list slower.
class View:
    """The current state."""

    tables: Tables
    revision: int
    log_time_ms: int
    oldest_revision: int

    def last_time_ms(self, revision: int) -> int:
        """The log time up to which a readable revision has been the newest one."""
        if revision == self.revision:
            return self.log_time_ms
        return history.time_of(self.tables, revision + 1)


class _Remembered(NamedTuple):
    at: ReadPoint
    span: Span
    records: int


class _TooManyRows(Exception):
    """A correction would cost more than reading the records of the range."""


class Counts:
    """Counts records in the state that `current_view` returns."""

    def __init__(self) -> None:
        self._remembered: deque[_Remembered] = deque(maxlen=REMEMBERED_COUNTS)

    def count(self, current_view: Callable[[], View], span: Span, at: ReadPoint) -> Steps[int]:
        """The number of records that a list at this point returns."""
        known = self._narrowest(span, at)
        if known is not None:
            listed = Span(known.span.start, span.start)
            stored = yield from _stored(current_view, listed, at.revision)
            count = known.records - (yield from _unexpired(current_view, listed, at, stored))
        elif at.log_time_ms:
            # The first page has another time than the later ones, but the same stored records.
            stored = yield from self.count(current_view, span, ReadPoint(at.revision, 0))
            count = yield from _unexpired(current_view, span, at, stored)
        else:
            count = yield from _stored(current_view, span, at.revision)
        if count >= MIN_REMEMBERED_KEYS and (known is None or known.span != span):
            self._remembered.append(_Remembered(at, span, count))
        return count

    def _narrowest(self, span: Span, at: ReadPoint) -> _Remembered | None:
        """The remembered count whose range has the same end, and the nearest start before it."""
        fitting = (
            one
            for one in self._remembered
            if one.at == at and one.span.end == span.end and one.span.covers(span.start)
        )
        return max(fitting, key=lambda one: one.span.start, default=None)


def _stored(current_view: Callable[[], View], span: Span, revision: int) -> Steps[int]:
    """The number of records at the revision, including expired ones."""
    view, count = current_view(), 0
    events = _events_after(view, revision)  # Both scans must begin in the same step.
    for some in view.tables.data.count(*span):
        count += some
        yield
    try:
        if view.revision - revision > count + SPARE_ROWS:
            raise _TooManyRows  # noqa: TRY301 - the same as if the events had been read
        for row in _limited(events, count):
            yield
            kind, _, key = layout.decode_event(row[1])
            if not span.covers(key):
                continue
            if kind in (EventKind.DELETE, EventKind.EXPIRE):
                count += 1
            elif kind is EventKind.PUT_AFTER_EXPIRE or not _before(current_view(), key, row[0]):
                count -= 1
    except _TooManyRows:
        return (yield from _one_by_one(current_view, span, ReadPoint(revision, 0)))
    return count


def _unexpired(
    current_view: Callable[[], View], span: Span, at: ReadPoint, stored: int
) -> Steps[int]:
    """How many of the `stored` records at the revision had not expired at the time."""
    if not at.log_time_ms or not stored:
        return stored
    try:
        return stored - (yield from _expired(current_view, span, at, stored))
    except _TooManyRows:
        return (yield from _one_by_one(current_view, span, at))


def _expired(
    current_view: Callable[[], View], span: Span, at: ReadPoint, stored: int
) -> Steps[int]:
    """The number of records at the revision that had expired at the time. Raises _TooManyRows.

    Each of them is still stored, or has an event of its expiry after the revision.
    """
    view, count = current_view(), 0
    events, expiry = _events_after(view, at.revision), view.tables.expiry
    due = expiry.scan(expiry.horizon.first_row, layout.expiry_bound(at.log_time_ms + 1))
    for row in _limited(due, stored):
        yield
        _, expiring, key = layout.split_expiry_key(row[0])
        count += expiring is ExpiryKind.RECORD and span.covers(key)
    for row in _limited(events, stored):
        yield
        kind, _, key = layout.decode_event(row[1])
        if kind is EventKind.EXPIRE and span.covers(key):
            record = records.parse(key, _before(current_view(), key, row[0]))
            count += 0 < record.expire_time_ms <= at.log_time_ms  # 0: it ended with its key lease
    return count


def _one_by_one(current_view: Callable[[], View], span: Span, at: ReadPoint) -> Steps[int]:
    """Look at each key of the range."""
    scan, last, count = ResumableScan(span, at.revision), None, 0
    while True:
        view = current_view()
        rows = list(islice(scan.resume(view.tables, view.revision, last), STEP_KEYS))
        for key, data in rows:
            if data and at.log_time_ms:
                count += not 0 < records.parse(key, data).expire_time_ms <= at.log_time_ms
            elif data:
                count += 1
        if len(rows) < STEP_KEYS:
            return count
        last = rows[-1][0]
        yield


def _events_after(view: View, revision: int) -> Iterator[tuple[bytes, bytes]]:
    if revision == view.revision:
        return iter(())
    return view.tables.history.scan(layout.history_key(revision + 1))


def _before(view: View, key: bytes, history_key: bytes) -> bytes:
    """The stored record that an event has replaced. Empty if there was none."""
    revision = layout.history_revision(history_key)
    return view.tables.keys.get(layout.version_key(key, revision)) or b""


def _limited(rows: Iterator[tuple[bytes, bytes]], keys: int) -> Iterator[tuple[bytes, bytes]]:
    """Raises _TooManyRows if there are more rows than about one for each key of the range."""
    for count, row in enumerate(rows, start=1):
        if count > keys + SPARE_ROWS:
            raise _TooManyRows
        yield row
