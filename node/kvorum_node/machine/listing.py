"""Pages of records, ordered by key or by a value in an index.

- A page starts with a seek, so later pages cost as much as the first.
- A page ends before it would exceed its maximum count or size, but has at least one record. The
  listing reads one record ahead, so that the last page never has a page token.
- Expired records are skipped. An overdue record (overdue.py) ends the listing with NeedsLogTime.

A listing reads one revision: that of the request, that of the first page of a snapshot, or the
current one. It can therefore be split into steps, with other entries applied in between. This is
necessary because `count` reads all keys, and because any number of expired records may have to be
skipped. An index has no history, so the listing uses an iterator on the entries at its start
instead. To continue at an earlier revision, it also takes entries from the records that have been
replaced since. Each record can cost a read from the disk, so a step can end after each one.

A requested revision is read at the log time of its write. All pages of a snapshot use the log time
of the first page, so that no record expires between two pages.
"""

import heapq
from collections.abc import Callable, Container, Iterator
from functools import partial
from itertools import groupby, islice
from typing import Final, assert_never

from kvorum import limits
from kvorum.errors import InvalidCursor, ResultTooLarge
from kvorum_node.machine import cursor, history, records
from kvorum_node.machine.counting import Counts, View
from kvorum_node.machine.cursor import Cursor, Position, ReadPoint, Selection
from kvorum_node.machine.moved_records import MovedRecords
from kvorum_node.machine.overdue import NeedsLogTime, Overdue
from kvorum_node.machine.past import ResumableScan, Span
from kvorum_node.machine.steps import Steps, advance
from kvorum_node.raft.types import GroupId
from kvorum_node.storage import layout
from kvorum_node.storage.engine import REPLACE_NODE, damage_error
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.kv_pb2 import IndexSelection, ListRequest, ListResponse

_clear: Final = Record.ClearField  # Looking up a method of a message is slow.
_size_of: Final = Record.ByteSize

_RECORD_FRAME_BYTES: Final = 16
"""The overhead of a record in a page: tags and lengths, including those of its index value."""
_PAGE_FRAME_BYTES: Final = 32 * limits.KIB
"""The overhead of a page: the cursor, which contains a key and an index value."""

type _Rows = Iterator[tuple[bytes, bytes, Record] | None]
"""A key, its value in the index, and its record. None stands for a skipped key, after which the
caller can pause."""


