"""Updates the index entries of all records in a collection, while other clients use it.

The records are read page by page. If the index entries of a record differ from the definition, a
transaction writes the record again with the same value, metadata and expiry time. The transaction
starts again if another client has written the record in the meantime. Therefore no write is lost,
and a run can be repeated at any time.

A unique value belongs to the record that was created first. If a younger record has its index
entry, one transaction moves the entry, so that no third record can take the value in between.

After each page, the run stores its progress in the catalog, on condition that the catalog has not
changed since its last write. After a crash, the next run continues from there. If two runs are
active, the one that has begun last continues, and the other one gets a `Conflict`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kvorum.entry import Entry, IndexEntry
from kvorum.errors import Compacted, Conflict, DeadlineExceeded, UniqueViolation
from kvorum.limits import DEFAULT_TIMEOUT_SECONDS
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.indexes import IndexedValue, Schema
from kvorum.patterns.collection.records import Records
from kvorum.toolkit import check_timeout

if TYPE_CHECKING:
    from kvorum.kv import KV
    from kvorum.transaction import Transaction

PAGE_RECORDS: Final = 256
"""How many records are checked, and written concurrently if necessary, before progress is
stored."""


@dataclass(frozen=True, slots=True)
class UniqueConflict:
    """Two records with the same value of a unique index. The value finds only the owner."""

    index: str
    value: str
    id: str
    """The record that the value does not find."""
    owner: str
    """The id of the record that the value finds. It was created first."""


@dataclass(frozen=True, slots=True)
class Reindexed:
    """The progress of `reindex`, and its final result."""

    seen: int
    """Checked records, including those of an interrupted run that this run continues."""

    total: int | None
    """The number of records when this run began. None if counting them took longer than the
    timeout."""

    changed: int
    """Records whose index entries differed from the definition."""

    conflicts: tuple[UniqueConflict, ...]
    """The conflicts that this run has found. An index with conflicts stays incomplete."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A record whose index entries differ from the definition."""

    id: str

    missing: tuple[IndexEntry, ...]
    """Entries in the indexes of the collection. They contain the stored form of the values."""

    surplus: tuple[IndexEntry, ...]


Progress = Callable[[Reindexed], Awaitable[None]]


