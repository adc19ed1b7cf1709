"""The records as one transaction sees and changes them before it is committed.

Rules:

- A record that has expired by log time is absent, even if it is still stored.
- A read sees the earlier writes of the transaction first, then the tables.
- This module does not change the tables. commit.py does that if the transaction succeeds.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from kvorum import limits
from kvorum_node.machine import records
from kvorum_node.machine.tables import Tables
from kvorum_node.storage import layout
from kvorum_node.storage.layout import StoredLease
from kvorumpb.v1.command_pb2 import Command, CompactOperation, IndexEntry, OperationError, Record

_RECORD_BYTES: Final = 64
_ENTRY_BYTES: Final = 16
"""The size of a record and of an index entry in a message, without their contents."""


class OperationFailed(Exception):
    """Cancels the current transaction. The caller adds the position of the operation to `error`.

    The messages are stored with the results of clients' writes (clients.py). Changing a text would
    make the states of two versions differ.
    """

    def __init__(
        self,
        reason: OperationError.Reason.ValueType,
        message: str,
        *,
        value: int = 0,
        has_ttl: bool = False,
    ) -> None:
        super().__init__(message)
        self.error = OperationError(reason=reason, message=message, value=value, has_ttl=has_ttl)


type Stored = tuple[bytes, Record | None]
"""The stored data of a key before the transaction, expired or not, and the record that it contains.
Empty bytes and None if there is none. (A tuple, because every write creates one.)"""

_NOTHING: Final[Stored] = (b"", None)


class TransactionView:
    """The records for one transaction at a time. Each transaction starts with `begin`."""

    __slots__ = (
        "_read_count",
        "_result_bytes",
        "absent_keys",
        "appended",
        "command",
        "compaction",
        "has_unstored_fields",
        "horizon",
        "lease",
        "limits",
        "loaded",
        "log_time_ms",
        "oldest_revision",
        "position",
        "positions",
        "replaced_bytes",
        "revision",
        "tables",
        "takes_revision",
        "touched",
        "written",
    )

    def __init__(self, tables: Tables, oldest_revision: int) -> None:
        self.tables = tables
        self.horizon: Final = tables.leases.horizon
        self.oldest_revision = oldest_revision
        """The oldest revision that can be read."""
        self.command: Command | None = None
        """The command with the transaction. None for a read."""
        self.begin(0, 0)

    def begin(self, revision: int, log_time_ms: int) -> None:
        """Discard the previous transaction. The new one will write at `revision`."""
        self.revision = revision
        self.log_time_ms = log_time_ms
        self.written: dict[bytes, Record | None] = {}
        """The new record of each written key. None if the key is deleted."""
        self.touched: set[bytes] = set()
        """Written keys whose only change is the expiry time."""
        self.limits: dict[bytes, bytes | None] = {}
        """The new state of each rate limit, encoded by layout.encode_limit. None if it is
        deleted."""
        self.lease: tuple[int, StoredLease | None] | None = None
        """The ID of the lease that is granted, renewed or ended, and its new state."""
        self.compaction: CompactOperation | None = None
        self.appended: int | None = None
        """The number of entries that were added to streams. None without an append."""
        self.takes_revision = False
        """Whether the transaction takes its revision even without a change."""
        self.has_unstored_fields = False
        """Whether the result has fields that are not stored for retries."""
        self.position = 0
        """The position of the current operation."""
        self.positions: dict[bytes, int] = {}
        """For each key, the last operation that wrote its index entries, else the first that
        touched it."""
        self.replaced_bytes = 0
        """The size of the stored data that the transaction replaces or deletes."""
        self.absent_keys = 0
        """The number of keys that lists at a revision have skipped."""
        self._read_count = 0
        self.loaded: dict[bytes, Stored] = {}
        """The results of `stored`. It contains all written keys."""
        self._result_bytes = 0

    @property
    def has_short_searches(self) -> bool:
        """See Command.short_searches. A read needs no feature level, because one node runs it."""
        return self.command is None or self.command.short_searches

    def stored(self, key: bytes) -> Stored:
        """The data in the tables."""
        if key in self.loaded:
            return self.loaded[key]
        data = self.tables.data.get(key)
        stored = self.loaded[key] = _NOTHING if data is None else (data, records.parse(key, data))
        return stored

    def has_expired(self, record: Record) -> bool:
        return 0 < record.expire_time_ms <= self.log_time_ms

    def count_reads(self, count: int = 1) -> bool:
        """Count records that are read in a range. Returns False above the limit."""
        self._read_count += count
        return self._read_count <= limits.MAX_TRANSACTION_RECORDS

    def read(self, key: bytes) -> Record | None:
        if key in self.written:
            return self.written[key]
        _, record = self.stored(key)
        # Not `has_expired`, because every put gets here, and a call takes time.
        return None if record is None or 0 < record.expire_time_ms <= self.log_time_ms else record

    def write(
        self,
        key: bytes,
        value: bytes,
        *,
        current: Record | None,
        expire_time_ms: int = 0,
        metadata: bytes = b"",
        index_entries: Iterable[IndexEntry] = (),
        lease: int = 0,
    ) -> None:
        """Write a record. `current` is the result of `read` for the key."""
        record = Record()  # Assigned one by one below: keyword arguments take half as long again.
        record.value = value
        record.revision = self.revision
        if current is None:
            record.created_revision = self.revision
            record.version = 1
        else:
            record.created_revision = current.created_revision
            record.version = current.version + 1
        record.update_time_ms = self.log_time_ms
        if expire_time_ms:
            record.expire_time_ms = expire_time_ms
        if lease:
            record.lease = lease
        if metadata:
            record.metadata = metadata
        if index_entries:
            record.index_entries.extend(index_entries)
            self.positions[key] = self.position
        self._change(key, record)

    def remove(self, key: bytes) -> None:
        self._change(key, None)

    def remove_with_lease(self, key: bytes) -> None:
        """Delete a key of a lease that ends. This never fails: the lease has limited its keys."""
        self.replaced_bytes += len(self.stored(key)[0])
        self.written[key] = None

    def remove_in_range(self, key: bytes, record: Record) -> bool:
        """Delete a record of a range. Returns False and changes nothing above a limit."""
        replaced = 0 if key in self.written else len(self.stored(key)[0])
        if self.replaced_bytes + replaced > limits.MAX_REPLACED_BYTES:
            return False
        if not self.count_reads(1 + len(record.index_entries)):
            return False
        self._change(key, None)
        return True

    def touch(self, key: bytes, current: Record, expire_time_ms: int) -> None:
        """Change the expiry time of a record. `current` is the result of `read` for the key."""
        if current.expire_time_ms == expire_time_ms:
            return
        record = Record()
        record.CopyFrom(current)
        record.expire_time_ms = expire_time_ms
        only_touched = key in self.touched or key not in self.written
        self._change(key, record)
        if record.index_entries:
            self.positions.setdefault(key, self.position)
        if only_touched:
            self.touched.add(key)

    def expire_after(self, ttl_ms: int) -> int:
        """The expiry time for a TTL that starts now. 0 means that the record does not expire.

        Raises OperationFailed if the time is out of range.
        """
        if not ttl_ms:
            return 0
        expire_time_ms = self.log_time_ms + ttl_ms
        if expire_time_ms > limits.MAX_INTEGER:
            raise OperationFailed(
                OperationError.INTEGER_OVERFLOW,
                f"a time to live of {ttl_ms} ms from {self.log_time_ms} on ends beyond the range"
                " of int64: the clock of the cluster is wrong",
            )
        return expire_time_ms

    def scan(
        self, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, Record | None]]:
        """The records from `start` to `end` (excluded; None means no end).

        An expired or deleted record is returned as None, so that the caller can pause while it
        skips any number of them.
        """
        written = sorted(
            (key for key in self.written if start <= key and (end is None or key < end)),
            reverse=not reverse,  # In reverse, so that `pop` returns the next key.
        )
        for key, data in self.tables.data.scan(start, end, reverse=reverse):
            while written and (written[-1] > key if reverse else written[-1] < key):
                yield written[-1], self.written[written.pop()]
            if written and written[-1] == key:
                yield key, self.written[written.pop()]
                continue
            record = records.parse(key, data)
            yield key, None if self.has_expired(record) else record
        while written:
            yield written[-1], self.written[written.pop()]

    def add_to_result(
        self, key: bytes, record: Record, result: Record, *, keys_only: bool = False
    ) -> None:
        """Copy a record with its key to the result, and check the total size of the results."""
        if keys_only:
            result.CopyFrom(records.without_value(record))
        else:
            result.CopyFrom(record)
            records.load_value(result, key, self.tables.values)
        result.key = key
        self._result_bytes += len(key) + len(result.value) + len(result.metadata) + _RECORD_BYTES
        for entry in result.index_entries[:]:
            self._result_bytes += len(entry.index) + len(entry.value) + _ENTRY_BYTES
        if self._result_bytes > limits.MAX_RESULT_BYTES:
            raise OperationFailed(
                OperationError.RESULT_TOO_LARGE,
                f"the transaction reads {self._result_bytes} bytes; at most"
                f" {limits.MAX_RESULT_BYTES} are returned: read large values with get and list",
            )

    def value(self, key: bytes, record: Record) -> bytes:
        """The value of a record that `read` or `scan` has returned for the key."""
        return records.load_value(record, key, self.tables.values).value

    def limit(self, key: bytes) -> bytes:
        """The state of a rate limit. Empty if there is none, or if it has expired."""
        held = self.limits[key] if key in self.limits else self.tables.limits.get(key)
        if held is None:
            return b""
        expire_time_ms, state = layout.decode_limit(held)
        return b"" if expire_time_ms <= self.log_time_ms else state

    def store_limit(self, key: bytes, state: bytes, expire_time_ms: int) -> None:
        """Store the state of a rate limit until it expires. An empty state deletes it."""
        self.limits[key] = layout.encode_limit(expire_time_ms, state) if state else None

    def _change(self, key: bytes, record: Record | None) -> None:
        if key not in self.written:
            self.replaced_bytes += len((self.loaded.get(key) or self.stored(key))[0])
            if self.replaced_bytes > limits.MAX_REPLACED_BYTES:
                raise OperationFailed(
                    OperationError.RANGE_TOO_LARGE,
                    f"the transaction replaces or removes {self.replaced_bytes} bytes; at most"
                    f" {limits.MAX_REPLACED_BYTES} may be: split it",
                )
        self.written[key] = record
        if self.touched:
            self.touched.discard(key)
