"""Updates the index entries of all records in a collection, while other clients use it.

A run first makes its indexes binding, so that each later write has their entries. It then reads the
records page by page. If the index entries of a record differ, the transaction of the page writes it
with the same value, metadata and expiry time, on condition that it has not changed. Therefore no
write is lost, and a run can be repeated at any time. At the end, the indexes become complete.
A value changes only if an index reads a field that the model generates (factories.py).

A unique value belongs to the record that was created first. If a younger record has its index
entry, one transaction moves the entry, so that no third record can take the value in between. The
transaction that leaves a record without an entry also stores a conflict for it. The end of a run
examines these records again, so a crash cannot hide a conflict.

The progress has its own key, because each change of the catalog makes all writers read it again.
Each transaction of a run checks the catalog, which has the ID of the run that has begun last. Any
other run gets a `Conflict`.
"""

import asyncio
import json
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from kvorum import keys
from kvorum.atomic import Atomic
from kvorum.codecs import Codec
from kvorum.entry import Entry, IndexEntry, Page, UpTo
from kvorum.errors import (
    Compacted,
    Conflict,
    DeadlineExceeded,
    DecodeError,
    IndexRequired,
    InvalidArgument,
    KvorumError,
    PermissionDenied,
    UniqueViolation,
)
from kvorum.limits import DEFAULT_TIMEOUT_SECONDS
from kvorum.patterns.collection.bulk import run_all, write_group
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.definitions import Definition
from kvorum.patterns.collection.factories import with_generated_fields
from kvorum.patterns.collection.indexes import IndexedValue, Schema
from kvorum.patterns.collection.redefinition import TWIN, Redefinition, TwinsNeeded, naming_record
from kvorum.patterns.collection.rules import Value
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import Deadline, check_timeout, enter_event_loop

PAGE_RECORDS: Final = 256
"""How many records are checked, and written if necessary, before progress is stored."""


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
    """The conflicts that are not solved. An index with conflicts stays incomplete."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A record whose index entries differ from the definition."""

    id: str

    missing: tuple[IndexEntry, ...]
    """Entries in the indexes of the collection. They contain the stored form of the values."""

    surplus: tuple[IndexEntry, ...]


type Progress = Callable[[Reindexed], Awaitable[None]]

_OF_RECORDS: Final = (DecodeError, IndexRequired, InvalidArgument)

_START: Final[dict[str, Any]] = {"cursor": None, "seen": 0, "changed": 0}


async def reindex(
    catalog: Catalog,
    codec: Codec[Any],
    timeout: float | None,
    progress: Progress | None,
    *,
    restart: bool,
) -> Reindexed:
    """Usually this is one run. A unique index that needs a twin takes three (redefinition.py)."""
    schema, program, changed = catalog.schema, catalog, 0
    while True:
        run = Reindexing(program, codec, timeout)
        try:
            result = await run.run(progress, restart=restart)
        except TwinsNeeded as needed:
            twins = {name + TWIN: schema.indexes[name] for name in needed.names}
            program = Catalog(catalog.kv, Schema(schema.name, schema.indexes | twins), catalog.type)
            continue
        program, changed = catalog, max(changed, result.changed)
        if result.conflicts or not run.has_twins:
            catalog.conflicting = run.conflicting
            return replace(result, changed=changed)


