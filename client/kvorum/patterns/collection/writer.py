"""`Catalogs`: lets a program that knows no definitions write the records of any collection."""

from collections.abc import Container, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from kvorum import keys, limits
from kvorum.atomic import Atomic
from kvorum.codecs import JSON, Key, decode_key, encode_key
from kvorum.entry import IndexEntry
from kvorum.errors import Conflict, DecodeError, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection.catalog import Catalog, catalog_named
from kvorum.patterns.collection.indexes import CATALOG, Schema
from kvorum.patterns.collection.rules import Value
from kvorum.patterns.collection.stored_index import StoredIndex
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import Deadline, check_store

_MAX_REMEMBERED: Final = 10_000
"""Each first part of a key can be the name of a collection, and an import can have millions."""


@dataclass(frozen=True, slots=True)
class Demand:
    """What the catalog of a collection demands from the put of a record."""

    index_entries: tuple[IndexEntry, ...]
    """All entries for the put."""

    catalog: str | None = None
    """The key of the catalog. None if the put needs no check."""

    revision: int = 0
    """The revision that the catalog must still have. 0: it is absent."""

    def check(self, atomic: Atomic) -> Atomic:
        """Add the check of the catalog to the transaction with the put, and return it."""
        return (
            atomic if self.catalog is None else atomic.check(self.catalog, revision=self.revision)
        )


@dataclass(frozen=True, slots=True)
class IndexedField:
    """A field that an index reads."""

    index: str
    """The name of the index in the store, such as "user:email"."""
    key: str
    """The key in the JSON of a record. A dot leads to a nested field."""
    type: str | None
    """The declared type: text, integer, boolean, time, date, uuid, float or decimal."""


