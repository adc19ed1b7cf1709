"""Writes one chunk of records, with one transaction for each partition.

`batch_put` cannot do this, because the transaction checks catalogs and keys.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvorum import toolkit
from kvorum._importer.collections import CATALOGS, Collections
from kvorum.errors import Conflict, InvalidArgument, KvorumError, OperationFailed
from kvorum.json_lines.records import Record

RETRY_SECONDS: Final = 60.0
"""How long a chunk of records is retried before the import fails."""


@dataclass(slots=True)
class Put:
    """A record and its result."""

    record: Record
    is_written: bool = False
    error: KvorumError | None = None
    """Why the store has refused this record."""


def number_of(record: Record, partitions: int) -> int:
    """Return the partition that gets a record."""
    if partitions == 1:
        return 0
    origin = record.partition
    return toolkit.partition_of(record.key, partitions) if origin is None else origin.number


@dataclass(frozen=True, slots=True)
class RecordWriter:
    """Writes records whose keys differ."""

    stores: Sequence[Collections]
    """One for each partition."""
    keeps_existing: bool = False
    """Write only the records whose keys are absent."""
    retry_seconds: float = RETRY_SECONDS

    async def write(self, puts: list[Put]) -> None:
        """Fill in the results. Raises the errors that do not belong to one record."""
        parts: defaultdict[int, list[Put]] = defaultdict(list)
        for put in puts:
            parts[number_of(put.record, len(self.stores))].append(put)
        writes = (self._write(number, part) for number, part in parts.items())
        for outcome in await asyncio.gather(*writes, return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _write(self, number: int, puts: list[Put]) -> None:
        """If the store refuses a record, halve the transaction until the record is alone."""
        try:
            await self._commit(number, puts)
        except (OperationFailed, InvalidArgument) as error:
            if len(puts) == 1:
                puts[0].error = error
            else:
                await self._write(number, puts[: len(puts) // 2])
                await self._write(number, puts[len(puts) // 2 :])

    async def _commit(self, number: int, puts: list[Put]) -> None:
        collections, seconds = self.stores[number], self.retry_seconds
        store = collections.kv
        while puts:
            atomic = store.atomic()
            for record in await collections.prepare([put.record for put in puts], atomic):
                if self.keeps_existing:
                    atomic.check(record.key, exists=False)
                atomic.put(
                    record.key,
                    record.value,
                    ttl=record.ttl,
                    metadata=record.metadata or None,
                    index_entries=record.index_entries or None,
                    type="bytes",
                )
            try:
                await atomic.commit(timeout=seconds)
            except Conflict as error:
                if error.key.startswith(CATALOGS):
                    collections.forget(error.key)
                if not self.keeps_existing:
                    continue
                reads = (store.exists(put.record.key, timeout=seconds) for put in puts)
                found = await asyncio.gather(*reads)
                puts = [put for put, exists in zip(puts, found, strict=True) if not exists]
            else:
                break
        for put in puts:
            put.is_written = True