class Reindexing:
    """One run of `reindex`."""

    def __init__(self, catalog: Catalog, codec: Codec[Any], timeout: float | None) -> None:
        self._kv, self._schema, self._records = catalog.kv, catalog.schema, catalog.records
        self._catalog = catalog
        self._codec = codec
        self._timeout = timeout
        self._id = secrets.token_hex(8)
        self._progress_key = f"{catalog.key}:progress"
        self._conflicts = f"{catalog.key}:conflict:"
        self._cursor: str | None = None
        self._seen = self._changed = 0
        self._total: int | None = None
        self._own = set[str]()
        self._rivals: dict[IndexedValue, dict[str, int]] = {}
        """For each value with a conflict: the keys that have it, with their `created_revision`."""
        self.has_twins = False

    @property
    def conflicting(self) -> set[str]:
        return {key for rivals in self._rivals.values() for key in rivals}

    async def run(self, progress: Progress | None, *, restart: bool) -> Reindexed:
        await enter_event_loop()
        with suppress(DeadlineExceeded, TimeoutError, Compacted):
            async with asyncio.timeout(check_timeout(self._timeout or DEFAULT_TIMEOUT_SECONDS)):
                self._total = await self._records.count(self._timeout)
        await self._commit(lambda version: self._begin(version, restart=restart))
        while True:
            page = await self._records.page(UpTo(PAGE_RECORDS), self._cursor, lambda: self._timeout)
            # The oldest records begin, so that few index entries have to be moved again.
            by_age = sorted(page, key=lambda entry: entry.created_revision)
            try:
                await write_group(by_age, self._repair_all, lambda one: self._repair(one.key, one))
            except Exception as error:
                # Another run can continue after an outage, but would stop at the same record.
                if isinstance(error, _OF_RECORDS) or not isinstance(error, KvorumError):
                    with suppress(KvorumError):
                        await self._commit(self._withdraw)
                raise
            self._seen += len(page)
            self._cursor = page.cursor
            if page.complete:
                break
            await self._commit(self._save)
            if progress is not None:
                await progress(self._report())
        await self._examine_conflicts()
        await self._commit(self._end)
        if progress is not None:
            await progress(self._report())
        return self._report()

    async def _commit(self, build: Callable[[Version], Awaitable[Atomic]]) -> None:
        """Commit a step on condition that the catalog stays as the step has seen it."""
        while True:
            with self._catalog.naming_prefixes("--write"):
                version = await self._catalog.open(Deadline.of(self._kv, self._timeout))
            atomic = (await build(version)).check(self._catalog.key, revision=version.revision)
            with suppress(Conflict), self._catalog.naming_prefixes("--write"):
                await atomic.commit(timeout=self._timeout)
                self._catalog.forget(version)
                return

    async def _begin(self, version: Version, *, restart: bool) -> Atomic:
        """Make the indexes binding. Continue an interrupted run if it had the same definition."""
        change = Redefinition(self._catalog, version, self._codec, self._timeout)
        own = await change.choose()
        self._own = set(own)
        others = change.others(own)
        self.has_twins = any(name + TWIN in others | own for name in own)
        left = _START
        is_same = version.building == set(own) and own.items() <= version.indexes.items()
        if version.run is not None and is_same and not restart:
            stored = await self._kv.get(self._progress_key, type="json", timeout=self._timeout)
            if stored is not None and stored.value["run"] == version.run.get("run"):
                left = stored.value
        self._cursor, self._seen, self._changed = left["cursor"], left["seen"], left["changed"]
        binding = frozenset(own) | {name for name, one in others.items() if not one.complete}
        begun = Version(0, others | own, binding, {"run": self._id})
        return (await self._save(begun)).put(self._catalog.key, begun.dump(), type="json")

    async def _save(self, version: Version) -> Atomic:
        self._require_own(version)
        state = {"cursor": self._cursor, "seen": self._seen, "changed": self._changed}
        return self._kv.atomic().put(self._progress_key, {"run": self._id, **state}, type="json")

    async def _end(self, version: Version) -> Atomic:
        """An index with conflicts stays binding only if it has been complete before."""
        self._require_own(version)
        conflicted = {indexed.index for indexed in self._rivals}
        indexes = dict(version.indexes)
        for name in self._own | (conflicted & indexes.keys()):
            index, is_right = indexes[name], name not in conflicted
            indexes[name] = replace(
                index,
                complete=is_right,
                was_complete=not (is_right or index.is_new),
                has_gaps=index.has_gaps and not (index.has_nulls and name in self._own),
            )
        return self._ending(version, indexes)

    async def _withdraw(self, version: Version) -> Atomic:
        """Remove the new indexes of a run that has failed."""
        self._require_own(version)
        kept = {name: one for name, one in version.indexes.items() if not one.is_new}
        return self._ending(version, kept)

    def _ending(self, version: Version, indexes: dict[str, Definition]) -> Atomic:
        damaged = frozenset(name for name, one in indexes.items() if one.was_complete)
        ended = Version(0, indexes, damaged, {} if damaged else None)
        atomic = self._kv.atomic().delete(self._progress_key)
        return atomic.put(self._catalog.key, ended.dump(), type="json")

    def _require_own(self, version: Version) -> None:
        if (version.run or {}).get("run") != self._id:
            raise Conflict(
                f"this run of reindex for {self._schema.name!r} has ended: another one has begun, "
                "an index was dropped, or a program has written that cannot compute a new index "
                "or repeats one of its unique values",
                check=0,
                key=self._catalog.key,
            )

    async def _examine_conflicts(self) -> None:
        """Find out which of the stored conflicts still exist, and delete the others."""
        self._rivals.clear()
        cursor, is_complete = None, False
        read = partial(self._kv.list, self._conflicts, limit=PAGE_RECORDS, type="json")
        while not is_complete:
            page: Page[Any] = await read(cursor=cursor, timeout=self._timeout)
            await run_all(self._repair(conflict.value, None) for conflict in page)
            cursor, is_complete = page.cursor, page.complete

    async def _repair_all(self, page: list[Entry[bytes]]) -> None:
        """Write all records that differ. `_examine_conflicts` deletes their stored conflicts."""
        atomic, changed, revisions = self._kv.atomic(), 0, set[int]()
        deadline = Deadline.of(self._kv, self._timeout)
        for entry in page:
            version, data, computed = await self._compute(entry, deadline)
            entries = self._schema.entries_of(computed, entry.index_entries)
            if _differs(entry, data, entries):
                _put_with(atomic, entry, data, entries)
                revisions.add(version.revision)
                changed += 1
        for revision in revisions:
            atomic.check(self._catalog.key, revision=revision)
        if changed:
            await atomic.commit(timeout=self._timeout)
            self._changed += changed

    async def _compute(
        self, entry: Entry[bytes], deadline: Deadline
    ) -> tuple[Version, bytes, list[IndexedValue]]:
        """The value and the entries that a record needs. Those that cannot be computed are kept."""
        data = with_generated_fields(self._schema, entry, self._codec)
        value, kept = Value(entry.key, data, self._codec), entry.index_entries
        version, computed = await self._catalog.prepare(value, deadline, kept, trusted=None)
        self._require_own(version)
        return version, data, computed

    async def _repair(self, key: str, listed: Entry[bytes] | None) -> None:
        """Retry until the record has all index entries, except those that older records have.

        Without `listed`, the record has a stored conflict, which may be solved.
        """
        taken: set[IndexEntry] = set()
        younger: dict[IndexEntry, str] = {}
        entry = listed or await self._get(key)
        while entry is not None and self._schema.is_record(entry):
            with naming_record(self._schema, key):
                deadline = Deadline.of(self._kv, self._timeout)
                version, data, computed = await self._compute(entry, deadline)
            wanted = self._schema.entries_of(computed, entry.index_entries)
            entries = [one for one in wanted if one not in taken]
            differs = _differs(entry, data, entries)
            if not differs and entries == wanted and listed is not None:
                return
            atomic = self._kv.atomic().check(self._catalog.key, revision=version.revision)
            if differs:
                _put_with(atomic, entry, data, entries)
            self._store_conflict(atomic, key, exists=entries != wanted)
            await self._take_from(atomic, {one: younger[one] for one in entries if one in younger})
            try:
                await atomic.check(key, revision=entry.revision).commit(timeout=self._timeout)
            except UniqueViolation as error:
                if (indexed := self._schema.taken_of(error, computed)) is None:
                    raise
                if await self._is_older(entry, error.owner, indexed):
                    younger[indexed.entry] = error.owner
                else:
                    taken.add(indexed.entry)
            except Conflict as error:
                if error.key == self._catalog.key:
                    self._catalog.forget(version)
                entry = await self._get(key)
            else:
                self._changed += differs
                return
        if listed is None:
            atomic = self._store_conflict(self._kv.atomic(), key, exists=False)
            with suppress(Conflict):
                revision = 0 if entry is None else entry.revision
                await atomic.check(key, revision=revision).commit(timeout=self._timeout)

    async def _is_older(self, entry: Entry[bytes], owner: str, indexed: IndexedValue) -> bool:
        """Note a conflict. An owner that is gone or outside the collection counts as the oldest."""
        found = await self._get(owner) if owner.startswith(self._schema.prefix) else None
        created = 0 if found is None else found.created_revision
        self._rivals.setdefault(indexed, {}).update(
            {entry.key: entry.created_revision, owner: created}
        )
        return (entry.created_revision, entry.key) < (created, owner)

    async def _take_from(self, atomic: Atomic, owners: dict[IndexEntry, str]) -> None:
        """Remove unique entries from the records that have them."""
        for key in set(owners.values()):
            if (rival := await self._get(key)) is not None:
                kept = [one for one in rival.index_entries if one not in owners]
                _put_with(atomic, rival, rival.value, kept)
                self._store_conflict(atomic, key, exists=True)

    def _store_conflict(self, atomic: Atomic, key: str, *, exists: bool) -> Atomic:
        name = keys.below(self._conflicts, key.removeprefix(self._schema.prefix))
        value = json.dumps(key).encode()  # unlike the codec, this accepts keys that are not UTF-8
        return atomic.put(name, value, type="bytes") if exists else atomic.delete(name)

    async def _get(self, key: str) -> Entry[bytes] | None:
        return await self._kv.get(key, type="bytes", timeout=self._timeout)

    def _report(self) -> Reindexed:
        conflicts: list[UniqueConflict] = []
        for indexed, rivals in self._rivals.items():
            by_age = sorted((created, key) for key, created in rivals.items())
            owner, *others = (self._schema.id_of(key) for _, key in by_age)
            index, value = indexed.index.removesuffix(TWIN), str(indexed.value)
            conflicts += (UniqueConflict(index, value, one, owner) for one in others)
        return Reindexed(self._seen, self._total, self._changed, tuple(conflicts))


