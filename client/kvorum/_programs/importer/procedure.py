"""The steps of an import: it checks the records of a file, and then writes them."""

import math
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import ExitStack, aclosing
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import TYPE_CHECKING, Final

from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.progress import RecordCounter
from kvorum._programs.importer import bulk
from kvorum._programs.importer.collections import Collections, indexes_in
from kvorum._programs.importer.columns import indexed_fields
from kvorum._programs.importer.destination import Destination, Taken
from kvorum._programs.importer.existing import Existing, count_repeated
from kvorum._programs.importer.reader import Reader
from kvorum._programs.importer.record_writer import Outcome, Put, RecordWriter
from kvorum._programs.json_lines.records import Record
from kvorum.errors import UniqueViolation
from kvorum.patterns.batch import CHUNK_ITEMS

if TYPE_CHECKING:
    from kvorum import KV

PIPE_CHECK_SECONDS: Final = 10.0
"""How long records from a pipe are checked before the first write. A pipe may never end."""


@dataclass(slots=True)
class Import:
    """One run of `kvorum import`."""

    reader: Reader
    file_bytes: int | None
    """None for a pipe."""
    progress: RecordCounter
    in_flight: int
    retry_seconds: float
    allows_foreign: bool
    is_check: bool
    existing: Existing
    trusts_indexes: bool
    repeated: int = 0
    """How many records repeat an earlier key. A pipe counts only while it is checked."""
    kept: int = 0
    """How many records were left out because their keys exist."""
    expired: int = 0
    """How many have expired after they were read."""
    refused: int = 0
    """How many were left out because of a unique value."""
    has_begun_reading: bool = False
    """From then on, the thread that reads the source also closes it."""
    _destination: Destination = field(init=False)
    _stores: list[Collections] = field(init=False)

    async def run(self, kv: KV) -> list[str]:
        """Return notes for the user."""
        self._destination = destination = await Destination.of(
            kv, allows_foreign=self.allows_foreign
        )
        self._stores = [Collections(store, self.trusts_indexes) for store in destination.stores]
        self.reader.columns.fields_of = await indexed_fields(kv)
        may_be_endless = self.file_bytes is None and not self.is_check
        self.has_begun_reading = True
        async with aclosing(bulk.read_ahead(self._read(), self.reader.source)) as rest:
            with bulk.holding() as held:
                is_all = await held.fill(rest, PIPE_CHECK_SECONDS if may_be_endless else math.inf)
                catalogs = await self._begin(held)
                taken = await self._check(held)
                keeps_existing = self.existing is Existing.KEEP
                owners = [] if keeps_existing else destination.owners(taken, held)
                notes = await destination.notes(held)
                if not is_all:
                    console.hint("the pipe has not ended: writing before all records are checked")
                else:
                    self.progress.expect(held.count)
                if self.is_check:
                    per_record = {(one.number, one.key): one for one in taken}
                    for one in per_record.values() if keeps_existing else ():
                        if not await destination.stores[one.number].exists(one.key):
                            self._refuse(str(one))
                    existing = await destination.count_existing(held)
                    summary = f"records: {held.count:,}, with a key that exists: {existing:,}"
                    return [
                        f"nothing was written; {summary}",
                        *notes,
                        *self.reader.columns.warnings(),
                    ]
                writer = RecordWriter(self._stores, self.existing, self.retry_seconds)
                for catalog in catalogs:
                    await self._adopt(catalog, is_late=False)
                if self.existing is Existing.REPLACE:
                    await self._free_values(writer, owners)
                await bulk.write_chunks(writer, self._all(held, rest), self.in_flight, self._report)
        notes += (note for store in self._stores for note in store.notes)
        notes += self.reader.columns.warnings()
        if self.kept and self.existing is Existing.KEEP:
            notes.insert(0, f"keys that exist, and were kept: {self.kept:,}")
        elif self.kept:
            notes.insert(0, f"records that the store already had: {self.kept:,}")
        return notes

    def _read(self) -> Iterator[Record]:
        for record in self.reader:
            self._destination.place(record)
            if self.file_bytes is not None:
                self.progress.bytes = self.reader.source.tell()
            self.progress.check()
            yield record

    def _store_of(self, record: Record) -> Collections:
        return self._stores[self._destination.number_of(record)]

    async def _begin(self, held: Iterable[Record]) -> list[Record]:
        """Return the catalogs in the file."""
        catalogs = []
        for record in held:
            if record.index_entries:
                self._store_of(record).notice(record)
            if indexes_in(record) is not None:
                catalogs.append(record)
        for store in self._stores:
            await store.begin(one for one in catalogs if self._store_of(one) is store)
        return catalogs

    async def _check(self, held: Iterable[Record]) -> list[Taken]:
        """Check the records with the index entries that they are going to get."""

        async def indexed() -> AsyncIterator[Record]:
            remaining = iter(held)
            while some := list(islice(remaining, CHUNK_ITEMS)):
                for store in self._stores:
                    part = [record for record in some if self._store_of(record) is store]
                    for record in await store.prepare(part, store.kv.atomic()):
                        yield record

        with ExitStack() as stack:
            records = held
            if any(store.has_catalogs for store in self._stores):
                records = prepared = stack.enter_context(bulk.holding())
                await prepared.fill(indexed())
            taken = await self._destination.check(records)
            placed = ((self._destination.number_of(one), one) for one in held)
            self.repeated = count_repeated(placed, self.existing)
            if self.existing is Existing.REFUSE:
                await self._destination.refuse_changes(records)
            return taken

    async def _adopt(self, catalog: Record, *, is_late: bool) -> None:
        store = self._store_of(catalog)
        is_kept = self.existing is not Existing.REPLACE and await store.kv.exists(catalog.key)
        is_there = await store.adopt(catalog, is_late=is_late)
        self.kept += is_kept and (is_there or self.existing is Existing.KEEP)
        self.progress.count(int(is_there and not is_kept))

    async def _free_values(self, writer: RecordWriter, groups: list[list[Record]]) -> None:
        """Write each group in one transaction. The records are counted when they are written again.

        A group that is too large for that gives up its unique entries instead, if no catalog
        demands them.
        """
        chunks: list[list[Record]] = [[]]
        for group in groups:
            for part in [group] if len(group) <= CHUNK_ITEMS else map(_without_unique, group):
                if len(chunks[-1]) + len(part) > CHUNK_ITEMS:
                    chunks.append([])
                chunks[-1] += part
        for chunk in chunks:
            await writer.write(puts := [Put(self._destination.place(one)) for one in chunk])
            bulk.raise_first_error(puts)

    async def _all(
        self, held: Iterable[Record], rest: AsyncIterator[Record]
    ) -> AsyncIterator[Record]:
        for record in held:
            if indexes_in(record) is None:
                yield self._destination.place(record)
        async for record in rest:
            self._store_of(record).notice(record)
            if indexes_in(record) is None:
                yield self._destination.place(record)
            else:
                await self._adopt(record, is_late=True)

    def _report(self, puts: list[Put]) -> None:
        outcomes = [put.outcome for put in puts]
        self.progress.count(outcomes.count(Outcome.WRITTEN))
        self.kept += outcomes.count(Outcome.KEPT)
        self.expired += outcomes.count(Outcome.EXPIRED)
        for put in puts:
            if self.existing is Existing.KEEP and isinstance(put.error, UniqueViolation):
                self._refuse(f"{put.record.key!r} was not written: {put.error}")
            elif put.error is not None:
                bulk.raise_first_error([put])

    def _refuse(self, message: str) -> None:
        self.refused += 1
        console.hint(message)


def _without_unique(record: Record) -> list[Record]:
    return [replace(record, index_entries=tuple(e for e in record.index_entries if not e.unique))]
