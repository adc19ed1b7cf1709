"""Stores which indexes of a collection contain every record.

    collection:user    {"indexes": {"email": {"unique": true, "fields": ["email"],
                                              "complete": true}},
                        "reindexing": null, or the progress of `reindex`}

An index is complete if the collection was empty when the index was first used, or if `reindex` has
finished. It stays complete as long as all programs that write define the index. Before a program
without this definition writes, it marks the index as incomplete.

Each program reads the catalog only once. A page by index therefore needs one round trip. A
program that may only read cannot create the catalog, and reads it again as long as it is absent.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from kvorum.entry import Entry
from kvorum.errors import Conflict, DecodeError, IndexIncomplete, PermissionDenied
from kvorum.patterns.collection.indexes import Schema
from kvorum.patterns.collection.records import Records

if TYPE_CHECKING:
    from kvorum.kv import KV


class Catalog:
    """What a program knows about the indexes of a collection."""

    def __init__(self, kv: "KV", schema: Schema, records: Records) -> None:
        self._kv = kv
        self._schema = schema
        self._records = records
        self._is_open = False
        self._may_write = True
        """False once the store has denied the creation of the catalog. It is not tried again,
        because each denial adds a line to the audit log."""
        self._complete: set[str] = set()

    async def open(self, timeout: float | None) -> None:
        """Called before the first write. Mark indexes as incomplete that this program does not
        maintain.

        This also stops a `reindex` by a program with another definition.
        """
        while not self._is_open:
            with self._naming_prefixes("--write"), suppress(Conflict):
                entry = await self._get_or_create(timeout)
                if entry is not None and (kept := self._updated(entry.value)) != entry.value:
                    await self._put(kept, entry.revision, timeout)
                self._is_open = True

    async def require(self, index: str, timeout: float | None) -> None:
        """Raise `IndexIncomplete` if the index may lack a record."""
        if index in self._complete:
            return
        with self._naming_prefixes("--read"):
            if await self.get(timeout) is None:
                if await self._records.is_empty(timeout):
                    await self._create_if_allowed(timeout)
                    return
                await self.get(timeout)  # the first record may have been written just now
        if index not in self._complete:
            name = self._schema.name
            raise IndexIncomplete(
                f"the index {index!r} of {name!r} does not have all records: call reindex first",
                collection=name,
                index=index,
            )

    async def get(self, timeout: float | None) -> Entry[Any] | None:
        """Read the catalog, and remember its complete indexes. Raises `DecodeError`."""
        entry = await self._kv.get(self._schema.catalog_key, type="json", timeout=timeout)
        if entry is not None:
            entry = replace(entry, value=_decode(entry))
        self.remember({"indexes": {}, "reindexing": None} if entry is None else entry.value)
        return entry

    def remember(self, catalog: dict[str, Any]) -> None:
        """Remember which indexes are complete."""
        indexes = self._updated(catalog)["indexes"]
        self._complete = {name for name, index in indexes.items() if index["complete"]}

    async def _get_or_create(self, timeout: float | None) -> Entry[Any] | None:
        """Read the catalog. If it is absent and the collection is empty, create it."""
        if (entry := await self.get(timeout)) is not None:
            return entry
        if await self._records.is_empty(timeout):
            await self._create(timeout)
            return None
        return await self.get(timeout)  # the first record may have been written just now

    async def _create(self, timeout: float | None) -> None:
        """Create the catalog with all indexes complete. Raise `Conflict` if it already exists."""
        definition = self._schema.definition()
        indexes = {name: {**index, "complete": True} for name, index in definition.items()}
        catalog = {"indexes": indexes, "reindexing": None}
        await self._put(catalog, 0, timeout)
        self.remember(catalog)

    async def _create_if_allowed(self, timeout: float | None) -> None:
        """Create the catalog during a read, unless it exists or the user may not write it.

        This is needed because a program may write all records in its own transactions, which do not
        call `open`.
        """
        if self._may_write:
            try:
                await self._create(timeout)
            except Conflict:
                return
            except PermissionDenied:
                self._may_write = False

    async def _put(self, catalog: dict[str, Any], revision: int, timeout: float | None) -> None:
        key = self._schema.catalog_key
        await self._kv.put(key, catalog, revision=revision, type="json", timeout=timeout)

    @contextmanager
    def _naming_prefixes(self, option: str) -> Iterator[None]:
        """Name all prefixes in `PermissionDenied`. Users do not expect the key of the catalog."""
        schema = self._schema
        try:
            yield
        except PermissionDenied as error:
            raise PermissionDenied(
                f"the user may not use the collection {schema.name!r}: one of its roles needs "
                f"{option} {schema.prefix} {option} {schema.catalog_key}"
            ) from error

    def _updated(self, catalog: dict[str, Any]) -> dict[str, Any]:
        """The catalog as it has to be when this program writes."""
        definition = self._schema.definition()
        indexes = {}
        for name, index in catalog["indexes"].items():
            same = definition.get(name) == {"unique": index["unique"], "fields": index["fields"]}
            indexes[name] = {**index, "complete": index["complete"] and same}
        reindexing = catalog["reindexing"]
        if reindexing is not None and reindexing["indexes"] != definition:
            reindexing = None
        return {"indexes": indexes, "reindexing": reindexing}


def _decode(entry: Entry[Any]) -> dict[str, Any]:
    """Return the catalog with all fields. Other languages may omit those that are null or false."""
    try:
        indexes = _indexes_in(entry.value, "unique", "complete")
        if (progress := entry.value.get("reindexing")) is not None:
            progress = {"cursor": None, **progress, "indexes": _indexes_in(progress, "unique")}
    except (AttributeError, TypeError) as error:
        raise DecodeError(
            f"the value of {entry.key!r} is not the catalog of a collection: delete the key, and "
            "call reindex",
            key=entry.key,
            type="catalog",
        ) from error
    return {"indexes": indexes, "reindexing": progress}


def _indexes_in(record: dict[str, Any], *booleans: str) -> dict[str, Any]:
    return {
        name: {"fields": None, **index} | {field: bool(index.get(field)) for field in booleans}
        for name, index in (record.get("indexes") or {}).items()
    }