def _differs(stored: Entry[bytes], data: bytes, entries: list[IndexEntry]) -> bool:
    old = stored.index_entries
    return len(entries) != len(old) or set(entries) != set(old) or data != stored.value


def _put_with(atomic: Atomic, stored: Entry[bytes], data: bytes, entries: list[IndexEntry]) -> None:
    """Write a record with other index entries, unless it was written in the meantime."""
    key, metadata = stored.key, stored.metadata or None
    atomic.check(key, revision=stored.revision)
    atomic.put(key, data, keep_ttl=True, metadata=metadata, index_entries=entries, type="bytes")


async def differences(known: Catalog, codec: Codec[Any]) -> AsyncIterator[Difference]:
    """Compare all records with the catalog, and with the other indexes of the program."""
    kv, schema = known.kv, known.schema
    catalog = Catalog(kv, schema, known.type, may_write=False)
    try:
        await catalog.read(Deadline.of(kv, None))
    except PermissionDenied:
        catalog.adopt(None)
    async for entry in catalog.records.scan(PAGE_RECORDS):
        value, deadline = Value(entry.key, entry.value, codec), Deadline.of(kv, None)
        with naming_record(schema, entry.key):
            _, computed = await catalog.prepare(value, deadline, entry.index_entries, trusted=None)
        wanted = schema.entries_of(computed, entry.index_entries)
        stored = entry.index_entries
        missing = [indexed for indexed in wanted if indexed not in stored]
        surplus = [indexed for indexed in stored if indexed not in wanted]
        if missing or surplus:
            yield Difference(schema.id_of(entry.key), schema.own(missing), schema.own(surplus))
