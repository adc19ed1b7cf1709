"""Exactly-once writes: stores the results of each client's writes, to make retries idempotent.

Rules (Raft dissertation, section 6.3):

- A client id and a sequence number identify a write.
- The result of a write is stored until the client has acknowledged it. The error of a failed
  transaction is also a result.
- A write of an unknown client is refused and never runs.

The results are in memory. After the commands of an entry have run, one row is written for each
client that sent one of them:

    CLIENT row = acknowledged u64 | (sequence u64 | length u32 | TransactionResult)*

`acknowledged` is the highest sequence number up to which the client has acknowledged all results.
The results are those of the client's writes in the entry. A length of 0 means that the write has
run, but its result was not stored. Rows never change. A row is deleted when all its results are
acknowledged, except for the newest row of a client, which shows that the client is known and when
it was last active. The contents of the memory therefore only depend on the rows, and not on how the
entries were split into calls. After a restart or a snapshot, they are loaded from the rows.

The memory is limited:

- A client can have limits.MAX_CLIENT_WINDOW unacknowledged writes. This is checked before a write
  is proposed.
- A result is not stored if it is larger than limits.MAX_REMEMBERED_RESULT_BYTES, or if the client
  would have more than limits.MAX_CLIENT_RESULT_BYTES. Only the fact that the write has run is
  stored.
- Above limits.MAX_CLIENTS clients or limits.MAX_CLIENTS_BYTES in total, the client that has been
  idle longest is forgotten. That is the client whose newest row is the oldest. Retries and repeated
  registrations do not count as activity.
"""

import struct
from collections.abc import Iterable
from heapq import heapify, heappop, heappush
from typing import Final

from kvorum import limits
from kvorum.errors import StorageError
from kvorum_node.machine.tables import Table
from kvorum_node.raft.types import Index
from kvorum_node.storage import layout
from kvorum_node.storage.engine import REPLACE_NODE
from kvorumpb.v1.command_pb2 import OperationError, TransactionResult

WRITE_BYTES: Final = 128
"""The assumed memory overhead of a stored write, without its result."""

_encode: Final = TransactionResult.SerializeToString  # Looking up a method of a message is slow.

_ACKNOWLEDGED: Final = struct.Struct(">Q")
_WRITE: Final = struct.Struct(">QI")

# These errors are never stored, so their messages may differ between versions.
_CLIENT_FORGOTTEN: Final = OperationError(
    reason=OperationError.CLIENT_FORGOTTEN,
    message="the store does not know this client, or has forgotten it to make room for others. The"
    " write was not applied now: register again, and check whether earlier writes were applied",
)
_ALREADY_ACKNOWLEDGED: Final = OperationError(
    reason=OperationError.RESULT_FORGOTTEN,
    message="this attempt was not applied, and it is unknown whether an earlier one was: another"
    " write has acknowledged its number. Keep `acknowledged` below every unanswered write",
)
_RESULT_FORGOTTEN: Final = OperationError(
    reason=OperationError.RESULT_FORGOTTEN,
    message="an earlier attempt of the write has run, but its result was too large to be stored:"
    " read the data to learn whether it has succeeded",
)


class _Window:
    """The unacknowledged writes of one client."""

    __slots__ = ("acknowledged", "dropped", "fresh", "result_bytes", "results", "rows")

    def __init__(self) -> None:
        self.acknowledged = 0
        self.fresh: dict[int, bytes] = {}
        """The results of the current entry, by sequence number."""
        self.results: dict[int, bytes] = {}
        """The results of earlier entries. Empty bytes mean that the result was not stored."""
        self.result_bytes = 0
        self.dropped = 0
        """All results up to this sequence number have been deleted."""
        self.rows: list[tuple[int, Index]] = []
        """A heap of the stored rows: the highest sequence number, and the index of the entry."""

    @property
    def cost_bytes(self) -> int:
        return self.result_bytes + WRITE_BYTES * len(self.results)

    def end_entry(self) -> tuple[bytes, int]:
        """The row of the current entry, and the highest sequence number of its results, or 0."""
        self._drop_acknowledged()
        acknowledged, results = self.acknowledged, self.results
        room = limits.MAX_CLIENT_RESULT_BYTES - self.result_bytes
        parts = [_ACKNOWLEDGED.pack(acknowledged)]
        highest = 0
        for sequence, result in self.fresh.items():
            if sequence > acknowledged:
                kept = results[sequence] = result if len(result) <= room else b""
                room -= len(kept)
                parts += (_WRITE.pack(sequence, len(kept)), kept)
                highest = max(highest, sequence)
        self.result_bytes = limits.MAX_CLIENT_RESULT_BYTES - room
        self.fresh.clear()
        return b"".join(parts), highest

    def _drop_acknowledged(self) -> None:
        results, acknowledged = self.results, self.acknowledged
        gone: Iterable[int] = range(self.dropped + 1, acknowledged + 1)
        if len(results) < acknowledged - self.dropped:
            gone = [sequence for sequence in results if sequence <= acknowledged]
        for sequence in gone:
            self.result_bytes -= len(results.pop(sequence, b""))
        self.dropped = acknowledged


