"""Writes one chunk of records, with one transaction for each partition.

`batch_put` cannot do this, because the transaction checks catalogs and keys.
"""

import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from kvorum import toolkit
from kvorum._base.task_groups import gather_to_end
from kvorum._programs.importer.collections import CATALOGS, Collections
from kvorum._programs.importer.existing import ADVICE, Existing, difference, read_stored
from kvorum._programs.json_lines.records import MIN_TTL_SECONDS, Record
from kvorum.entry import Entry
from kvorum.errors import Conflict, InvalidArgument, KvorumError, OperationFailed

if TYPE_CHECKING:
    from kvorum import KV

RETRY_SECONDS: Final = 60.0
"""How long a chunk of records is retried before the import fails."""
CHUNK_RECORDS: Final = 500
"""Each record can need a check and a put. The transaction also has room for checks of catalogs."""


class Outcome(Enum):
    """What has happened to a record that the store has not refused."""

    WRITTEN = auto()
    KEPT = auto()
    """The key exists, and its record is unchanged, except for a later expiry."""
    EXPIRED = auto()


@dataclass(slots=True)
class Put:
    """A record and its result."""

    record: Record
    outcome: Outcome | None = None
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
    existing: Existing
    retry_seconds: float = RETRY_SECONDS
    _with_streams: set[int] = field(default_factory=set, init=False)
    """The partitions for which `_enable_streams` has succeeded."""

    async def write(self, puts: list[Put]) -> None:
        """Fill in the results. Raises the errors that do not belong to one record."""
        parts: defaultdict[int, list[Put]] = defaultdict(list)
        for put in puts:
            parts[number_of(put.record, len(self.stores))].append(put)
        await gather_to_end(self._write(number, part) for number, part in parts.items())

    async def _write(self, number: int, puts: list[Put]) -> None:
        """If the store refuses a record, halve the transaction until the record is alone."""
        try:
            await self._enable_streams(number, puts)
            await self._commit(number, puts)
        except (OperationFailed, InvalidArgument) as error:
            if len(puts) == 1:
                puts[0].error = error
            else:
                await self._write(number, puts[: len(puts) // 2])
                await self._write(number, puts[len(puts) // 2 :])

    async def _enable_streams(self, number: int, puts: list[Put]) -> None:
        """A group deletes the entries of expired streams only after its first append.

        This one creates an empty stream for a millisecond, within the keys of an imported stream,
        which the user may write.
        """
        state = next((put.record for put in puts if put.record.is_stream_state), None)
        if state is not None and number not in self._with_streams:
            change = self.stores[number].kv.atomic()
            change.append(state.key.removesuffix("state") + "import:", ttl=MIN_TTL_SECONDS)
            await change.commit(timeout=self.retry_seconds)
            self._with_streams.add(number)

    async def _commit(self, number: int, puts: list[Put]) -> None:
        collections, seconds = self.stores[number], self.retry_seconds
        store = collections.kv
        while puts := _not_expired(puts):
            atomic = store.atomic()
            records = await collections.prepare([put.record for put in puts], atomic)
            now = time.time()
            for record in records:
                if self.existing is not Existing.REPLACE:
                    atomic.check(record.key, exists=False)
                atomic.put(
                    record.key,
                    record.value,
                    ttl=record.ttl_at(now),
                    metadata=record.metadata or None,
                    index_entries=record.index_entries or None,
                    type="bytes",
                )
            try:
                await atomic.commit(timeout=seconds)
            except Conflict as error:
                if error.key.startswith(CATALOGS):
                    collections.forget(error.key)
                if self.existing is Existing.REPLACE:
                    continue
                by_key = {put.record.key: put for put in puts}
                equal: list[tuple[Put, Entry[bytes]]] = []
                async for record, stored in read_stored(store, records, seconds):
                    put = by_key[record.key]
                    if self.existing is Existing.KEEP:
                        put.outcome = Outcome.KEPT
                    elif how := difference(record, stored):
                        put.error = InvalidArgument(
                            f"{how}, so the import has stopped. It has replaced no record, and you"
                            f" can repeat it: {ADVICE}"
                        )
                    else:
                        equal.append((put, stored))
                await self._keep(store, equal)
            else:
                for put in puts:
                    put.outcome = Outcome.WRITTEN
                return

    async def _keep(self, store: KV, equal: list[tuple[Put, Entry[bytes]]]) -> None:
        """Keep equal records at least as long as the file says. A conflict leaves no outcome."""
        seconds, later = self.retry_seconds, list[tuple[Entry[bytes], float]]()
        if ends := [(put, one, one.expires_at) for put, one in equal if one.expires_at]:
            at = (await store.list(ends[0][1].key, limit=1, keys_only=True, timeout=seconds)).at
            now = time.time()
            for put, stored, end in ends:
                if (ttl := put.record.ttl_at(now)) and at and ttl > (end - at).total_seconds():
                    later.append((stored, ttl))
        if later:
            touches = store.atomic()
            for stored, ttl in later:
                touches.check(stored.key, revision=stored.revision).touch(stored.key, ttl)
            try:
                await touches.commit(timeout=seconds)
            except Conflict:
                return
        for put, _ in equal:
            put.outcome = Outcome.KEPT


def _not_expired(puts: list[Put]) -> list[Put]:
    """Return the puts that have no result yet. Records can expire while the file is checked."""
    now = time.time()
    for put in puts:
        end = put.record.expires_at
        if end is not None and end <= now and not put.record.is_stream_state:
            put.outcome = Outcome.EXPIRED
    return [put for put in puts if put.outcome is None and put.error is None]
