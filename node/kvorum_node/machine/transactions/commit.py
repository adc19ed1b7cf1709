"""Writes the changes of a successful transaction to the tables.

Each change of a record also changes the following data, which only this module writes:

    history   an event for each changed key, and in KEYS the record before the change, so that
              earlier revisions can be read. The current record is only in DATA, and moves to KEYS
              when it is replaced
    indexes   the entries that only the old record has are deleted, and the new ones are added
    expiry    the same for the row with the expiry time of the record
    leases    the same for the row that attaches the key to its lease (leases.py)

Unique index entries are checked after all operations of the transaction, so that records can
exchange their values. An expired record that is still stored is deleted as expired when a
transaction writes its key or takes its unique index entry.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import filterfalse
from typing import Final

from kvorum_node.machine import records
from kvorum_node.machine.horizon import NEVER_MS
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.transactions.leases import commit_leases
from kvorum_node.machine.transactions.transaction_view import OperationFailed, TransactionView
from kvorum_node.storage import layout
from kvorum_node.storage.layout import EventKind, ExpiryKind
from kvorumpb.v1.command_pb2 import IndexEntry, OperationError, Record

# Looking up a member of an Enum takes as long as creating an event.
_PUT: Final = EventKind.PUT
_DELETE: Final = EventKind.DELETE
_EXPIRE: Final = EventKind.EXPIRE
_PUT_AFTER_EXPIRE: Final = EventKind.PUT_AFTER_EXPIRE


@dataclass(slots=True)  # Not frozen, which would make every write slower.
class Event:
    """A change of a key. The records are in their stored form: see records.py."""

    kind: EventKind
    key: bytes
    record: bytes | None
    """The new record. None if the record was deleted or has expired."""
    previous: bytes | None
    """The record before this event, or None."""


@dataclass(slots=True)  # Not frozen, for the same reason.
class Transition:
    """The changes of one revision."""

    revision: int
    log_time_ms: int
    events: Sequence[Event]


class UniqueViolation(OperationFailed):
    """A record needs a unique index entry that belongs to another record.

    `position` is the operation that wrote the record.
    """

    def __init__(self, entry: IndexEntry, owner: bytes, position: int) -> None:
        super().__init__(
            OperationError.UNIQUE_VIOLATION,
            f"the value {_shortened(entry.value)} of the unique index {entry.index!r} belongs to"
            f" {_shortened(owner)}",
        )
        self.error.entry.CopyFrom(entry)
        self.error.owner = owner
        self.error.operation = position


def commit(view: TransactionView, removal: EventKind = _DELETE) -> Steps[list[Event]]:  # noqa: PLR0912 - more calls would slow down puts
    """Write the changes to the tables. Returns the events. Without events, no revision is used.

    `removal` is the kind of event for a deleted record.

    Raises UniqueViolation and OperationFailed, and changes nothing then.
    """
    if view.positions:
        yield from _check_unique_entries(view)
    if view.horizon.first_lease_ms < NEVER_MS or view.lease is not None:
        yield from commit_leases(view)
    may_pause = len(view.written) > 1  # A single put is faster without a pause.
    events: list[Event] = []
    tables, revision, log_time_ms = view.tables, view.revision, view.log_time_ms
    for key, record in view.written.items():
        if may_pause:
            yield
        data, before = view.loaded[key]
        if before is None and record is None:
            continue  # The transaction has created and deleted this record.
        kept = None if record is None else records.store(record, key, tables.values)
        expired_at = 0 if before is None else before.expire_time_ms
        if key not in view.touched:
            if 0 < expired_at <= log_time_ms:
                events.append(Event(_EXPIRE, key, None, data))
                if kept is not None:
                    events.append(Event(_PUT_AFTER_EXPIRE, key, kept, None))
            else:
                events.append(Event(removal if kept is None else _PUT, key, kept, data or None))
            tables.keys.put(layout.version_key(key, revision), data)
        tables.data.put(key, kept)
        expires_at = 0 if record is None else record.expire_time_ms
        if expired_at != expires_at:
            _schedule(view, ExpiryKind.RECORD, key, expired_at, expires_at)
        if key in view.positions or (before is not None and before.index_entries):
            _update_index(view, key, before, record)
    for ordinal, event in enumerate(events):
        if may_pause:
            yield
        tables.history.put(
            layout.history_key(revision, ordinal),
            layout.encode_event(event.kind, log_time_ms, event.key),
        )
    for key, state in view.limits.items():
        yield
        _store_limit(view, key, state)
    return events


def _store_limit(view: TransactionView, key: bytes, state: bytes | None) -> None:
    table = view.tables.limits
    before = table.get(key)
    if state is None and before is None:
        return  # The transaction has created and deleted this rate limit.
    expired_at = 0 if before is None else layout.decode_limit(before)[0]
    expires_at = 0 if state is None else layout.decode_limit(state)[0]
    table.put(key, state)
    if expired_at != expires_at:
        _schedule(view, ExpiryKind.LIMIT, key, expired_at, expires_at)


def _schedule(view: TransactionView, kind: ExpiryKind, key: bytes, before: int, after: int) -> None:
    if before:
        view.tables.expiry.delete(layout.expiry_key(before, kind, key))
    if after:
        view.tables.expiry.put(layout.expiry_key(after, kind, key), b"")


# Indexes


def _check_unique_entries(view: TransactionView) -> Steps[None]:
    """Check that all unique index entries are free, and delete expired records that have them."""
    taken: dict[bytes, bytes] = {}
    for key in tuple(view.written):
        yield
        record = view.written[key]
        if record is None:
            continue
        for entry in record.index_entries[:]:
            if not entry.unique:
                continue
            unique_key = layout.unique_key(entry.index, entry.value)
            owner = taken.setdefault(unique_key, key)
            if owner == key:
                owner = _owner(view, unique_key, entry) or key
            if owner != key:
                raise UniqueViolation(entry, owner, view.positions.get(key, 0))


def _owner(view: TransactionView, unique_key: bytes, entry: IndexEntry) -> bytes | None:
    """The key that keeps the unique entry, unless this transaction writes that key."""
    owner = view.tables.index.get(unique_key)
    if owner is None or owner in view.written:
        return None  # Records written by this transaction check their own unique index entries.
    _, record = view.stored(owner)
    if record is not None and view.has_expired(record):
        view.remove(owner)
        return None
    return owner


def _entries_of(record: Record | None) -> list[tuple[str, bytes, bool]]:
    entries = [] if record is None else record.index_entries[:]  # A slice is faster to iterate.
    return [(entry.index, entry.value, entry.unique) for entry in entries]


def _update_index(
    view: TransactionView, key: bytes, before: Record | None, after: Record | None
) -> None:
    """Entries that a record keeps are not written again."""
    index, old, new = view.tables.index, _entries_of(before), _entries_of(after)
    is_kept = set(old).intersection(new).__contains__
    for name, value, is_unique in filterfalse(is_kept, old):
        index.delete(layout.index_key(name, value, key))
        # Keep the entry if this transaction has given it to another record.
        if is_unique and index.get(unique_key := layout.unique_key(name, value)) == key:
            index.delete(unique_key)
    for name, value, is_unique in filterfalse(is_kept, new):
        index.put(layout.index_key(name, value, key), b"")
        if is_unique:
            index.put(layout.unique_key(name, value), key)


def _shortened(data: bytes) -> str:
    """Shorten a value for an error message.

    The result must never change, because the message is part of the state (OperationFailed).
    """
    return repr(data[:48].decode(errors="backslashreplace"))