class Clients:
    """The clients of a group. Must not be used again after a failed write to the engine."""

    def __init__(self) -> None:
        self._windows: dict[int, _Window] = {}
        """By client id, the longest idle client first. Clients of the same entry are ordered by
        id."""
        self._changed: set[int] = set()
        """Clients that get a row for the current entry."""
        self._cost_bytes = 0

    def __len__(self) -> int:
        return len(self._windows)

    def register(self, client_id: int) -> None:
        """Add a client if it is not registered."""
        if client_id not in self._windows:
            self._windows[client_id] = _Window()
            self._changed.add(client_id)

    def recall(self, client_id: int, sequence: int) -> TransactionResult | OperationError | None:
        """The stored result of a write, or the reason why it cannot run. None if it must run."""
        window = self._windows.get(client_id)
        if window is None:
            return _CLIENT_FORGOTTEN
        if sequence <= window.acknowledged:
            return _ALREADY_ACKNOWLEDGED
        result = window.results.get(sequence)
        if result is None:
            result = window.fresh.get(sequence)
            if result is None:
                return None
        return TransactionResult.FromString(result) if result else _RESULT_FORGOTTEN

    def remember(
        self, client_id: int, sequence: int, acknowledged: int, result: TransactionResult
    ) -> None:
        """Store the result of a write that has run, after `recall` has returned None."""
        window = self._windows[client_id]
        if acknowledged > window.acknowledged:  # noqa: PLR1730 - faster than max
            window.acknowledged = acknowledged
        self._changed.add(client_id)
        data = _encode(result)
        window.fresh[sequence] = data if len(data) <= limits.MAX_REMEMBERED_RESULT_BYTES else b""

    def save(self, table: Table, index: Index) -> None:
        """Write the rows of the entry, and forget clients above the limits."""
        if not self._changed:
            return
        for client_id in sorted(self._changed):
            window = self._windows.pop(client_id)
            # Move the client to the end, where the most recently active clients are.
            self._windows[client_id] = window
            self._cost_bytes -= window.cost_bytes
            row, highest = window.end_entry()
            self._cost_bytes += window.cost_bytes
            rows = window.rows
            while rows and rows[0][0] <= window.acknowledged:
                table.delete(layout.client_key(client_id, heappop(rows)[1]))
            table.put(layout.client_key(client_id, index), row)
            heappush(rows, (highest, index))
        self._changed.clear()
        while (
            len(self._windows) > limits.MAX_CLIENTS or self._cost_bytes > limits.MAX_CLIENTS_BYTES
        ):
            self._forget(table, next(iter(self._windows)))

    @classmethod
    def load(cls, table: Table) -> Clients:
        """Load the clients from their rows. Raises StorageError if a row is damaged."""
        windows: dict[int, _Window] = {}
        active_at: dict[int, Index] = {}
        for key, row in table.scan():
            client_id, index = _decode_key(key)
            window = windows.setdefault(client_id, _Window())
            # The newest row is the last one, so its value remains.
            window.acknowledged, results = _decode_row(row)
            window.results |= results
            window.rows.append((max(results, default=0), index))
            active_at[client_id] = index
        clients = cls()
        for client_id in sorted(windows, key=lambda client: (active_at[client], client)):
            window = clients._windows[client_id] = windows[client_id]
            heapify(window.rows)
            window.results = {
                sequence: result
                for sequence, result in window.results.items()
                if sequence > window.acknowledged
            }
            window.result_bytes = sum(map(len, window.results.values()))
            window.dropped = window.acknowledged
            clients._cost_bytes += window.cost_bytes
        return clients

    def _forget(self, table: Table, client_id: int) -> None:
        window = self._windows.pop(client_id)
        self._cost_bytes -= window.cost_bytes
        for _, index in window.rows:
            table.delete(layout.client_key(client_id, index))


def _decode_key(key: bytes) -> tuple[int, Index]:
    try:
        return layout.split_client_key(key)
    except struct.error as error:
        raise _damaged() from error


def _decode_row(row: bytes) -> tuple[int, dict[int, bytes]]:
    """The acknowledged sequence number, and the results by sequence number."""
    results: dict[int, bytes] = {}
    try:
        (acknowledged,) = _ACKNOWLEDGED.unpack_from(row)
        position = _ACKNOWLEDGED.size
        while position < len(row):
            sequence, length = _WRITE.unpack_from(row, position)
            position += _WRITE.size
            results[sequence] = row[position : position + length]
            position += length
    except struct.error as error:
        raise _damaged() from error
    if position != len(row):
        raise _damaged()
    return acknowledged, results


def _damaged() -> StorageError:
    return StorageError(
        f"the stored results of a client are damaged: the disk has altered them; {REPLACE_NODE}"
    )
