"""Gives imported records the index entries that the catalogs of their collections demand.

Rules of this module:

- An import never changes a catalog that exists, because the programs of the store rely on it.
- A catalog in the file is written only for a collection without records. The other records could
  lack entries in the indexes that it calls complete.
- If an index cannot be computed, the entries in the file count if the file knows the index: its
  catalog says so, or it has no catalog and one of its records has such an entry.
"""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from kvorum._base.task_groups import gather_to_end
from kvorum._programs.json_lines.records import Record
from kvorum.errors import Compacted, Conflict, IndexRequired, InvalidArgument, PermissionDenied
from kvorum.patterns.collection import Catalogs

if TYPE_CHECKING:
    from kvorum import KV
    from kvorum.atomic import Atomic

CATALOGS: Final = "collection:"


def indexes_in(record: Record) -> dict[str, bool] | None:
    """Return whether each index of a catalog is complete. None if the record is no catalog."""
    if not record.key.startswith(CATALOGS) or ":" in (name := record.key.removeprefix(CATALOGS)):
        return None
    try:
        stored = json.loads(record.value)
        indexes = (stored.get("reindexing") or {}).get("indexes", {}) | stored["indexes"]
        return {f"{name}:{index}": bool(one.get("complete")) for index, one in indexes.items()}
    except AttributeError, LookupError, RecursionError, TypeError, ValueError:
        return None


@dataclass(slots=True)
class Collections:
    """The collections of one partition, or of a store without partitions."""

    kv: KV
    trusts_all: bool = False
    """Whether the user has confirmed the entries and the catalogs in the file."""
    notes: list[str] = field(default_factory=list[str])
    _catalogs: Catalogs | None = None
    """None as long as the store has no catalog. One check then covers all keys."""
    _seen: set[str] = field(default_factory=set[str])
    """The indexes in which the file has entries."""
    _known: dict[str, set[str]] = field(default_factory=dict[str, set[str]])
    """For each collection whose catalog is in the file, the indexes whose entries are there too."""
    _first_revision: int = 0

    @property
    def has_catalogs(self) -> bool:
        return self._catalogs is not None

    def notice(self, record: Record) -> None:
        self._seen.update(entry.index for entry in record.index_entries)

    async def begin(self, catalogs: Iterable[Record]) -> None:
        """Look at the store, and compare it with the catalogs in the file."""
        for catalog in catalogs:
            await self._compare(catalog)
        try:
            page = await self.kv.list(CATALOGS, limit=1, keys_only=True)
        except PermissionDenied:
            self._first_revision = await self.kv.revision()
        else:
            self._first_revision = page.revision
            if not page.entries:
                return
        self.forget(CATALOGS)

    async def prepare(self, records: Sequence[Record], atomic: Atomic) -> list[Record]:
        """Return the records with their entries, and add the checks of their catalogs.

        Raises:
            InvalidArgument: the entries of a record cannot be computed.
        """
        if (catalogs := self._catalogs) is None:
            atomic.check_range(CATALOGS, exists=False)
            return list(records)
        revisions: dict[str, int] = {}

        async def indexed(record: Record) -> Record:
            trusted = None if self.trusts_all else self._known.get(_name_in(record), self._seen)
            try:
                demand = await catalogs.demand(
                    record.key, record.value, index_entries=record.index_entries, trusted=trusted
                )
            except IndexRequired as error:
                raise InvalidArgument(
                    f"{record.key!r}: {error.message}. If the file is an export that has all"
                    " entries of this index, give --trust-indexes"
                ) from error
            if demand.catalog is not None:  # If the catalog changes meanwhile, the check must fail.
                revisions.setdefault(demand.catalog, demand.revision)
            is_same = set(demand.index_entries) == set(record.index_entries)
            return record if is_same else replace(record, index_entries=demand.index_entries)

        firsts = {_name_in(record): record for record in records}.values()
        await gather_to_end(map(indexed, firsts))  # This reads the catalogs in one round trip.
        prepared = [await indexed(record) for record in records]
        for key, revision in revisions.items():
            atomic.check(key, revision=revision)
        return prepared

    def forget(self, key: str) -> None:
        """Read a catalog again, because the check of this key has failed."""
        self._catalogs = self._catalogs or Catalogs(self.kv, may_write=False)
        self._catalogs.forget(key)

    async def adopt(self, catalog: Record, *, is_late: bool) -> bool:
        """Write a catalog of the file if that is safe. Returns whether the store has it now.

        `is_late`: this import has already written records, with the entries of the file.
        """
        prefix = catalog.key.removeprefix(CATALOGS) + ":"
        while (is_same := await self._compare(catalog)) is None:
            revision = self._first_revision if is_late else await self.kv.revision()
            if not self.trusts_all and await self._has_records(prefix, revision):
                self.notes.append(
                    f"{catalog.key!r} was left out, because the collection already had records:"
                    " call its reindex, or give --trust-indexes if they have all index entries"
                )
                return False
            atomic = self.kv.atomic().check(catalog.key, exists=False)
            if not (is_late or self.trusts_all):
                atomic.check_range(prefix, unchanged_since=revision)
            with suppress(Conflict):
                await atomic.put(catalog.key, catalog.value, type="bytes").commit()
        if not is_same:
            self.notes.append(f"{catalog.key!r} was left out: the store keeps its own indexes")
        return is_same

    async def _compare(self, catalog: Record) -> bool | None:
        """Return whether the store has the same catalog; None if it has none."""
        stored = await self.kv.get(catalog.key, type="bytes")
        is_same = None if stored is None else stored.value == catalog.value
        self._known[catalog.key.removeprefix(CATALOGS)] = {
            index
            for index, is_complete in (indexes_in(catalog) or {}).items()
            if is_complete or is_same is not False
        }
        return is_same

    async def _has_records(self, prefix: str, revision: int) -> bool:
        """A key with a further colon is a record only if it is in an index of the collection."""
        if not revision:
            return False
        try:
            async for entry in self.kv.scan(prefix, revision=revision, keys_only=True):
                is_indexed = any(one.index.startswith(prefix) for one in entry.index_entries)
                if is_indexed or ":" not in entry.key.removeprefix(prefix):
                    return True
        except Compacted:
            return True
        return False


def _name_in(record: Record) -> str:
    return record.key.partition(":")[0]
