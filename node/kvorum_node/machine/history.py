"""Reads records at an earlier revision (multi-version concurrency control, MVCC).

For each change of a key, KEYS has the record before the change. The record at a revision is
therefore in the first row of the key after that revision. Without such a row, it is the current
record in DATA.

A revision shows the state at the log time of its write. A record that had expired by then is
absent, even if only a later revision deletes it. The functions here return such records, and their
callers compare the expiry time with `time_of`.
"""

from collections.abc import Iterator
from typing import NamedTuple

from kvorum.errors import Compacted, FutureRevision
from kvorum_node.machine import records
from kvorum_node.machine.tables import Tables
from kvorum_node.storage import layout
from kvorum_node.storage.layout import EventKind
from kvorumpb.v1.command_pb2 import Record


class PastEvent(NamedTuple):
    """An event in history, without its records."""

    revision: int
    ordinal: int
    """The position within the revision, from 0."""
    kind: EventKind
    log_time_ms: int
    key: bytes


class History:
    """The events after the oldest revision. Not valid after the next change of the state."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables

    def events(self, revision: int, ordinal: int = 0) -> Iterator[PastEvent]:
        """All events from this position on, in order."""
        for stored, event in self._tables.history.scan(layout.history_key(revision, ordinal)):
            at, number = layout.split_history_key(stored)
            yield PastEvent(at, number, *layout.decode_event(event))

    def time_of(self, revision: int) -> int:
        """The log time at which a revision was written. 0 if the history has no event of it."""
        return time_of(self._tables, revision)

    def put_at(self, key: bytes, revision: int) -> bytes | None:
        """The stored record that was written at the revision, or None if it has been deleted.

        If the key was touched later, the record may have a newer expiry time.
        """
        data = self._tables.data.get(key)
        if data is not None and records.parse(key, data).revision == revision:
            return data
        after = self._tables.keys.scan(
            layout.version_key(key, revision + 1), layout.version_key(key, 2**64 - 1)
        )
        return next((data for _, data in after), None) or None

    def before(self, key: bytes, revision: int) -> bytes | None:
        """The stored record before the change at this revision, or None."""
        return self._tables.keys.get(layout.version_key(key, revision)) or None

    def value_of(self, record: Record, key: bytes) -> bytes:
        """Load the value of a record in history that is stored separately. Raises StorageError."""
        return records.value_apart(record, key, self._tables.values)


def require_readable(revision: int, oldest: int, newest: int) -> None:
    """Raise Compacted or FutureRevision if the revision cannot be read."""
    if revision < oldest:
        raise Compacted(
            f"revision {revision} was compacted; the oldest that can be read is {oldest}",
            revision=revision,
            oldest_revision=oldest,
        )
    if revision > newest:
        raise FutureRevision(
            f"revision {revision} is not there yet; the newest is {newest}",
            revision=revision,
            newest_revision=newest,
        )


def time_of(tables: Tables, revision: int) -> int:
    """The log time at which a revision was written. 0 if the history has no event of it.

    Of the readable revisions, only the oldest one and the empty first one can lack their events.
    """
    event = tables.history.get(layout.history_key(revision))
    return 0 if event is None else layout.decode_event(event)[1]


def record_at(
    tables: Tables, key: bytes, revision: int, *, newest: int | None = None
) -> Record | None:
    """The record of a key at a revision, which must be readable.

    A large value is not loaded (records.load_value). If the caller passes the current revision as
    `newest`, a read at that revision does not search KEYS.
    """
    changed = None
    if revision != newest:
        end = layout.version_key(key, 2**64 - 1)
        changed = next(tables.keys.scan(layout.version_key(key, revision + 1), end), None)
    data = tables.data.get(key) if changed is None else changed[1]
    return records.read(key, data) if data else None


def last_record(tables: Tables, key: bytes, revision: int, *, oldest: int) -> Record | None:
    """Like `record_at`. For an absent key, the record that was removed last, if after `oldest`."""
    if (record := record_at(tables, key, revision)) is not None:
        return record
    start, end = layout.version_key(key, oldest + 1), layout.version_key(key, revision + 1)
    _, data = next(tables.keys.scan(start, end, reverse=True), (None, None))
    return records.read(key, data) if data else None
