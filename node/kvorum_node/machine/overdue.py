"""Finds out whether the result of a read depends on an expiry that is not in the log yet.

A record or a key lease is *overdue* if the state still has it, although it has expired at the time
of a read. The keys of an overdue lease are overdue too. The read must not return them. It must not
hide them either, because the clock of the next leader may be behind, or a renewal may be in
progress. It raises `NeedsLogTime` instead, and runs again when an entry has advanced log time.

Nothing is overdue once log time has reached the time of the read. In doubt, a read waits.
architecture/read-path.md explains why this is correct.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Final

from kvorum_node.machine import records
from kvorum_node.machine.cursor import Position, Selection
from kvorum_node.machine.tables import Tables
from kvorum_node.machine.transactions.checks import bounds
from kvorum_node.storage import layout
from kvorum_node.storage.layout import ExpiryKind
from kvorumpb.v1.command_pb2 import Check, Operation, Record, Transaction

MAX_ROWS: Final = 1_000
"""How many rows the search for overdue records reads. Any number can expire at the same time."""

MAX_LEASE_OVERDUE_MS: Final = 100
"""If a key lease has been overdue for longer, as after an outage, every read waits. The revision of
its reply would contain the keys of the lease, and a transaction would read them there."""


class NeedsLogTime(Exception):
    """The result of a read may depend on something that is overdue."""


class Overdue:
    """All that is overdue. The methods are only valid until the next change of the state."""

    def __init__(self, tables: Tables, log_time_ms: int, now_ms: int) -> None:
        """Raises NeedsLogTime if too much is overdue."""
        self._tables = tables
        self._rows_left = MAX_ROWS
        rows = map(layout.split_expiry_key, tables.expiry.rows(log_time_ms + 1, now_ms + 1))
        self.keys = {key for _, kind, key in self._take(rows) if kind is ExpiryKind.RECORD}
        self._leases: list[int] = []
        if tables.leases.horizon.first_lease_ms <= now_ms:
            due = takewhile(lambda row: row[0] <= now_ms, tables.leases.by_expiry())
            self._leases = [lease for _, lease in self._take(due)]
        for lease in self._leases:
            self.keys.update(self._take(tables.leases.keys(lease)))
        self._sorted = sorted(self.keys)

    def affects_selection(self, selection: Selection) -> bool:
        """Whether any page of a list has an overdue record."""
        if not selection.index:
            return self._has_key_in(selection.start, selection.end)
        return any(
            entry.index == selection.index and selection.contains(Position(record.key, entry.value))
            for record in self._records()
            for entry in record.index_entries
        )

    def affects_transaction(self, transaction: Transaction) -> bool:
        """Whether a check, or an operation of either branch, names something that is overdue."""
        operations = (*transaction.operations, *transaction.otherwise)
        return any(map(self._affects_check, transaction.checks)) or any(
            map(self._affects_operation, operations)
        )

    def _affects_check(self, check: Check) -> bool:
        if check.HasField("range"):
            return self._has_key_in(*bounds(check.range))
        return check.key in self.keys

    def _affects_operation(self, operation: Operation) -> bool:
        match operation.WhichOneof("operation"):
            case "get":
                return operation.get.key in self.keys
            case "list":
                return self._has_key_in(*bounds(operation.list.range))
            case "get_lease":
                asked = operation.get_lease
                return asked.id in self._leases or (
                    asked.keys and any(record.lease == asked.id for record in self._records())
                )
            case "list_leases":
                return bool(self._leases)
            case _:
                return True

    def _has_key_in(self, start: bytes, end: bytes | None) -> bool:
        first = bisect_left(self._sorted, start)
        return first < len(self._sorted) and (end is None or self._sorted[first] < end)

    def _records(self) -> Iterator[Record]:
        return (records.read(key, self._tables.data.get(key) or b"") for key in self._sorted)

    def _take[T](self, rows: Iterator[T]) -> list[T]:
        taken = list(islice(rows, self._rows_left + 1))
        self._rows_left -= len(taken)
        if self._rows_left < 0:
            raise NeedsLogTime
        return taken