class Listing:
    """A response that is filled in steps.

    Example:

        while not listing.step(begin_slice()):
            await asyncio.sleep(0)
    """

    def __init__(
        self,
        request: ListRequest,
        response: ListResponse,
        group: GroupId,
        current_view: Callable[[], View],
        *,
        counts: Counts,
        may_read: Callable[[bytes], bool] = lambda key: True,
        overdue: Overdue | None = None,
    ) -> None:
        """Start to fill `response`. `current_view` must return the current state.

        A list by index omits the records whose keys `may_read` rejects.

        Raises InvalidCursor, Compacted, FutureRevision or NeedsLogTime.
        """
        self._request = request
        self._response = response
        self._current_view = current_view
        self._selection = selection = select(group, request)
        view = current_view()
        self._read_point, last = _begin(request, selection, view)
        self._overdue = () if overdue is None else _overdue_keys(request, selection, overdue)
        index = partial(_Index, view, selection, self._read_point, may_read, request.index.distinct)
        self._page: _Keys | _Index | _PastIndex
        if not selection.index:
            self._page = _Keys(selection, self._read_point, last)
        elif self._read_point.revision == view.revision:
            self._page = index(last)
        else:
            self._page = _PastIndex(view, index(last), last, request.page_size)
        self._moved: MovedRecords | None = None
        if last is not None and (since := request.index.moved_since):
            self._moved = MovedRecords(
                view, selection, self._read_point, since=since, last=last, may_read=may_read
            )
        self._page_is_complete = request.HasField("touched_after")  # It returns no records.
        self._page_bytes = _PAGE_FRAME_BYTES
        self._page_records, self._last = 0, (b"", b"")
        self._is_first_page = last is None
        self._counting: Steps[int] | _Index | None = None
        self._counted = 0
        if request.count and selection.index:
            self._counting = index(None)
        elif request.count:
            span = Span(selection.start, selection.end)
            self._counting = counts.count(current_view, span, self._read_point)
        response.Clear()
        response.revision = self._read_point.revision
        response.newest_revision = view.revision
        response.log_time_ms = self._read_point.log_time_ms
        if request.revision:
            response.log_time_ms = view.last_time_ms(request.revision)
        if request.count_collection:
            response.count = 0
        if companion := request.index.companion_key:
            self._add_companion(view, companion)

    def _add_companion(self, view: View, key: bytes) -> None:
        if key in self._overdue:
            raise NeedsLogTime
        companion = self._response.companion
        records.load(companion, key, view.tables.data.get(key) or b"")
        if 0 < companion.expire_time_ms <= self._read_point.log_time_ms:
            companion.Clear()
        companion.key = key
        size = _size_of(records.load_value(companion, key, view.tables.values))
        if size > limits.MAX_PAGE_BYTES:  # Beside a large record, it would not fit into a message.
            raise ResultTooLarge(f"{key[:48]!r} is too large to be the companion of a list")
        self._page_bytes += size

    @property
    def is_of_newest(self) -> bool:
        """Whether the request is for the current revision."""
        return not (self._request.revision or self._selection.snapshot)

    def step(self, must_pause: Callable[[], bool]) -> bool:
        """Work until `must_pause` returns True. Returns True once the response is complete.

        Raises Compacted if the revision has been compacted since the last step. If `is_of_newest`,
        the caller can start a new listing. Raises NeedsLogTime at an overdue record.
        """
        view = self._current_view()
        history.require_readable(self._read_point.revision, view.oldest_revision, view.revision)
        if self._moved is not None:
            if not self._moved.step(view, must_pause):
                return False
            self._response.moved_keys.extend(self._moved.keys)
            self._page_bytes += self._moved.size_bytes
            self._moved = None
        if not self._page_is_complete:
            self._page_is_complete = self._fill(view, must_pause)
            if not self._page_is_complete:
                return False
        if self._counting is None:
            return True
        response = self._response
        if self._is_first_page and not response.next_page_token:
            response.count = len(response.records)
        elif (count := self._count(self._counting, view, must_pause)) is not None:
            response.count = count
        return response.HasField("count")

    def _count(
        self, counting: Steps[int] | _Index, view: View, must_pause: Callable[[], bool]
    ) -> int | None:
        """The count, or None after a pause."""
        if not isinstance(counting, _Index):
            return advance(counting, must_pause)
        for counts in counting.shown(view):
            self._counted += counts
            if must_pause():
                return None
        return self._counted

    def _fill(self, view: View, must_pause: Callable[[], bool]) -> bool:
        """Add records to the page. Returns False if the step ends before the page is complete."""
        request, response = self._request, self._response
        add, add_value = response.records.append, response.index_values.append
        keys_only, only_counts = request.keys_only, request.count_collection
        prefix, maximum = request.prefix, request.page_size or limits.DEFAULT_PAGE_RECORDS
        for row in self._page.rows(view):
            if row is not None:
                (key, value, record), count = row, self._page_records
                if key in self._overdue:
                    raise NeedsLogTime
                if count == maximum:
                    return self._end_page()
                if only_counts:  # Other keys take room in the page too, which bounds the work.
                    response.count += key.rfind(b":") < len(prefix) or any(
                        entry.index.encode().startswith(prefix) for entry in record.index_entries
                    )
                else:
                    if keys_only:
                        _clear(record, "value_apart" if record.value_apart else "value")
                        _clear(record, "metadata")
                    elif record.value_apart:
                        records.load_value(record, key, view.tables.values)
                    record.key = key
                    self._page_bytes += _size_of(record) + len(value) + _RECORD_FRAME_BYTES
                    if count and self._page_bytes > limits.MAX_PAGE_BYTES:
                        return self._end_page()
                    add(record)
                    if self._selection.index:
                        add_value(value)
                self._page_records, self._last = count + 1, (key, value)
            if must_pause():
                return False
        return True

    def _end_page(self) -> bool:
        last = Cursor(Position(*self._last), self._read_point if self._selection.snapshot else None)
        self._response.next_page_token = cursor.encode(last, self._selection)
        return True


