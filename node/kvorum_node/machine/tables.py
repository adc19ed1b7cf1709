"""The tables of a state: the stored data, with unsaved changes on top of it.

Rules:

- Keys are relative to the space (storage/layout.py).
- Reads and scans see the unsaved changes.
- The engine does not change until all tables are saved in one batch. After `discard`, the tables
  can be used for the next entries.
"""

from collections.abc import Collection, Iterator
from operator import countOf
from typing import Final

from kvorum_node.machine.horizon import NEVER_MS, Horizon
from kvorum_node.machine.steps import Steps
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Batch, Engine, Family, RowKey
from kvorum_node.storage.layout import Space, StoredLease

_STEP_ROWS: Final = 5_000


class Table:
    """One family of one space."""

    __slots__ = ("_engine", "_family", "_prefix", "_space_end", "changed", "rescanned")

    def __init__(self, engine: Engine, family: Family, prefix: bytes, space_end: bytes) -> None:
        """`prefix` is the start of the space, and `space_end` its end."""
        self._engine = engine
        self._family = family
        self._prefix, self._space_end = prefix, space_end
        self.changed: dict[bytes, bytes | None] = {}
        """The unsaved changes. None means that the key is deleted."""
        self.rescanned = 0
        """The total number of unsaved changes that scans have read. Each scan reads all of them."""

    def get(self, key: bytes) -> bytes | None:
        if key in self.changed:
            return self.changed[key]
        # One lookup for all keys of an entry would save less than it costs to collect the keys.
        return self._engine.get(self._family, self._prefix + key)

    def row_key(self, key: bytes) -> RowKey:
        """Where the engine stores the key."""
        return self._family, self._prefix + key

    def put(self, key: bytes, value: bytes | None) -> None:
        """Write a value. None deletes the key."""
        self.changed[key] = value

    def delete(self, key: bytes) -> None:
        self.changed[key] = None

    def scan(
        self, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values from `start` to `end` (excluded; None means no end).

        Changes after the call are not visible to the scan.
        """
        self.rescanned += len(self.changed)
        skip = len(self._prefix)
        stored = (
            (key[skip:], value)
            for key, value in self._engine.scan(
                self._family,
                self._prefix + start,
                self._space_end if end is None else self._prefix + end,
                reverse=reverse,
            )
        )
        changed = {
            key: value
            for key, value in self.changed.items()
            if start <= key and (end is None or key < end)
        }
        return _merged(stored, changed, reverse=reverse) if changed else stored

    def count(self, start: bytes, end: bytes | None) -> Iterator[int]:
        """Like `Engine.count`. The table must not have unsaved changes."""
        upper = self._space_end if end is None else self._prefix + end
        return self._engine.count(self._family, self._prefix + start, upper)

    def unsaved_puts(self) -> int:
        """The number of unsaved changes that are not deletes."""
        return len(self.changed) - countOf(self.changed.values(), None)

    def save(self, batch: Batch, changed: Collection[tuple[bytes, bytes | None]]) -> None:
        """Add some of the unsaved changes to the batch."""
        family, prefix = self._family, self._prefix
        puts = [(family, prefix + key, value) for key, value in changed if value is not None]
        batch.puts += puts
        if len(puts) < len(changed):
            batch.deletes += [(family, prefix + key) for key, value in changed if value is None]

    def discard(self) -> None:
        """Discard the unsaved changes."""
        self.changed = {}
        self.rescanned = 0


class ExpiryTable(Table):
    """The table EXPIRY. Scans start at the first row, because the tombstones before it are slow."""

    __slots__ = ("horizon",)

    def __init__(self, engine: Engine, prefix: bytes, space_end: bytes) -> None:
        super().__init__(engine, Family.EXPIRY, prefix, space_end)
        self.horizon: Final = Horizon()

    def put(self, key: bytes, value: bytes | None) -> None:
        super().put(key, value)
        expire_time_ms, kind, _ = layout.split_expiry_key(key)
        self.horizon.note(key, expire_time_ms, kind)

    def rows(self, start_ms: int = 0, end_ms: int | None = None) -> Iterator[bytes]:
        """The keys of the rows that expire from `start_ms` to `end_ms` (excluded)."""
        start = max(layout.expiry_bound(start_ms), self.horizon.first_row)
        end = None if end_ms is None else layout.expiry_bound(end_ms)
        return (key for key, _ in self.scan(start, end))


class LeaseTable(Table):
    """The table LEASE. Each renewal leaves a tombstone, so scans by time start at the horizon."""

    __slots__ = ("horizon",)

    def __init__(self, engine: Engine, prefix: bytes, space_end: bytes, horizon: Horizon) -> None:
        super().__init__(engine, Family.LEASE, prefix, space_end)
        self.horizon: Final = horizon

    def load(self, lease: int) -> StoredLease | None:
        """The lease, even if it has expired."""
        stored = self.get(layout.lease_key(lease))
        return None if stored is None else layout.decode_lease(stored)

    def store(self, lease: int, after: StoredLease | None) -> None:
        """Write a lease, or delete it. The caller writes the rows of its keys."""
        before = self.load(lease)
        self.put(layout.lease_key(lease), None if after is None else after.encode())
        if before is None or after is None:
            count = self.total() + (after is not None) - (before is not None)
            self.put(layout.LEASE_COUNT, count.to_bytes(8))
        elif before.expire_time_ms == after.expire_time_ms:
            return
        if before is not None:
            self.delete(layout.lease_expiry_key(before.expire_time_ms, lease))
        if after is not None:
            self.put(layout.lease_expiry_key(after.expire_time_ms, lease), b"")
            self.horizon.first_lease_ms = min(self.horizon.first_lease_ms, after.expire_time_ms)

    def total(self) -> int:
        """The number of leases."""
        return int.from_bytes(self.get(layout.LEASE_COUNT) or b"")

    def keys(self, lease: int, start: bytes = b"") -> Iterator[bytes]:
        """The keys that are attached to the lease, from `start` on."""
        prefix = layout.attached_prefix(lease)
        rows = self.scan(prefix + start, layout.prefix_end(prefix))
        return (row[len(prefix) :] for row, _ in rows)

    def by_expiry(self) -> Iterator[tuple[int, int]]:
        """The expire time and the ID of each lease, the earliest first."""
        start = layout.lease_expiry_key(self.horizon.first_lease_ms)
        rows = self.scan(start, layout.LEASE_EXPIRIES_END)
        return (layout.split_lease_expiry_key(row) for row, _ in rows)

    def first_expiry_ms(self) -> int:
        """The earliest expire time of a lease, or NEVER_MS. Moves the horizon there."""
        horizon = self.horizon
        if horizon.first_lease_ms < NEVER_MS:
            first = next(self.by_expiry(), None) if self.total() else None
            horizon.first_lease_ms = NEVER_MS if first is None else first[0]
        return horizon.first_lease_ms


class Tables:
    """All tables of a state. META is not one of them."""

    __slots__ = (
        "_all",
        "clients",
        "data",
        "expiry",
        "history",
        "index",
        "keys",
        "leases",
        "limits",
        "values",
    )

    def __init__(self, engine: Engine, space: Space) -> None:
        start, end = space.range
        self.clients: Final = Table(engine, Family.CLIENT, start, end)
        self.data: Final = Table(engine, Family.DATA, start, end)
        self.expiry: Final = ExpiryTable(engine, start, end)
        self.history: Final = Table(engine, Family.HISTORY, start, end)
        self.index: Final = Table(engine, Family.INDEX, start, end)
        self.keys: Final = Table(engine, Family.KEYS, start, end)
        self.leases: Final = LeaseTable(engine, start, end, self.expiry.horizon)
        self.limits: Final = Table(engine, Family.LIMIT, start, end)
        self.values: Final = Table(engine, Family.VALUE, start, end)
        self._all: Final = (
            self.clients,
            self.data,
            self.expiry,
            self.history,
            self.index,
            self.keys,
            self.leases,
            self.limits,
            self.values,
        )

    def unsaved_work(self) -> int:
        """The number of unsaved rows. A row counts once more for each scan that looked at it."""
        return sum(len(table.changed) + table.rescanned for table in self._all)

    def save(self, batch: Batch) -> Steps[None]:
        """Add the unsaved changes to the batch."""
        for table in self._all:
            changed = table.changed
            if len(changed) > _STEP_ROWS:
                # The write of the batch cannot pause, and takes half as long with sorted keys.
                keys = sorted(changed)
                for first in range(0, len(keys), _STEP_ROWS):
                    table.save(
                        batch, [(key, changed[key]) for key in keys[first : first + _STEP_ROWS]]
                    )
                    yield
            elif changed:
                table.save(batch, changed.items())

    def discard(self) -> None:
        """Discard the unsaved changes."""
        for table in self._all:
            if table.changed:
                table.discard()


def _merged(
    stored: Iterator[tuple[bytes, bytes]], changed: dict[bytes, bytes | None], *, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Merge stored rows and changes in the order of the keys. Changes replace stored rows."""
    keys = sorted(changed, reverse=not reverse)  # In reverse, so that `pop` returns the next key.
    for key, value in stored:
        while keys and (keys[-1] > key if reverse else keys[-1] < key):
            yield from _present(keys.pop(), changed)
        if keys and keys[-1] == key:
            yield from _present(keys.pop(), changed)
        else:
            yield key, value
    while keys:
        yield from _present(keys.pop(), changed)


def _present(key: bytes, changed: dict[bytes, bytes | None]) -> Iterator[tuple[bytes, bytes]]:
    value = changed[key]
    if value is not None:
        yield key, value