class Reindexing:
    """One run of `reindex`."""

    def __init__(
        self, kv: "KV", schema: Schema, catalog: Catalog, type: Any, timeout: float | None
    ) -> None:
        self._kv = kv
        self._schema = schema
        self._catalog = catalog
        self._records = Records(kv, schema, type)
        self._type = type
        self._timeout = timeout
        self._revision = 0
        """The revision of the catalog after the last write of this run."""
        self._indexes: dict[str, Any] = {}
        """The indexes in the catalog."""
        self._cursor: str | None = None
        self._seen = self._changed = 0
        self._total: int | None = None
        self._rivals: dict[IndexedValue, dict[str, int]] = {}
        """For each value with a conflict: the keys that have it, with their `created_revision`."""
        self._conflicted: set[str] = set()
        """Indexes with conflicts, including those that an interrupted run has found."""

    async def run(self, progress: Progress | None, *, restart: bool) -> Reindexed:
        await self._begin(restart=restart)
        while True:
            page = await self._records.page(
                limit=PAGE_RECORDS, cursor=self._cursor, timeout=self._timeout
            )
            await self._repair(page.entries)
            self._seen += len(page)
            self._cursor = page.cursor
            if page.complete:
                break
            await self._save(self._indexes, self._state())
            if progress is not None:
                await progress(self._report())
        await self._end()
        if progress is not None:
            await progress(self._report())
        return self._report()

    async def _begin(self, *, restart: bool) -> None:
        """Continue an interrupted run if it had the same definition."""
        await self._catalog.open(self._timeout)
        with suppress(DeadlineExceeded, TimeoutError, Compacted):
            async with asyncio.timeout(check_timeout(self._timeout or DEFAULT_TIMEOUT_SECONDS)):
                self._total = await self._records.count(self._timeout)
        entry = await self._catalog.get(self._timeout)
        if entry is not None:
            self._revision, self._indexes = entry.revision, entry.value["indexes"]
            left = entry.value["reindexing"]
            if left is not None and left["indexes"] == self._schema.definition() and not restart:
                self._cursor = left["cursor"]
                self._seen, self._changed = left["seen"], left["changed"]
                self._conflicted = set(left["conflicted"])
        await self._save(self._indexes, self._state())

    async def _repair(self, entries: Sequence[Entry[Any]]) -> None:
        """Write the records again whose index entries differ from the definition."""
        differing = [entry for entry in entries if difference(self._schema, entry) is not None]
        try:
            async with asyncio.TaskGroup() as group:
                # The oldest records begin, so that few index entries have to be moved again.
                for entry in sorted(differing, key=lambda entry: entry.created_revision):
                    group.create_task(self._write_again(entry.key, entry.created_revision))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _write_again(self, key: str, created: int) -> None:
        """Retry until the record has all index entries, except those that older records have."""
        taken: set[IndexEntry] = set()
        younger: dict[IndexEntry, str] = {}
        wanted: list[Any] = []
        while True:
            try:
                await self._kv.transaction(timeout=self._timeout).run(
                    lambda txn: self._put_again(txn, key, taken, younger, wanted)
                )
            except UniqueViolation as error:
                indexed = self._schema.taken(error, wanted[-1])
                if indexed is None:
                    raise
                owner_created = await self._created_revision(error.owner)
                self._conflicted.add(indexed.index)
                rivals = self._rivals.setdefault(indexed, {})
                rivals |= {key: created, error.owner: owner_created}
                if (created, key) < (owner_created, error.owner):
                    younger[indexed.entry] = error.owner
                else:
                    taken.add(indexed.entry)
            else:
                self._changed += bool(wanted)
                return

    async def _created_revision(self, key: str) -> int:
        """Return 0 for a key that is gone or outside the collection, so that it is not written."""
        if not key.startswith(self._schema.prefix):
            return 0
        entry = await self._kv.get(key, type="bytes", timeout=self._timeout)
        return 0 if entry is None else entry.created_revision

    async def _put_again(
        self,
        txn: "Transaction",
        key: str,
        taken: set[IndexEntry],
        younger: dict[IndexEntry, str],
        wanted: list[Any],
    ) -> None:
        """Write the unchanged record with its correct index entries, except those in `taken`.

        The `younger` records lose the unique entries that this record gets. If there is something
        to write, the value is appended to `wanted`.
        """
        wanted.clear()
        stored = await txn.get(key, type="bytes")  # keeps the value exactly as it is stored
        read = await txn.get(key, type=self._type)
        if stored is None or read is None or not self._schema.is_record(stored):
            return
        entries = self._schema.entries(read.value, kept=stored.index_entries)
        entries = [entry for entry in entries if entry not in taken]
        if set(entries) == set(stored.index_entries):
            return
        wanted.append(read.value)
        moved = younger.keys() & entries
        for other in {younger[entry] for entry in moved}:
            if (rival := await txn.get(other, type="bytes")) is not None:
                _put_with(txn, rival, [one for one in rival.index_entries if one not in moved])
        _put_with(txn, stored, entries)

    async def _end(self) -> None:
        """Store which indexes are complete. Indexes that are no longer defined are removed."""
        indexes = {
            name: {**index, "complete": name not in self._conflicted}
            for name, index in self._schema.definition().items()
        }
        await self._save(indexes, None)
        self._catalog.remember({"indexes": indexes, "reindexing": None})

    async def _save(self, indexes: dict[str, Any], state: dict[str, Any] | None) -> None:
        key = self._schema.catalog_key
        try:
            self._revision = await self._kv.put(
                key,
                {"indexes": indexes, "reindexing": state},
                revision=self._revision,
                type="json",
                timeout=self._timeout,
            )
        except Conflict as error:
            raise Conflict(
                f"this run of reindex for {self._schema.name!r} has ended: another one has begun, "
                "or a program with other indexes has begun to write",
                check=error.check,
                key=key,
            ) from None

    def _state(self) -> dict[str, Any]:
        return {
            "indexes": self._schema.definition(),
            "cursor": self._cursor,
            "seen": self._seen,
            "changed": self._changed,
            "conflicted": sorted(self._conflicted),
        }

    def _report(self) -> Reindexed:
        conflicts: list[UniqueConflict] = []
        for indexed, rivals in self._rivals.items():
            by_age = sorted((created, key) for key, created in rivals.items())
            owner, *others = (self._schema.id_of(key) for _, key in by_age)
            value = str(indexed.value)
            conflicts += (UniqueConflict(indexed.index, value, one, owner) for one in others)
        return Reindexed(self._seen, self._total, self._changed, tuple(conflicts))


def _put_with(txn: "Transaction", stored: Entry[bytes], entries: list[IndexEntry]) -> None:
    """Change only the index entries of a record."""
    txn.put(
        stored.key,
        stored.value,
        keep_ttl=True,
        metadata=stored.metadata,
        index_entries=entries,
        type="bytes",
    )


async def differences(records: Records, schema: Schema) -> AsyncIterator[Difference]:
    """Compare all records with the definition."""
    async for entry in records.scan(page_size=PAGE_RECORDS):
        found = difference(schema, entry)
        if found is not None:
            yield found


def difference(schema: Schema, entry: Entry[Any]) -> Difference | None:
    """Compare the index entries of a record with the definition. None if they are equal."""
    try:
        wanted = schema.entries(entry.value, kept=entry.index_entries)
    except Exception as error:
        error.add_note(f"the record is {schema.name} {schema.id_of(entry.key)!r}")
        raise
    missing = [indexed for indexed in wanted if indexed not in entry.index_entries]
    surplus = [indexed for indexed in entry.index_entries if indexed not in wanted]
    if not missing and not surplus:
        return None
    return Difference(schema.id_of(entry.key), schema.own(missing), schema.own(surplus))
