"""The catalog of a collection: the indexes that every writer maintains, and that can be searched.

A program remembers the version that it has read last (versions.py). Rules of this file:

- A write has the entries of all binding indexes of a version, and commits only if the catalog still
  has this version. The check is a part of its transaction.
- A search counts only if its index was complete at the revision of its page. A list by index cannot
  be a part of a transaction, so the catalog is read at the same time.
- A call is refused only because of a version that it has read itself.
- Only `reindex` and `drop_index` change what is complete.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final

from kvorum.codecs import JSON, encode_key
from kvorum.entry import Entry, IndexEntry, Page
from kvorum.errors import (
    Conflict,
    DecodeError,
    IndexIncomplete,
    IndexRequired,
    InvalidArgument,
    PermissionDenied,
)
from kvorum.kv import KV
from kvorum.patterns.collection.definitions import Definition, Value
from kvorum.patterns.collection.indexes import Index, IndexedValue, Schema
from kvorum.patterns.collection.records import Records
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import NO_REVISION, has_hash_tag, partition_count

Read = Callable[[], Awaitable[Page[Any]]]

_CREATION_ATTEMPTS: Final = 4


class Catalog:
    """What a program knows about the indexes of a collection."""

    def __init__(
        self, kv: KV, schema: Schema, model: object = None, *, may_write: bool = True
    ) -> None:
        """`model` is the `type` of the collection."""
        self._kv = kv
        self.schema = schema
        self._model = model
        self.version: Version | None = None
        self._data: bytes | None = None
        self._opened: Version | None = None
        """The version after the last attempt to create the catalog."""
        self._may_write = may_write
        """False once the store has denied an optional change of the catalog. It is not tried again,
        because each denial adds a line to the audit log."""

    # Versions

    async def read(self, timeout: float | None) -> Version:
        return self._adopt(await self._kv.get(self.key, type="bytes", timeout=timeout))

    @property
    def key(self) -> str:
        return self.schema.catalog_key

    async def open(self, timeout: float | None, value: Value | None = None) -> Version:
        """Read the catalog before a write. Create it if the collection is new."""
        with self.naming_prefixes("--write"):
            version = await self.read(timeout)
            if self._may_be_new(version):
                version = await self._create(value, timeout) or await self.read(timeout)
                self._opened = version
            return version

    def _may_be_new(self, version: Version) -> bool:
        """A record that is written before the catalog would leave all indexes incomplete."""
        can_create = bool(self.schema.indexes) and self._may_write
        return can_create and not version.revision and version is not self._opened

    async def store(self, changed: Version, timeout: float | None) -> Version:
        """Replace the version from which `changed` was made. Raises `Conflict`."""
        revision = await self._kv.put(
            self.key, changed.dump(), revision=changed.revision, type="json", timeout=timeout
        )
        return self.remember(replace(changed, revision=revision))

    def remember(self, version: Version) -> Version:
        self.version, self._data = version, JSON.encode(version.dump())
        return version

    def _adopt(self, entry: Entry[bytes] | None) -> Version:
        revision, data = (0, None) if entry is None else (entry.revision, entry.value)
        if self.version is None or (revision, data) != (self.version.revision, self._data):
            self.version, self._data = Version.parse(entry), data
        return self.version

    async def _create(self, value: Value | None, timeout: float | None) -> Version | None:
        """Create the catalog with complete indexes. Return None if there are records, or if another
        program was faster."""
        indexes = {
            name: replace(self.define(name, value), complete=True) for name in self.schema.indexes
        }
        new, records = Version(indexes=indexes), Records(self._kv, self.schema, "bytes")
        for _ in range(_CREATION_ATTEMPTS):
            if (empty_at := await records.empty_at(timeout)) is None:
                break
            atomic = self._kv.atomic().check(self.key, revision=0)
            atomic.check_range(self.schema.prefix, unchanged_since=empty_at)
            try:
                result = await atomic.put(self.key, new.dump(), type="json").commit(timeout=timeout)
            except Conflict as error:
                if error.key == self.key:
                    break
            else:
                return self.remember(replace(new, revision=result.revision))
        return None

    @contextmanager
    def naming_prefixes(self, option: str) -> Iterator[None]:
        """Name all prefixes in `PermissionDenied`. Users do not expect the key of the catalog."""
        schema = self.schema
        try:
            yield
        except PermissionDenied as error:
            raise PermissionDenied(
                f"the user may not use the collection {schema.name!r}: one of its roles needs "
                f"{option} {schema.prefix} {option} {schema.catalog_key}"
            ) from error

    # Searches

    async def search(
        self, name: str, reads: Sequence[Read], timeout: float | None
    ) -> list[Page[Any]]:
        """Like `read_with`. Raise `IndexIncomplete` if the first page may lack a record."""
        while True:
            with self.naming_prefixes("--read"):
                pages, version = await self.read_with(reads, timeout)
                if not version.revision:
                    if not pages[0].entries and await self._is_new(timeout):
                        return pages
                    if (await self.read(timeout)).revision:
                        continue
            stored = version.indexes.get(name)
            own = self._own(name, stored)
            if own and stored and stored.complete and (stored.unique or not own.unique):
                return pages
            raise incomplete(self.schema.name, name)

    async def read_with(
        self, reads: Sequence[Read], timeout: float | None
    ) -> tuple[list[Page[Any]], Version]:
        """Read pages in one round trip, and the version of the catalog at the first one."""

        def read_catalog() -> Awaitable[Page[bytes]]:  # unlike an entry, a page has its revision
            return self._kv.list(start=self.key, end=self.key + "\0", type="bytes", timeout=timeout)

        while True:
            known = self.version
            *pages, found = await _together(*(read() for read in reads), read_catalog())
            revision = pages[0].revision
            if found.revision < revision:  # the calls have overtaken each other
                found = await read_catalog()
            version = self._adopt(next(iter(found), None))
            if revision == NO_REVISION:  # Partitions were merged, so only a change can be seen.
                revision = (known or version).revision
            if version.revision <= revision:
                return pages, version

    async def _is_new(self, timeout: float | None) -> bool:
        """Whether the collection is empty. Create the catalog then, if the user may do that.

        A program may write all records with `index_entries`, which cannot create it.
        """
        if self._may_write:
            try:
                return await self._create(None, timeout) is not None
            except PermissionDenied:
                self._may_write = False
        return await Records(self._kv, self.schema, "bytes").empty_at(timeout) is not None

    # Writes

    def forget(self, version: Version) -> None:
        """Read the catalog before the next write, because a check of this version has failed."""
        if self.version is version:
            self.version = None

    async def prepare(
        self,
        value: Value,
        timeout: float | None,
        *,
        kept: Iterable[IndexEntry] = (),
        trusted: Container[str] | None = (),
    ) -> tuple[Version, list[IndexedValue]]:
        """Return a version, and the places that it demands for a value. Usually needs no call.

        If this program lacks an index that it cannot compute, and its name in the store is
        `trusted`, the entries are taken from `kept`. None trusts all. Otherwise this raises
        `IndexRequired`. An index that is still building guarantees nothing, so it is given up.
        """
        version, is_fresh = self.version, False
        while True:
            if version is None or self._may_be_new(version):
                version, is_fresh = await self.open(timeout, value), True
            try:
                for name in version.binding:
                    if self._needs_evidence(version, name, value):
                        version = await self._settle(version, name, value, timeout)
                return version, self.places(value, version, kept, trusted)
            except Conflict:
                version = None
            except (IndexRequired, InvalidArgument) as error:
                if is_fresh:
                    await self._give_up_or_raise(version, error, timeout)
                version = None

    def places(
        self,
        value: Value,
        version: Version,
        kept: Iterable[IndexEntry] = (),
        trusted: Container[str] | None = (),
    ) -> list[IndexedValue]:
        """The places of a value in the binding indexes, and in the others of this program."""
        schema, binding = self.schema, version.binding
        places: list[IndexedValue] = []
        for name, index in schema.indexes.items():
            if name not in binding:
                places += self._by_program(name, index, index.unique, value)
        for name in binding:
            stored_name = schema.stored_name(name)
            is_trusted = name not in schema.indexes and (trusted is None or stored_name in trusted)
            try:
                if not (is_trusted and name in version.guessed):
                    places += self._by_catalog(version, name, value)
                    continue
            except IndexRequired:
                if not is_trusted:
                    raise
            entries = (entry for entry in kept if entry.index == stored_name)
            places += (IndexedValue(name, str(entry.value), entry) for entry in entries)
        return places

    def define(self, name: str, value: Value | None = None) -> Definition:
        """An index of this program, with what its type or a value shows about the fields."""
        index = Definition.of(self.schema.indexes[name])
        if index.fields is None:
            return index
        if value is not None:
            return self._describe(name, index, value)
        return index.for_class(self._model) if isinstance(self._model, type) else index

    def _own(self, name: str, stored: Definition | None) -> Index | None:
        """The index of this program, if it has the same fields as the stored one."""
        own = self.schema.indexes.get(name)
        return own if own and stored and tuple(own.fields or ()) == (stored.fields or ()) else None

    def _by_program(
        self, name: str, index: Index, unique: bool, value: Value
    ) -> list[IndexedValue]:
        return self.schema.places_in(name, index.values(value.given), unique)

    def _by_catalog(self, version: Version, name: str, value: Value) -> list[IndexedValue]:
        stored = version.indexes[name]
        own, rule = self._own(name, stored), version.inferred.get(name, stored)
        if rule is not None and own and rule.json is None:
            if value.codec is not JSON or rule.codec in (None, JSON.name):
                return self._stable(name, own, stored.unique, value)
        elif rule is not None and (rule.json or (name in version.inferred and rule.codec)):
            try:
                return self.schema.places_in(name, rule.values(value), stored.unique)
            except (DecodeError, InvalidArgument) as error:
                if own:
                    raise
                raise self._required(name, stored, error.message) from None
        if stored.fields is None:
            raise self._required(name, stored, "a function computes it")
        needed = "" if stored.codec is None else f" {stored.codec}"
        raise self._required(name, stored, f"only the type{needed} of the records has its fields")

    def _stable(self, name: str, own: Index, unique: bool, value: Value) -> list[IndexedValue]:
        """The places by the index of the program. Refuses those that the next update would lose."""
        places = self._by_program(name, own, unique, value)
        if own.fields and value.has_plain_fields(own.fields):
            return places
        try:
            again = self.schema.places_in(name, own.values(value.decoded), unique)
        except Exception:  # noqa: BLE001 - an update then fails too, and loses nothing
            return places
        if _entries(again) != _entries(places):
            raise InvalidArgument(
                f"{value.key!r} would have other entries in the index {name!r} after it is read "
                "back: pass the model as the type of the collection, or let a function compute "
                "the index from what is stored"
            )
        return places

    def _required(self, name: str, stored: Definition, reason: str) -> IndexRequired:
        collection = self.schema.name
        return IndexRequired(
            f"the collection {collection!r} has the index {name!r}, whose entries this program "
            f"cannot compute ({reason}); nothing was written. Write the record with a program "
            f"that defines the index, or remove the index with Collection.drop_index({name!r})",
            collection=collection,
            index=name,
        )

    async def _give_up_or_raise(
        self, version: Version, error: IndexRequired | InvalidArgument, timeout: float | None
    ) -> None:
        if isinstance(error, IndexRequired) and self._may_write:
            name = error.metadata["index"]
            if not version.indexes[name].complete:
                with suppress(Conflict):
                    await self._store_if_allowed(version.without(name), timeout)
                return
        raise error

    async def _store_if_allowed(self, changed: Version, timeout: float | None) -> Version | None:
        if self._may_write:
            try:
                return await self.store(changed, timeout)
            except PermissionDenied:
                self._may_write = False
        return None

    # How the fields of an index are read

    def _describe(self, name: str, stored: Definition, value: Value) -> Definition:
        """How other programs can compute what the index of this program gives for the value."""
        described = stored.for_class(value.given.__class__)
        if self._agrees(name, described, value):
            return described
        return self._with_codec(name, stored, value)

    def _with_codec(self, name: str, stored: Definition, value: Value) -> Definition:
        """Raises `InvalidArgument` if not even the codec reads the same fields back."""
        self._stable(name, self.schema.indexes[name], stored.unique, value)
        return stored.for_codec(value.codec)

    def _agrees(self, name: str, rule: Definition, value: Value) -> bool:
        """Whether a rule gives the same entries as the index of this program."""
        own = self.schema.indexes[name]
        with suppress(DecodeError, InvalidArgument):
            if list(own.values(value.given)) == list(rule.values(value)):  # saves their encoding
                return True
        wanted = self._by_program(name, own, rule.unique, value)
        return self._gives(name, rule, value, _entries(wanted))

    def _gives(self, name: str, rule: Definition, value: Value, entries: set[IndexEntry]) -> bool:
        try:
            places = self.schema.places_in(name, rule.values(value), rule.unique)
        except (DecodeError, InvalidArgument):
            return False
        return _entries(places) == entries

    def _needs_evidence(self, version: Version, name: str, value: Value) -> bool:
        """Whether the catalog says too little about the fields of an index, or something wrong."""
        stored = version.indexes[name]
        if stored.fields is None or name in version.inferred:
            return False
        if not self._own(name, stored):
            return stored.json is None
        if stored.is_open and value.has_times(stored.fields):
            return True
        if stored.codec or value.has_plain_fields(stored.fields):
            return False
        if stored.is_open:
            return self._describe(name, stored, value) != stored.plain()
        with suppress(DecodeError):  # a value that is not JSON is refused later
            value.field("")
            return not (stored.overrules(type(value.given)) or self._agrees(name, stored, value))
        return False

    async def _settle(
        self, version: Version, name: str, value: Value, timeout: float | None
    ) -> Version:
        """Choose how the fields of an index are read, and store that if other programs need it."""
        stored, rule = version.indexes[name], None
        if stored.json is None:
            rule = await self._infer(version, name, value, timeout)
        else:  # The index has entries from this `json`, so another one cannot replace it.
            rule = self._with_codec(name, stored, value)
        # A program that lacks the index stores its guess only if this value depends on it.
        depends = stored.is_open and value.has_times(stored.fields or ())
        if rule is not None and (depends or self._own(name, stored)):
            changed = await self._store_if_allowed(version.with_index(name, rule), timeout)
            if changed is not None:
                return changed
        version.inferred[name] = rule
        return version

    async def _infer(
        self, version: Version, name: str, value: Value, timeout: float | None
    ) -> Definition | None:
        """The first possible rule with which a record in the index keeps its entries."""
        stored, index = version.indexes[name], self.schema.stored_name(name)
        own = self._describe(name, stored, value) if self._own(name, stored) else None
        rules = [own] if own else []
        page = await self._kv.list(index=index, limit=1, type="bytes", timeout=timeout)
        samples = [Value(entry.key, entry.value, value.codec) for entry in page]
        if stored.is_open:
            rules += [stored.plain(), *map(stored.with_times_of, samples)]
        if value.codec is not JSON and stored.codec in (None, value.codec.name):
            rules.append(stored.for_codec(value.codec))
        if samples:
            has = {one for one in page.entries[0].index_entries if one.index == index}
            rules = [rule for rule in rules if self._gives(name, rule, samples[0], has)]
        elif not own:
            version.guessed.add(name)
        return next(iter(rules), own)


async def catalog_named(
    kv: KV, name: str, timeout: float | None, *, may_write: bool = True
) -> Catalog | None:
    """For a program without definitions. None if no collection in this store can have the name."""
    try:
        catalog = Catalog(kv, Schema(name, {}), may_write=may_write)
        encode_key(catalog.key + "\0")
    except InvalidArgument:
        return None
    return catalog if has_hash_tag(name) or await partition_count(kv, timeout) == 1 else None


def incomplete(collection: str, index: str) -> IndexIncomplete:
    return IndexIncomplete(
        f"the index {index!r} of {collection!r} does not have all records: call reindex first",
        collection=collection,
        index=index,
    )


async def _together(*calls: Awaitable[Page[Any]]) -> list[Page[Any]]:
    """Send calls in one round trip. Raise the error of the first one, after all have ended."""
    pages: list[Page[Any]] = []
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        pages.append(outcome)
    return pages


def _entries(places: Iterable[IndexedValue]) -> set[IndexEntry]:
    return {place.entry for place in places}