class Catalogs:
    """Maintains the indexes of all collections in a store, for tools that write any keys.

        await Catalogs(kv).put("user:1", b'{"email": "ann@example.org"}')

    Cost: the object reads a catalog once for each first part of a key, such as `user`. `put` does
    that only if the catalog exists.
    """

    def __init__(self, kv: KV, *, may_write: bool = True) -> None:
        """Without `may_write`, `demand` never changes a catalog, and never ends a `reindex`."""
        self._may_write = may_write
        self._kv = check_store(kv)
        self._catalogs: dict[str, Catalog | None] = {}

    async def demand(
        self,
        key: Key,
        value: bytes,
        *,
        index_entries: Iterable[IndexEntry] = (),
        trusted: Container[str] | None = (),
        timeout: float | None = None,
    ) -> Demand:
        """Return the index entries and the check for a put of this key and these stored bytes.

        If the check fails, the `Conflict` has the key `Demand.catalog`. Call `forget`, and begin
        again. For a key that is no record of a collection, the entries are those that you pass.

        Args:
            index_entries: the entries that the record has had. Those in indexes of the collection
                are computed again, and the others are kept.
            trusted: the names of the indexes, such as "user:email", for which `index_entries` are
                known to be right for this value. None stands for all. They count only for an index
                that cannot be computed.

        Raises:
            IndexRequired: a complete index cannot be computed, and is not trusted.
            PermissionDenied: the key belongs to a collection whose catalog the user may not read.
        """
        name, kept = decode_key(encode_key(key)), tuple(index_entries)
        deadline = Deadline.of(self._kv, timeout)
        catalog = await self._catalog_of(name, deadline)
        if catalog is None or (name.count(keys.SEPARATOR) > 1 and not catalog.schema.own(kept)):
            return Demand(kept)
        version, computed = await catalog.prepare(Value(name, value, JSON), deadline, kept, trusted)
        entries = tuple(catalog.schema.entries_of(computed, kept)) if version.binding else kept
        return Demand(entries, catalog.key, version.revision)

    async def fields(self, key: Key, *, timeout: float | None = None) -> tuple[IndexedField, ...]:
        """Return the fields that the binding indexes read from a record with this key."""
        name = decode_key(encode_key(key))
        catalog = await self._catalog_of(name, Deadline.of(self._kv, timeout))
        if catalog is None or catalog.version is None or name.count(keys.SEPARATOR) > 1:
            return ()
        return tuple(
            IndexedField(
                catalog.schema.stored_name(index),
                path,
                None if at in one.lenient_positions else kind,
            )
            for index, one in catalog.version.binding.items()
            for at, (path, kind) in enumerate(zip(one.paths, one.types, strict=False))
        )

    async def indexes(self, key: Key, *, timeout: float | None = None) -> tuple[StoredIndex, ...]:
        """Return the indexes of the collection with this key, or with a prefix like "user:"."""
        name, separator, _ = decode_key(encode_key(key)).partition(keys.SEPARATOR)
        catalog = await self._catalog_of(f"{name}{separator}id", Deadline.of(self._kv, timeout))
        if catalog is None or catalog.version is None:
            return ()
        return tuple(
            StoredIndex(catalog.schema.stored_name(index), definition)
            for index, definition in catalog.version.binding.items()
        )

    def forget(self, catalog: str) -> None:
        """Read the catalog with this key again, because it has changed."""
        self._catalogs.pop(catalog.removeprefix(keys.prefix(CATALOG)), None)

    async def put(
        self,
        key: Key,
        value: bytes,
        *,
        index_entries: Iterable[IndexEntry] = (),
        trusted: Container[str] | None = (),
        revision: int | None = None,
        exists: bool | None = None,
        timeout: float | None = None,
        **options: Any,
    ) -> int:
        """Like `KV.put` for bytes, with the entries and the check of `demand`."""
        name, given = decode_key(encode_key(key)), tuple(index_entries)
        deadline = Deadline.of(self._kv, timeout)
        is_guess = name.partition(keys.SEPARATOR)[0] not in self._catalogs
        while catalog := await self._catalog_of(name, deadline, assume_absent=is_guess):
            version, kept = catalog.version or Version(), given
            if version.binding and not given and name.count(keys.SEPARATOR) > 1:
                # The stored entries show whether a key with a further colon is a record.
                old = await self._kv.get(key, type="bytes", timeout=deadline.left())
                stored = () if old is None else old.index_entries
                kept = tuple(one for one in stored if one.index.startswith(catalog.schema.prefix))
            demand = await self.demand(
                key,
                value,
                index_entries=kept,
                trusted=trusted if kept == given else (),
                timeout=deadline.left(),
            )
            atomic = self._kv.atomic()
            if revision is not None or exists is not None:
                atomic.check(key, revision=revision, exists=exists)
            atomic.check(catalog.key, revision=(demand if demand.catalog else version).revision)
            entries = demand.index_entries
            atomic.put(key, value, index_entries=entries, type="bytes", **options)
            try:
                return (await atomic.commit(timeout=deadline.left())).revision
            except Conflict as error:
                if error.key != catalog.key:
                    raise
            except PermissionDenied:
                if not is_guess:
                    raise
            self.forget(catalog.key)
            is_guess = False
        options |= {"revision": revision, "exists": exists, "timeout": deadline.left()}
        return await self._kv.put(key, value, index_entries=given or None, type="bytes", **options)

    async def _catalog_of(
        self, key: str, deadline: Deadline, *, assume_absent: bool = False
    ) -> Catalog | None:
        name, _, rest = key.partition(keys.SEPARATOR)
        if not rest:
            return None
        if name not in self._catalogs:
            catalog = await catalog_named(self._kv, name, deadline, may_write=self._may_write)
            if catalog is not None and assume_absent:
                catalog.adopt(None)
            elif catalog is not None and not await self._read(catalog, key, deadline):
                catalog = None
            if len(self._catalogs) >= _MAX_REMEMBERED:
                self._catalogs.clear()
            self._catalogs[name] = catalog
        return self._catalogs[name]

    async def _read(self, catalog: Catalog, key: str, deadline: Deadline) -> bool:
        """Return False if the keys are no collection, as far as the user can tell."""
        try:
            await catalog.read(deadline)
        except DecodeError:  # Nobody can search it before a `reindex`.
            return False
        except PermissionDenied:
            with catalog.naming_prefixes("--write"):
                if await self._has_index_entries(catalog.schema, key, deadline):
                    raise
            return False
        return True

    async def _has_index_entries(self, schema: Schema, key: str, deadline: Deadline) -> bool:
        """Most users who may not read a catalog write ordinary keys. The first keys show that."""
        for prefix in (schema.prefix, key):  # a role can cover only a part of the collection
            with suppress(PermissionDenied):
                page = await self._kv.list(
                    prefix,
                    limit=limits.DEFAULT_PAGE_RECORDS,
                    keys_only=True,
                    timeout=deadline.left(),
                )
                return any(schema.own(entry.index_entries) for entry in page)
        return False