class _Keys:
    """Reads a range of keys."""

    def __init__(self, selection: Selection, read_point: ReadPoint, last: Position | None) -> None:
        span = Span(selection.start, selection.end)
        self._scan = ResumableScan(span, read_point.revision, reverse=selection.reverse)
        self._read_point = read_point
        self._last = None if last is None else last.key

    def rows(self, view: View) -> _Rows:
        """Continue after the last returned row."""
        now_ms = self._read_point.log_time_ms
        for key, data in self._scan.resume(view.tables, view.revision, self._last):
            self._last = key
            if data and not 0 < (record := records.parse(key, data)).expire_time_ms <= now_ms:
                yield key, b"", record
            else:
                yield None


class _Index:
    """Reads a range of an index, with the entries that exist at the start."""

    def __init__(  # noqa: PLR0917 - the page and the count differ only in the last argument
        self,
        view: View,
        selection: Selection,
        read_point: ReadPoint,
        may_read: Callable[[bytes], bool],
        is_distinct: bool,
        last: Position | None,
    ) -> None:
        self.selection, self.read_point = selection, read_point
        self._may_read, self._is_distinct = may_read, is_distinct
        self.entries = _index_entries(view, selection, last)
        first_expiry = view.tables.expiry.horizon.first_row
        self._may_have_expired = first_expiry < layout.expiry_bound(read_point.log_time_ms + 1)

    def rows(self, view: View) -> _Rows:
        """Continue after the last returned row."""
        read_point = self.read_point
        for value, key in self.entries:
            record = history.record_at(view.tables, key, read_point.revision, newest=view.revision)
            if record is None:
                raise damage_error(
                    f"an entry of the index {self.selection.index!r} leads to the key"
                    f" {key[:48]!r}, which has no record: the disk has altered it; {REPLACE_NODE}"
                )
            yield None if self.hides(key, value, record) else (key, value, record)

    def hides(self, key: bytes, value: bytes, record: Record) -> bool:
        return (
            0 < record.expire_time_ms <= self.read_point.log_time_ms
            or (self._is_distinct and self._is_repeated(key, value, record))
            or not self._may_read(key)
        )

    def shown(self, view: View) -> Iterator[bool]:
        """Like `rows`, but only whether each entry belongs to the result."""
        if self._is_distinct or self._may_have_expired:
            return (row is not None for row in self.rows(view))
        return (self._may_read(key) for _, key in self.entries)

    def _is_repeated(self, key: bytes, value: bytes, record: Record) -> bool:
        """The record has all its entries, so `distinct` needs no state between pages."""
        selection = self.selection
        if len(entries := record.index_entries) > 1:
            for entry in entries[:]:  # Iterating over a repeated field ends with a slow IndexError.
                if entry.index == selection.index and (other := entry.value) != value:
                    is_earlier = (other > value) == selection.reverse
                    if is_earlier and selection.contains(Position(key, other)):
                        return True
        return False


class _PastIndex:
    """Reads a page of an index at an earlier revision. Its cost grows with the changes since then.

    An entry of that revision is either still in the index, or in a record that has been replaced or
    deleted since. The record at the revision decides about the entries from both sources.
    """

    def __init__(self, view: View, present: _Index, last: Position | None, page_size: int) -> None:
        self._present = present
        self._last = None if last is None else (last.value, last.key)
        self._needed = (page_size or limits.DEFAULT_PAGE_RECORDS) + 1
        self._events = view.tables.history.scan(
            layout.history_key(present.read_point.revision + 1),
            layout.history_key(view.revision + 1),
        )
        self._replaced: set[tuple[bytes, bytes]] = set()
        """The value and the key of entries of replaced records, as far as the page can reach."""
        self._entries: Iterator[tuple[bytes, bytes]] | None = None
        """Both sources in order. None until all events have been read."""

    def rows(self, view: View) -> _Rows:
        """Continue after the last returned row."""
        present = self._present
        if self._entries is None:
            for position, event in self._events:
                self._note(view, layout.decode_event(event)[2], layout.history_revision(position))
                yield None
            both = heapq.merge(self._first(), present.entries, reverse=present.selection.reverse)
            self._entries = (entry for entry, _ in groupby(both))
        for value, key in self._entries:
            record = history.record_at(view.tables, key, present.read_point.revision)
            if record is not None and value in self._shown_values(key, record):
                yield key, value, record
            else:
                yield None

    def _note(self, view: View, key: bytes, changed_at: int) -> None:
        """Remember the entries that a change has removed, if they existed at the revision."""
        if (data := history.History(view.tables).before(key, changed_at)) is None:
            return
        record, last = records.parse(key, data), self._last
        if record.revision > self._present.read_point.revision:
            return
        for value in self._shown_values(key, record):
            entry = value, key
            if last is None or (entry < last if self._present.selection.reverse else entry > last):
                self._replaced.add(entry)
        if len(self._replaced) > 2 * self._needed:
            self._replaced = set(self._first())

    def _first(self) -> list[tuple[bytes, bytes]]:
        return sorted(self._replaced, reverse=self._present.selection.reverse)[: self._needed]

    def _shown_values(self, key: bytes, record: Record) -> list[bytes]:
        selection = self._present.selection
        return [
            entry.value
            for entry in record.index_entries[:]
            if entry.index == selection.index
            and selection.contains(Position(key, entry.value))
            and not self._present.hides(key, entry.value, record)
        ]


