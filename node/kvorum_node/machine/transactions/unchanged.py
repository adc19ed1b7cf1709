"""The check `unchanged_since`.

Keys have changed if one of them has an event after the revision, or if a record has expired since
then and has no event yet. Each of the two questions can be answered by two searches:

                by time, among all keys       by key, within the range
    events      HISTORY after the revision    KEYS
    expiries    EXPIRY                        DATA

A check of a range advances both searches in turn, until one of them ends. A small range is
therefore cheap on a busy store, and a large range on a quiet one. A check of one key searches only
by key. A check that would have to read too many rows does not hold.

The number of rows that count towards the limits is part of the meaning of stored log entries.
"""

from collections.abc import Iterator
from itertools import islice

from kvorum import limits
from kvorum_node.machine import history, past, records
from kvorum_node.machine.past import Span
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.transactions.transaction_view import TransactionView
from kvorum_node.storage import layout
from kvorum_node.storage.layout import ExpiryKind
from kvorumpb.v1.command_pb2 import Check


def is_unchanged(check: Check, view: TransactionView) -> Steps[bool]:
    """Whether the key or the range is known to have no change after the revision."""
    since, has_range = check.unchanged_since, check.HasField("range")
    if since < view.oldest_revision:
        return False
    since = min(since, view.revision - 1)
    span = Span(check.key, check.key + b"\0")
    if has_range:
        span = Span(check.range.start, check.range.end or None)
    if not view.has_short_searches:
        return not (yield from _has_changed_below_level_8(view, span, since, has_range=has_range))
    if not has_range:
        return not _has_key_changed(view, check.key, since)
    events = _events_by_time(view, span, since), _events_by_key(view, span, since)
    if (yield from _may_find(view, *events)):
        return False
    since_ms = _time_of(view, since)
    expiries = _expiries_by_time(view, span, since_ms), _expiries_by_key(view, span, since_ms)
    return not (yield from _may_find(view, *expiries))


def _has_key_changed(view: TransactionView, key: bytes, since: int) -> bool:
    _, record = view.stored(key)
    if record is None:
        start, end = layout.version_key(key, since + 1), layout.version_key(key, view.revision)
        return start < end and any(view.tables.keys.scan(start, end))
    return record.revision > since or (
        view.has_expired(record) and record.expire_time_ms > _time_of(view, since)
    )


def _has_changed_below_level_8(
    view: TransactionView, span: Span, since: int, *, has_range: bool
) -> Steps[bool]:
    """Search by time first. Every expired record that is still stored counts as a change."""
    if (yield from _may_find(view, _events_by_time(view, span, since))):
        return True
    if not has_range:
        _, record = view.stored(span.start)
        return record is not None and view.has_expired(record)
    by_time = _expiries_by_time(view, span, 0)
    if (yield from _may_find(view, islice(by_time, limits.MAX_UNCHANGED_EVENTS))):
        return True
    if next(by_time, None) is None:
        return False
    by_key = _expiries_by_key(view, span, 0)
    return (yield from _may_find(view, by_key, most=limits.MAX_RANGE_RECORDS))


def _may_find(view: TransactionView, *searches: Iterator[bool], most: int = 0) -> Steps[bool]:
    """False if one of the searches ends without a change before a limit is reached."""
    most = most or limits.MAX_UNCHANGED_EVENTS
    for count, found in enumerate(zip(*searches, strict=False)):
        yield
        if count == most or not view.count_reads() or any(found):
            return True
    return False


def _time_of(view: TransactionView, revision: int) -> int:
    """The log time of a revision. 0 if it is unknown, so that every expiry counts as later."""
    return history.time_of(view.tables, revision) if revision > view.oldest_revision else 0


# The searches. Each one tells for every row that it reads whether the row is a change in the range.


def _events_by_time(view: TransactionView, span: Span, since: int) -> Iterator[bool]:
    start, end = layout.history_key(since + 1), layout.history_key(view.revision)
    for _, event in view.tables.history.scan(start, end):
        yield span.covers(layout.decode_event(event)[2])


def _events_by_key(view: TransactionView, span: Span, since: int) -> Iterator[bool]:
    for _, replaced in past.first_changes(view.tables.keys, span, since, view.revision - 1):
        yield replaced is not None


def _expiries_by_time(view: TransactionView, span: Span, since_ms: int) -> Iterator[bool]:
    for row in view.tables.expiry.rows(since_ms + 1, view.log_time_ms + 1):
        _, kind, key = layout.split_expiry_key(row)
        yield kind is ExpiryKind.RECORD and span.covers(key)


def _expiries_by_key(view: TransactionView, span: Span, since_ms: int) -> Iterator[bool]:
    for key, data in view.tables.data.scan(*span):
        yield since_ms < records.parse(key, data).expire_time_ms <= view.log_time_ms
