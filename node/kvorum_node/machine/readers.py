"""Keeps the state unchanged for read-only transactions that have paused.

Entries are applied during such a pause. Before they reach the engine, the tables of each reader get
the old contents of the changed rows as unsaved changes. The reader therefore continues to see the
state at its start. History cannot do this job, because it has no old expiry times.
"""

from dataclasses import dataclass
from typing import Final

from kvorum import limits
from kvorum.errors import Overloaded
from kvorum_node.machine.steps import Steps, advance, always
from kvorum_node.machine.tables import Table, Tables

_ROW_BYTES: Final = 512
"""An overhead for each kept row. It limits the number of rows, because each scan reads them all."""

type OldRows = list[dict[bytes, bytes | None]]
"""The previous rows of each table in `_visible`. None means that the row did not exist."""


@dataclass(eq=False, slots=True)
class _Reader:
    tables: Tables
    kept_bytes: int = 0


class Readers:
    """The read-only transactions that are in progress."""

    def __init__(self) -> None:
        self._readers: set[_Reader] = set()

    def __bool__(self) -> bool:
        return bool(self._readers)

    def read[T](self, tables: Tables, steps: Steps[T]) -> Steps[T]:
        """Run steps that read the tables. Raises Overloaded if their state could not be kept."""
        reader = _Reader(tables)
        self._readers.add(reader)
        try:
            while (result := advance(steps, always)) is None:
                yield
                if reader not in self._readers:
                    raise Overloaded(
                        "too much data was replaced while the transaction was reading: retry later",
                        limit="MAX_REPLACED_BYTES",
                        maximum=limits.MAX_REPLACED_BYTES,
                    )
            return result
        finally:
            self._readers.discard(reader)

    def preserve(self, old: OldRows) -> None:
        """Keep rows that the engine is about to change. The readers' tables are outdated then."""
        size = sum(_size(key, value) for rows in old for key, value in rows.items())
        for reader in tuple(self._readers):
            reader.kept_bytes += size
            if reader.kept_bytes > limits.MAX_REPLACED_BYTES:
                self._readers.remove(reader)
                continue
            for table, rows in zip(_visible(reader.tables), old, strict=True):
                for key in rows.keys() - table.changed.keys():
                    table.changed[key] = rows[key]

    def cancel(self) -> None:
        """Make all readers fail, because the whole state was replaced."""
        self._readers.clear()


def old_rows(stored: Tables, changing: Tables) -> Steps[OldRows]:
    """The rows in `stored` that readers can see, and that `changing` is going to change.

    Ends early with more than a reader may keep, because a compaction can delete GiBs of values.
    """
    old: OldRows = []
    size = 0
    for before, after in zip(_visible(stored), _visible(changing), strict=True):
        # These tables have a revision in their keys, so readers ignore their new rows.
        only_grows = before in (stored.history, stored.keys, stored.values)
        rows: dict[bytes, bytes | None] = {}
        old.append(rows)
        for key, value in after.changed.items():
            if value is None or not only_grows:
                rows[key] = before.get(key)
                size += _size(key, rows[key])
                if size > limits.MAX_REPLACED_BYTES:
                    return old
                yield
    return old


def _size(key: bytes, value: bytes | None) -> int:
    return _ROW_BYTES + len(key) + len(value or b"")


def _visible(tables: Tables) -> tuple[Table, ...]:
    """The tables that checks and reading operations use."""
    return tables.data, tables.expiry, tables.history, tables.keys, tables.leases, tables.values
