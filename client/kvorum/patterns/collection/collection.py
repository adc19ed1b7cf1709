"""`Collection`: writes records, and finds them by their ids and indexes.

Rule of this file: one put writes a record together with its index entries. No crash can separate
them, and the store removes the entries when the record is replaced, deleted or expires.
"""

import dataclasses
from collections.abc import AsyncIterator, Callable, Mapping
from inspect import isawaitable
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, overload

from kvorum.codecs import Typed
from kvorum.durations import Duration
from kvorum.entry import Entry, IndexEntry, Page
from kvorum.errors import Conflict, InvalidArgument, UniqueViolation
from kvorum.limits import DEFAULT_PAGE_RECORDS
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.indexes import Index, IndexValue, Schema
from kvorum.patterns.collection.records import Records
from kvorum.patterns.collection.reindexing import (
    Difference,
    Progress,
    Reindexed,
    Reindexing,
    differences,
)
from kvorum.patterns.shared.arguments import check_function
from kvorum.toolkit import check_one_partition, take_turn

if TYPE_CHECKING:
    from kvorum.kv import KV
    from kvorum.transaction import Transaction

T = TypeVar("T")

Bound = IndexValue
"""A value of an index. For an index of tuples, the first values of a tuple are enough."""


class Collection(Generic[T]):
    """Records of one kind, each with an id and with secondary `indexes`.

    Guarantee: a record and its index entries change together, also when the record expires. If
    several clients write the same value of a `Unique` index, only one of them succeeds. The others
    get `UniqueViolation`, which contains the index, the value and the id of the owner.

    Cost: one round trip for a read or a write, two for `update`. The first call that writes or uses
    an index needs one more to read which indexes are complete, and two more in a new collection.
    Therefore create the object once in a program. An index entry costs one row in the store, a
    unique one two rows. A record has at most `limits.MAX_INDEX_ENTRIES` index entries.

    Entries and errors contain ids and names of indexes as the program has given them. `type` is the
    type of the values, as in `KV.put`. By default, it is that of the store.

    All programs that write need the same `indexes`. To add an index to existing records, first
    deploy the new definition to all programs, and then call `reindex`. Until it has finished,
    `get_by` and `find` with this index raise `IndexIncomplete`. The same happens after a program
    without the index has begun to write. If the function of an index changes its results, give the
    index a new name. An incomplete `Unique` index does not protect the values of older records.
    """

    @overload
    def __init__(
        self: "Collection[str]",
        kv: "KV",
        name: str,
        *,
        indexes: Mapping[str, Index] = ...,
        type: Literal["text"],
    ) -> None: ...

    @overload
    def __init__(
        self: "Collection[T]",
        kv: "KV",
        name: str,
        *,
        indexes: Mapping[str, Index] = ...,
        type: Typed[T],
    ) -> None: ...

    @overload
    def __init__(
        self: "Collection[Any]",
        kv: "KV",
        name: str,
        *,
        indexes: Mapping[str, Index] = ...,
        type: Any = ...,
    ) -> None: ...

    def __init__(
        self,
        kv: "KV",
        name: str,
        *,
        indexes: Mapping[str, Index] | None = None,
        type: Any = None,
    ) -> None:
        self._kv = check_one_partition(kv, name, "the collection")
        self._schema = Schema(name, indexes or {})
        self._records = Records(self._kv, self._schema, type)
        self._catalog = Catalog(self._kv, self._schema, self._records)
        self._type = type

    def key(self, id: str) -> str:
        """The key of a record in the store, for `KV.touch`, watches and transactions."""
        return self._schema.key(id)

    def index_entries(self, value: T) -> list[IndexEntry]:
        """The index entries of a value, for a put in your own transaction.

        kv.atomic().put(users.key("1"), alice, index_entries=users.index_entries(alice))
        """
        return self._schema.entries(value)

    async def create(
        self, id: str, value: T, *, ttl: Duration | None = None, timeout: float | None = None
    ) -> int:
        """Write a new record. Return its revision.

        Raises `Conflict` if the id exists, and `UniqueViolation` if another record has the same
        value of a unique index. `ttl` is in seconds, or a timedelta.
        """
        return await self.put(id, value, ttl=ttl, exists=False, timeout=timeout)

    async def put(
        self,
        id: str,
        value: T,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        revision: int | None = None,
        exists: bool | None = None,
        timeout: float | None = None,
    ) -> int:
        """Write a record. Replace the one with this id, if any. Return the new revision.

        `ttl`, `keep_ttl` and the conditions `revision` and `exists` work as in `KV.put`.
        """
        await self._catalog.open(timeout)
        try:
            return await self._kv.put(
                self._schema.key(id),
                value,
                ttl=ttl,
                keep_ttl=keep_ttl,
                index_entries=self._schema.entries(value),
                revision=revision,
                exists=exists,
                type=self._type,
                timeout=timeout,
            )
        except UniqueViolation as error:
            raise self._schema.violation(error, value) from None
        except Conflict as error:
            raise self._conflict(id, error) from None

    async def update(
        self,
        id: str,
        change: Callable[[T], T] | Mapping[str, Any],
        *,
        timeout: float | None = None,
    ) -> int | None:
        """Change a record. Return the new revision, or None if the record does not exist.

        `change` is a mapping with new values of fields, or a function from the old value to the new
        one. The function runs again if another client has written the record in the meantime. TTL
        and metadata stay. Raises `UniqueViolation`, and `Conflict` after as many attempts as
        `KV.transaction` makes.
        """
        await self._catalog.open(timeout)
        key = self._schema.key_of_any(id)
        written: T | None = None

        async def body(txn: "Transaction") -> "Transaction | None":
            nonlocal written
            entry: Entry[T] | None = await txn.get(key, type=self._type)
            if entry is None:
                return None
            written = _changed(entry.value, change)
            txn.put(
                entry.key,
                written,
                keep_ttl=True,
                metadata=entry.metadata,
                index_entries=self._schema.entries(written, kept=entry.index_entries),
                type=self._type,
            )
            return txn

        try:
            async with take_turn(self._kv, key, timeout) as seconds:
                txn = await self._kv.transaction(timeout=seconds).run(body)
        except UniqueViolation as error:
            raise self._schema.violation(error, written) from None
        except Conflict as error:
            raise self._conflict(id, error) from None
        return None if txn is None else txn.revision

    async def delete(
        self, id: str, *, revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Delete a record. Return whether it existed. `revision` works as in `KV.delete`."""
        try:
            return await self._kv.delete(
                self._schema.key_of_any(id), revision=revision, timeout=timeout
            )
        except Conflict as error:
            raise self._conflict(id, error) from None

    async def get(self, id: str, *, timeout: float | None = None) -> Entry[T] | None:
        """Read a record. Return None if the id does not exist."""
        key = self._schema.key_of_any(id)
        entry: Entry[T] | None = await self._kv.get(key, type=self._type, timeout=timeout)
        return None if entry is None else self._schema.entry(entry)

    async def get_by(
        self, index: str, value: IndexValue, *, timeout: float | None = None
    ) -> Entry[T] | None:
        """Read the record with this value of a unique index. Return None if there is none."""
        if not self._schema.index_of(index).unique:
            raise InvalidArgument(f"the index {index!r} is not unique: use find")
        page = await self.find(index, value, limit=1, timeout=timeout)
        return page.entries[0] if page.entries else None

    async def list(
        self,
        *,
        limit: int = 100,
        cursor: str | None = None,
        reverse: bool = False,
        snapshot: bool = False,
        timeout: float | None = None,
    ) -> Page[T]:
        """Read up to `limit` records in the order of their ids, like `KV.list`.

        The order is that of the escaped ids: colon, percent sign and NUL sort like a percent sign.
        Other keys between the records, such as `user:1:profile`, need further round trips.
        """
        page = await self._records.page(
            limit=limit, cursor=cursor, reverse=reverse, snapshot=snapshot, timeout=timeout
        )
        return self._page(page)

    async def find(
        self,
        index: str,
        value: IndexValue | EllipsisType = ...,
        *,
        start: Bound | None = None,
        end: Bound | None = None,
        prefix: Bound | None = None,
        limit: int = 100,
        cursor: str | None = None,
        reverse: bool = False,
        timeout: float | None = None,
    ) -> Page[T]:
        """Read up to `limit` records in the order of an index, with one round trip for each page.

        Select records by their exact `value`, by a range from `start` (included) to `end`
        (excluded), or by a `prefix`: the beginning of a text, or the first values of a tuple.
        Without any of them, the result contains all records of the index. A record with several
        selected values is returned once for each of them. Cursors work as in `KV.list`.
        """
        selection = self._schema.selection(index, value, start, end, prefix)
        await self._catalog.require(index, timeout)
        page: Page[T] = await self._kv.list(
            limit=limit,
            cursor=cursor,
            reverse=reverse,
            type=self._type,
            timeout=timeout,
            **selection,
        )
        return self._page(page)

    async def scan(
        self,
        index: str | None = None,
        value: IndexValue | EllipsisType = ...,
        *,
        start: Bound | None = None,
        end: Bound | None = None,
        prefix: Bound | None = None,
        page_size: int = DEFAULT_PAGE_RECORDS,
        reverse: bool = False,
    ) -> AsyncIterator[Entry[T]]:
        """Iterate over all records, or over all records that `find` would return."""
        selection = await self._select(index, value, start, end, prefix, timeout=None)
        entries = (
            self._records.scan(page_size=page_size, reverse=reverse)
            if selection is None
            else self._kv.scan(page_size=page_size, reverse=reverse, type=self._type, **selection)
        )
        async for entry in entries:
            yield self._schema.entry(entry)

    async def count(
        self,
        index: str | None = None,
        value: IndexValue | EllipsisType = ...,
        *,
        start: Bound | None = None,
        end: Bound | None = None,
        prefix: Bound | None = None,
        timeout: float | None = None,
    ) -> int:
        """Count all records, or all records that `find` would return. No values are transferred.

        With an index, this needs one round trip, but the store reads each of the records. Without
        one, the client reads the keys, and `timeout` applies to each page of up to 10,000.
        """
        selection = await self._select(index, value, start, end, prefix, timeout=timeout)
        if selection is None:
            return await self._records.count(timeout)
        page: Page[None] = await self._kv.list(
            limit=1, keys_only=True, count=True, timeout=timeout, **selection
        )
        return page.count or 0

    async def reindex(
        self,
        *,
        progress: Progress | None = None,
        restart: bool = False,
        timeout: float | None = None,
    ) -> Reindexed:
        """Update the index entries of all records to the current definition.

        Use it after you have added an index to existing records. Other programs can use the
        collection in the meantime. Values, metadata and expiry times do not change. An interrupted
        run continues where it stopped, unless the definition has changed or `restart` is true.

        If two records have the same value of a unique index, the result contains both ids. The
        record that was created first gets the value, and the index stays incomplete. Change one of
        the records, and call `reindex` again. Other indexes become complete.

        This reads all values, and needs two round trips for each record whose entries differ.
        `progress` is awaited after each page. `timeout` applies to each call. Raises `Conflict` if
        another run has begun in the meantime. If a value has another type, or if the function of an
        index fails, the error is raised and names the record.
        """
        if progress is not None:
            check_function("progress", progress)
        run = Reindexing(self._kv, self._schema, self._catalog, self._type, timeout)
        return await run.run(progress, restart=restart)

    async def verify(self) -> AsyncIterator[Difference]:
        """Iterate over the records whose index entries differ from the definition.

        This reads all values. Records of a complete index can only differ if another program has
        written them without this definition. `reindex` with `restart` repairs them.
        """
        async for found in differences(self._records, self._schema):
            yield found

    def __repr__(self) -> str:
        return f"<Collection {self._schema.name!r}, indexes: {', '.join(self._schema.indexes)}>"

    async def _select(
        self,
        index: str | None,
        value: object,
        start: object,
        end: object,
        prefix: object,
        *,
        timeout: float | None,
    ) -> dict[str, Any] | None:
        """The arguments of a list by index. None if all records are selected."""
        if index is not None:
            selection = self._schema.selection(index, value, start, end, prefix)
            await self._catalog.require(index, timeout)
            return selection
        if value is not ... or (start, end, prefix) != (None, None, None):
            raise InvalidArgument("value, prefix, start and end need an index")
        return None

    def _page(self, page: Page[T]) -> Page[T]:
        return dataclasses.replace(page, entries=tuple(map(self._schema.entry, page.entries)))

    def _conflict(self, id: str, error: Conflict) -> Conflict:
        message = error.message.replace(repr(self._schema.key(id)), f"{self._schema.name} {id!r}")
        return Conflict(message, check=error.check, key=id)


def _changed(value: T, change: Callable[[T], T] | Mapping[str, Any]) -> T:
    changed: Any
    if isinstance(change, Mapping):
        changed = _with_fields(value, change)
    elif callable(change):
        changed = change(value)
        if changed is None or isawaitable(changed):
            raise InvalidArgument(
                "the function of an update must return the new value, not "
                f"{changed.__class__.__name__}"
            )
    else:
        raise InvalidArgument(
            f"an update needs a mapping of fields or a function, not {change.__class__.__name__}"
        )
    return changed  # type: ignore[no-any-return]  # it is like `value`


def _with_fields(value: Any, fields: Mapping[str, Any]) -> Any:
    if isinstance(value, Mapping):
        return {**value, **fields}
    kind = value.__class__.__name__
    try:
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return dataclasses.replace(value, **fields)
        if hasattr(value, "__replace__"):  # models define it for copy.replace
            _check_fields(value, fields)
            return value.__replace__(**fields)
    except (TypeError, ValueError):  # the original error may show the values
        names = ", ".join(map(str, fields))
        raise InvalidArgument(
            f"{kind} does not accept these fields or their values: {names}"
        ) from None
    raise InvalidArgument(f"the fields of {kind} cannot be replaced: pass a function")


def _check_fields(value: Any, fields: Mapping[str, Any]) -> None:
    """Raise `TypeError` for a field that a pydantic model would accept but not write."""
    known = getattr(value.__class__, "model_fields", None)
    if known is not None and value.__class__.model_config.get("extra") != "allow":
        for name in fields:
            if name not in known:
                raise TypeError(name)