def keys_of_index_page(request: ListRequest, group: GroupId, view: View) -> Iterator[bytes]:
    """The keys of the records that a page reads if it skips none. Raises like `Listing`."""
    selection = select(group, request)
    _, last = _begin(request, selection, view)
    count = (request.page_size or limits.DEFAULT_PAGE_RECORDS) + 1
    for _, key in islice(_index_entries(view, selection, last), count):
        yield key


def _index_entries(
    view: View, selection: Selection, last: Position | None
) -> Iterator[tuple[bytes, bytes]]:
    """The value and the key of each entry."""
    start, end = layout.index_range(selection.index, selection.start, selection.end)
    if last is not None:
        position = layout.index_key(selection.index, last.value, last.key)
        start, end = (start, position) if selection.reverse else (position + b"\0", end)
    rows = view.tables.index.scan(start, end, reverse=selection.reverse)
    return layout.split_index_keys(rows, selection.index)


def _begin(
    request: ListRequest, selection: Selection, view: View
) -> tuple[ReadPoint, Position | None]:
    """The revision to read, and the last position of the previous page.

    Raises InvalidCursor, Compacted or FutureRevision.
    """
    last: Position | None = None
    read_point = ReadPoint(view.revision, view.log_time_ms)
    if request.revision:
        read_point = ReadPoint(request.revision, history.time_of(view.tables, request.revision))
    if request.HasField("after"):
        last = Position(request.after.key, request.after.index_value)
        if not selection.contains(last):
            raise InvalidCursor("the position `after` is outside the selection of the list")
    if request.page_token:
        previous = cursor.decode(request.page_token, selection)
        last = previous.last
        if previous.read_point is not None:
            if request.revision not in (0, previous.read_point.revision):
                raise InvalidCursor(
                    "the cursor (page_token) belongs to a snapshot at revision"
                    f" {previous.read_point.revision}, not {request.revision}:"
                    " leave the revision out after the first page"
                )
            read_point = previous.read_point
    history.require_readable(read_point.revision, view.oldest_revision, view.revision)
    return read_point, last


def _overdue_keys(request: ListRequest, selection: Selection, overdue: Overdue) -> Container[bytes]:
    """The keys that the page must not reach. Raises NeedsLogTime if any selected key counts."""
    if request.snapshot and request.page_token:
        return ()  # The first page has fixed the log time.
    is_about_all = request.count or request.snapshot or request.HasField("touched_after")
    if is_about_all and overdue.affects_selection(selection):
        raise NeedsLogTime
    return overdue.keys


def select(group: GroupId, request: ListRequest) -> Selection:
    """The selection of a request, as one range of keys or of index values."""
    index, start, end = "", b"", None
    match request.WhichOneof("selection"):
        case "prefix":
            start, end = request.prefix, layout.prefix_end(request.prefix)
        case "range":
            start, end = request.range.start, request.range.end or None
        case "index":
            index = request.index.index
            start, end = _value_range(request.index)
        case None:
            pass
        case unexpected:
            assert_never(unexpected)
    return Selection(
        group, start, end, index=index, reverse=request.reverse, snapshot=request.snapshot
    )


def _value_range(selected: IndexSelection) -> tuple[bytes, bytes | None]:
    """Start and end of the index values. All values if the request does not restrict them."""
    match selected.WhichOneof("values"):
        case "value":
            return selected.value, selected.value + b"\0"
        case "prefix":
            return selected.prefix, layout.prefix_end(selected.prefix)
        case "range":
            return selected.range.start, selected.range.end or None
        case None:
            return b"", None
        case unexpected:
            assert_never(unexpected)
