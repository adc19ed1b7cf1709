"""`Collection`: writes records, and finds them by their ids and indexes.

Rule of this file: one put writes a record together with its index entries. No crash can separate
them, and the store removes the entries when the record is replaced, deleted or expires.
"""

import builtins
from array import array
from collections import defaultdict
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Iterable,
    Mapping,
)
from contextlib import aclosing, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from types import EllipsisType
from typing import Any, Literal, overload

from kvorum.atomic import Atomic
from kvorum.codecs import JSON, Typed, codec_of, decode_value, encode_value
from kvorum.durations import Duration
from kvorum.entry import Entry, IndexEntry, Page, UpTo
from kvorum.errors import Conflict, InvalidArgument, UniqueViolation
from kvorum.kv import KV
from kvorum.limits import DEFAULT_PAGE_RECORDS
from kvorum.patterns.batch import batch_get
from kvorum.patterns.collection import bulk, reindexing
from kvorum.patterns.collection.catalog import Catalog, dotted_paths
from kvorum.patterns.collection.indexes import Index, Schema
from kvorum.patterns.collection.query import Searches
from kvorum.patterns.collection.records import Records
from kvorum.patterns.collection.redefinition import naming_record
from kvorum.patterns.collection.reindexing import Difference, Progress, Reindexed
from kvorum.patterns.collection.rules import Value
from kvorum.patterns.collection.updates import AmbiguousName, Update
from kvorum.patterns.collection.values import IndexValue
from kvorum.patterns.collection.versions import Version
from kvorum.patterns.shared.arguments import (
    Id,
    check_function,
    check_id,
    check_ids,
    check_text,
    check_type,
    check_writes,
)
from kvorum.toolkit import (
    Deadline,
    check_limit,
    check_one_partition,
    check_partition_of_writes,
    in_calling_thread,
    prepared,
    take_turn,
)
from kvorum.toolkit._guarded_puts import Indexed, needed_by_commit, put_guarded, refuse_plain_puts
from kvorum.toolkit._inner import paging, with_precondition
from kvorum.toolkit._rows import scan_rows
from kvorum.toolkit._transactions import refuse_in_transaction
from kvorum.transaction import Transaction

Bound = IndexValue
"""A value of an index. For an index of tuples, the first values of a tuple are enough."""


class Collection[T]:
    """Records of one kind, each with an id and with secondary `indexes`.

    Guarantee: a record and its index entries change together, also when the record expires. If
    several clients write the same value of a `Unique` index, only one of them succeeds. The others
    get `UniqueViolation`, which contains the index, the value and the id of the owner.

    Cost: one round trip for a read or a write, two for `update`. The first write needs one more to
    read the catalog, and two more in a new collection. Therefore create the object once in a
    program. An index entry costs one row in the store, a unique one two rows. A record has at most
    `limits.MAX_INDEX_ENTRIES` index entries.

    An id is text, an integer or a UUID: 42 and "42" are the same record. Entries and errors contain
    the text of ids, and the names of indexes as the program has given them. `type` is the type of
    the values, as in `KV.put`. By default, it is that of the store.

    Each write maintains all indexes of the catalog in the store, or raises `IndexRequired`. A
    search by an index that `reindex` has not completed in this form raises `IndexIncomplete`. So
    does each write while such an index is `Unique`.
    """

    @overload
    def __init__(
        self: Collection[str],
        kv: KV,
        name: str,
        *,
        indexes: Mapping[str, Index] = ...,
        type: Literal["text"],
    ) -> None: ...

    @overload
    def __init__(
        self: Collection[T],
        kv: KV,
        name: str,
        *,
        indexes: Mapping[str, Index] = ...,
        type: Typed[T],
    ) -> None: ...

    @overload
    def __init__(
        self: Collection[Any],
        kv: KV,
        name: str,
        *,
        indexes: Mapping[str, Index] = ...,
        type: Any = ...,
    ) -> None: ...

    def __init__(
        self,
        kv: KV,
        name: str,
        *,
        indexes: Mapping[str, Index] | None = None,
        type: Any = None,
    ) -> None:
        self._kv = check_one_partition(kv, name, "the collection")
        self._schema = Schema(name, indexes or {})
        if self._schema.is_reserved:  # The other pattern must still be able to put its keys.
            exists = Records(self._kv, self._schema).require_existing
            self._kv = with_precondition(self._kv, name, "the collection", exists)
        elif indexes:
            has_function = any(one.fields is None for one in indexes.values())
            refuse_plain_puts(self._kv, name, has_function=has_function)
        self._type = self._kv.value_type if type is None else type
        self._catalog = Catalog(self._kv, self._schema, self._type)
        self._records = self._catalog.records
        self._search = Searches(self._catalog).search

    def key(self, id: Id) -> str:
        """The key of a record in the store, for `KV.touch`, watches and transactions."""
        return self._schema.key(id)

    def index_entries(self, value: T) -> builtins.list[IndexEntry]:
        """The index entries of a value, by the catalog as this object has last read it.

        Nothing checks that the catalog is still the same when you write them. Prefer `put_to`.
        """
        try:
            record, version = self._value(self._schema.prefix, value), self._catalog.version
        except InvalidArgument:  # The program stores the value with another type.
            record, version = Value(self._schema.prefix, b"", JSON, value), None
        rules = self._catalog.rules(version or Version(), record.kind)
        return [indexed.entry for rule in rules for indexed in rule.index_entries(record)]

    async def get_from(self, transaction: Transaction, id: Id) -> Entry[T] | None:
        """Read a record in an attempt of `KV.transaction`. Return None if the id does not exist.

        If the record changes before the commit, the body runs again.
        Write the new value with `put_to`.
        """
        check_type("the transaction", transaction, Transaction, "from kv.transaction()")
        check_partition_of_writes(self._kv, transaction)
        key = self._schema.key_of_any(id)
        entry: Entry[T] | None = await transaction.get(key, type=codec_of(self._type))
        return None if entry is None else self._schema.entry(entry)

    @needed_by_commit
    async def put_to(
        self,
        atomic: Atomic | Transaction,
        id: Id,
        value: T,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Write a record in your own transaction, with its entries and a check of the catalog.

        This reads the catalog. If it changes before the commit, `KV.transaction` runs its body
        again. `Atomic.commit` computes the entries again and continues, so it can raise the errors
        of `put`. A `Conflict` or a run of `otherwise` always means that another check has failed.
        If `otherwise` writes, it needs a second round trip, during which later calls can overtake
        it. The check of the catalog has a position, which counts for `Conflict.check`.

        A `UniqueViolation` of the commit has the names of the store. If the value depends on a
        record, read that with `get_from`. The commit raises an error if this call has not finished.
        """
        check_partition_of_writes(self._kv, check_writes(atomic))
        record, catalog = self._value(self.key(id), value), self._catalog
        deadline = Deadline.of(self._kv, timeout)
        with catalog.naming_prefixes("--write"):
            if isinstance(atomic, Transaction):
                seen = await atomic.get(catalog.key, type="bytes")
                if (known := catalog.version) and known.revision != (seen.revision if seen else 0):
                    catalog.forget(known)
            else:
                await catalog.open(deadline, record.kind)
        await self._records.require_own(record.key, deadline.left())
        version, computed = await catalog.prepare(record, deadline)
        key, data, entries = record.key, record.data, self._schema.entries_of(computed)
        if isinstance(atomic, Transaction):
            atomic.put(key, data, ttl=ttl, keep_ttl=keep_ttl, index_entries=entries, type="bytes")
            return

        async def index_again(deadline: Deadline) -> Indexed:
            nonlocal version
            catalog.forget(version)
            version, computed = await catalog.prepare(record.as_encoded(), deadline)
            return Indexed(self._schema.entries_of(computed), version.revision)

        put_guarded(
            atomic,
            key,
            data,
            ttl=ttl,
            keep_ttl=keep_ttl,
            catalog=catalog.key,
            indexed=Indexed(entries, version.revision),
            index_again=index_again,
        )

    async def create(
        self, id: Id, value: T, *, ttl: Duration | None = None, timeout: float | None = None
    ) -> int:
        """Write a new record. Return its revision.

        Raises `Conflict` if the id exists, and `UniqueViolation` if another record has the same
        value of a unique index. `ttl` is in seconds, or a timedelta.
        """
        return await self.put(id, value, ttl=ttl, exists=False, timeout=timeout)

    async def put(
        self,
        id: Id,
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
        record, deadline = self._value(self.key(id), value), Deadline.of(self._kv, timeout)
        try:
            return await self._write(record, revision, exists, deadline, ttl=ttl, keep_ttl=keep_ttl)
        except Conflict as error:
            raise self._conflict(id, error) from None

    async def put_many[K: Id](
        self,
        records: Mapping[K, T] | Iterable[tuple[Id, T]] | AsyncIterable[tuple[Id, T]],
        *,
        ttl: Duration | None = None,
        timeout: float | None = None,
    ) -> int:
        """Write a mapping from ids to values, or any number of pairs. Return their number.

        This is not atomic as a whole. Each record is written as by `put`, but up to 128 of them
        share a revision. If an id occurs twice, the later value stays. `timeout` applies to each
        write.

        The first error, such as `UniqueViolation`, ends the call, and describes only its own
        record. All records before that one are written, and some later ones may be written too.
        """
        source: Any = records.items() if isinstance(records, Mapping) else records
        check_type("records", source, (Iterable, AsyncIterable), "a mapping, or pairs")
        # A generator can change an object that it has yielded before its entries are computed.
        must_copy = not isinstance(records, Mapping | list | tuple)

        def encode(pair: Any) -> Value:
            match pair:
                case (id, value):
                    return self._value(self.key(id), deepcopy(value) if must_copy else value)
                case _:
                    raise InvalidArgument("each record must be a pair of an id and a value")

        async def put(value: Value) -> None:
            with naming_record(self._schema, value.key):
                deadline = Deadline.of(self._kv, timeout)
                await self._write(value, None, None, deadline, ttl=ttl, keep_ttl=False)

        async def put_all(group: builtins.list[Value]) -> None:
            atomic, deadline, revisions = self._kv.atomic(), Deadline.of(self._kv, timeout), set()
            for value in group:
                version, computed = await self._catalog.prepare(value, deadline)
                entries = self._schema.entries_of(computed)
                atomic.put(value.key, value.data, ttl=ttl, index_entries=entries, type="bytes")
                revisions.add(version.revision)
            for revision in revisions:
                self._check_catalog(atomic, revision)
            with naming_record(self._schema, group[0].key):
                await atomic.commit(timeout=timeout)

        refuse_in_transaction(self._kv)
        count, values = 0, prepared(source, encode, lambda one: len(one.data))
        async with aclosing(bulk.in_groups(values)) as groups:
            async for group in groups:
                if self._schema.is_reserved or (self._catalog.version or Version()).building:
                    await bulk.run_all(map(put, group))  # Each record can need its own read.
                else:
                    await bulk.write_group(group, put_all, put)
                count += len(group)
        return count

    async def update(
        self,
        id: Id,
        change: Callable[[T], T] | Mapping[str, Any],
        *,
        default: T | EllipsisType = ...,
        timeout: float | None = None,
    ) -> int | None:
        """Change a record. Return the new revision, or None if the record does not exist.

        `change` is a mapping with new values of fields, or a function from the old value to the new
        one. The function runs again if another client has written the record in the meantime. TTL
        and metadata stay, and so do stored fields that the model of this program does not know,
        except in a nested object that has changed. A dot leads to a nested field, unless the record
        has this name as a flat key. If the record lacks the parent, and no index shows which form
        is meant, `InvalidArgument` shows both forms.
        A model validates the values of a mapping, so they can be the JSON of a request.

        With a `default`, an absent record is created by applying the change to a copy of it. If
        several clients do this at the same time, all of their changes count.

        Raises `UniqueViolation`, and `Conflict` after as many attempts as `KV.transaction` makes.
        """
        key = self._schema.key_of_any(id) if default is ... else self.key(id)
        deadline = Deadline.of(self._kv, timeout)
        async with take_turn(self._kv, key, deadline.left()):
            while True:
                if old := await self._kv.get(key, type="bytes", timeout=deadline.left()):
                    stored, revision = Value(key, old.value, codec_of(self._type)), old.revision
                elif isinstance(default, EllipsisType):
                    return None
                else:
                    stored, revision = self._value(key, default), 0
                update = Update(key, stored.data, stored.codec)
                if isinstance(change, Mapping):
                    new = await self._with_fields(update, change, deadline)
                else:
                    new = await in_calling_thread(partial(update.by_function, change), deadline)
                try:
                    return await self._write(
                        new, revision, None, deadline, keep_ttl=bool(old), old=old
                    )
                except Conflict as error:
                    await deadline.back_off(self._conflict(id, error))

    async def delete(
        self, id: Id, *, revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Delete a record. Return whether it existed. `revision` works as in `KV.delete`."""
        await self._records.require_own(key := self._schema.key_of_any(id), timeout)
        try:
            return await self._kv.delete(key, revision=revision, timeout=timeout)
        except Conflict as error:
            raise self._conflict(id, error) from None

    async def delete_all(
        self,
        index: str | None = None,
        value: IndexValue | EllipsisType = ...,
        *,
        start: Bound | EllipsisType = ...,
        end: Bound | EllipsisType = ...,
        prefix: Bound | EllipsisType = ...,
        timeout: float | None = None,
    ) -> int:
        """Delete all records, or all records that `find` would return. Return their number.

        This is not atomic as a whole: after an error, some records may be deleted. A record is
        deleted only while it matches. A record that is written during the call can remain. Each 128
        records need two round trips, and `timeout` applies to each round trip. In an index without
        a type, a longer range is first read once, to compare its entries with the bounds.

        Raises `InvalidArgument` like `find`, and for None as a bound. A mistake or a missing value
        therefore cannot widen the search.

        The search is repeated if a found record has changed. Raises `Conflict` after as many
        attempts as `KV.transaction` makes.
        """
        given: tuple[object, ...] = (start, end, prefix)
        if None in given:
            raise InvalidArgument("start, end and prefix cannot be None: omit an open bound")
        bounds = _bounds(index, value, *(None if one is ... else one for one in given))

        async def read(cursor: str | None, size: int = bulk.GROUP_RECORDS) -> Page[Any]:
            deadline = Deadline.of(self._kv, timeout)
            if index is None:
                return await self._records.page(UpTo(size), cursor, deadline.left, keys_only=True)
            options = {"limit": size, "cursor": cursor, "keys_only": True, "checks_all": True}
            return (await self._search(index, bounds, deadline, **options)).page(JSON)

        async def read_checked(cursor: str | None) -> Page[Any]:
            """Without a type, any entry of a range can show that a bound does not fit."""
            page = last = await read(cursor)
            if index is not None and cursor is None and bounds.keys() & {"start", "end"}:
                types = self._catalog.declared()[index].definition.types
                while not (last.complete or (types and all(types))):
                    last = await read(last.cursor, DEFAULT_PAGE_RECORDS)
            return page

        async def delete(key: str, revision: int) -> bool:
            is_own = key.startswith(self._schema.prefix)  # `KV.put` can add any key to an index.
            return is_own and await self._kv.delete(key, revision=revision, timeout=timeout)

        refuse_in_transaction(self._kv)
        try:
            return await bulk.delete_each(read_checked, delete)
        except Conflict as error:
            raise self._conflict(self._schema.id_of(error.key or ""), error) from None

    async def get(self, id: Id, *, timeout: float | None = None) -> Entry[T] | None:
        """Read a record. Return None if the id does not exist. In a transaction, use `get_from`."""
        key = self._schema.key_of_any(id)
        entry: Entry[T] | None = await self._kv.get(key, type=codec_of(self._type), timeout=timeout)
        return None if entry is None else self._schema.entry(entry)

    async def get_many(
        self, ids: Iterable[Id] | AsyncIterable[Id], *, timeout: float | None = None
    ) -> tuple[Entry[T] | None, ...]:
        """Read several records in one round trip. Return what `get` returns for each id, in order.

        All records are read at one revision. Raises `LimitExceeded` for more than 1,024 different
        ids, and `ResultTooLarge` if the records together exceed `limits.MAX_RESULT_BYTES`.
        """
        keys = [self._schema.key_of_any(one) for one in await check_ids("ids", ids)]
        found = (await batch_get(self._kv, keys, type=codec_of(self._type), timeout=timeout)).found
        return tuple(self._schema.entry(found[key]) if key in found else None for key in keys)

    async def get_by(
        self, index: str, value: IndexValue, *, timeout: float | None = None
    ) -> Entry[T] | None:
        """Read the record with this value of a unique index. Return None if there is none."""
        if not self._schema.index_of(index).unique:
            raise InvalidArgument(f"the index {index!r} is not unique: use find")
        if isinstance(value, tuple) and None in value:
            raise InvalidArgument("a value with None is not unique: use find")
        page = await self.find(index, value, limit=1, timeout=timeout)
        return page.entries[0] if page.entries else None

    async def list(
        self,
        *,
        limit: int | None = None,
        cursor: str | EllipsisType | None = ...,
        reverse: bool = False,
        snapshot: bool = False,
        timeout: float | None = None,
    ) -> Page[T]:
        """Read all records, or a page of up to `limit`, in the order of their ids, like `KV.list`.

        The order is that of the escaped ids: colon, percent sign and NUL sort like a percent sign.
        Other keys between the records, such as `user:1:profile`, need further round trips.
        """
        deadline = Deadline.of(self._kv, timeout)
        limit, cursor, _ = paging(limit, cursor)
        page = await self._records.page(
            limit, cursor, deadline.left, reverse=reverse, snapshot=snapshot
        )
        return replace(page, entries=tuple(map(self._decode, page)))

    async def find(
        self,
        index: str,
        value: IndexValue | EllipsisType = ...,
        *,
        start: Bound | None = None,
        end: Bound | None = None,
        prefix: Bound | None = None,
        limit: int | None = None,
        cursor: str | EllipsisType | None = ...,
        reverse: bool = False,
        timeout: float | None = None,
    ) -> Page[T]:
        """Read the matching records in the order of an index, at one revision.

        Select records by their exact `value`, by a range from `start` (included) to `end`
        (excluded), or by a `prefix`: the beginning of a text, or the first values of a tuple.
        Without any of them, the result contains all records of the index. A record with several
        selected values is returned once, at the first of them.

        Without `limit` and `cursor`, this returns all matches. Above `limits.MAX_LIST_BYTES`, it
        raises an error: use `scan` then. Pages work as in `KV.list`. A record whose index value
        changes between two pages can appear again, or not at all.

        A `prefix` confines a range: `prefix=("Rome",), start=("Rome", 18)` ends with Rome. If the
        prefix is a tuple, the bounds must begin with its values.

        Raises `InvalidArgument` if the search has a type or a shape that the index does not have,
        and for a date in another format, such as "2030-2-1".
        """
        bounds = _bounds(index, value, start, end, prefix)
        refuse_in_transaction(self._kv)
        limit, cursor, _ = paging(limit, cursor)
        options = {"limit": limit, "distinct": True, "cursor": cursor, "reverse": reverse}
        rows = await self._search(index, bounds, Deadline.of(self._kv, timeout), **options)
        return rows.page(codec_of(self._type), self._schema)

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
        """Iterate over all records, or over all records that `find` would return.

        A record that matches during the whole scan appears exactly once, even if the loop or
        another client changes its indexed field. If it moves to a position that the scan has
        passed, it comes before the next page, and thus out of order. A scan of a range raises
        `Compacted` if the loop needs longer for one page than the store keeps its history.
        """
        bounds = _bounds(index, value, start, end, prefix)
        if index is None and self._schema.is_reserved:
            async for stored in self._records.scan(page_size, reverse=reverse):
                yield self._decode(stored)
            return
        if index is None:
            kv, schema, codec = self._kv, self._schema, codec_of(self._type)
            pages = scan_rows(kv, None, prefix=schema.prefix, limit=page_size, reverse=reverse)
            async with aclosing(pages):
                async for rows in pages:
                    for entry in rows.records(codec, schema, schema.is_record):
                        yield entry
            return
        # Hashes in arrays need 8 bytes for each record, and a set of the keys would need over 100.
        seen, first = defaultdict[int, "array[int]"](partial(array, "q")), None
        found = self._index_pages(index, bounds, UpTo(check_limit(page_size)), reverse=reverse)
        async with aclosing(found):
            async for revision, entries in found:
                first = revision if first is None else first
                for entry in entries:
                    codes = seen[(code := hash(entry.key)) & 0xFFFF]
                    if entry.revision <= first or code not in codes:
                        codes.append(code)
                        yield entry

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
        """Count all records, or all records that `find` would return. No keys are transferred.

        With an index, this needs one round trip. Without one, it needs a round trip for each 10,000
        keys, and `timeout` applies to each of them.
        """
        bounds = _bounds(index, value, start, end, prefix)
        if index is None:
            return await self._records.count(timeout)
        refuse_in_transaction(self._kv)
        options = {"limit": 1, "keys_only": True, "count": True, "distinct": True}
        return (await self._search(index, bounds, Deadline.of(self._kv, timeout), **options)).count

    async def reindex(
        self,
        *,
        progress: Progress | None = None,
        restart: bool = False,
        timeout: float | None = None,
    ) -> Reindexed:
        """Add the indexes of this program to the catalog, and update the entries of all records.

        From its start on, all programs maintain these indexes. They can use the collection in the
        meantime. Metadata and expiry times do not change. An interrupted run continues
        where it stopped, unless the definition has changed or `restart` is true. Complete indexes
        that this program does not define are kept. To change a complete unique index, add one with
        a new name: otherwise this raises `InvalidArgument`.

        A value changes only if it lacks an indexed field that has a `default_factory`. It is then
        stored with the defaults of the model, as `update` would store it.

        If two records have the same value of a unique index, the result contains both ids. The
        record that was created first gets the value, and the index stays incomplete. Change one of
        the records, which this object may write, and call `reindex` again. Other indexes become
        complete.

        This reads all values, and writes the records whose entries differ, page by page.
        `progress` is awaited after each page. `timeout` applies to each call. Raises `Conflict` if
        another run has begun in the meantime. If a value has another type, or if the function of an
        index fails, the error is raised and names the record, and the new indexes are removed.
        """
        if progress is not None:
            check_function("progress", progress)
        codec = codec_of(self._type)
        return await reindexing.reindex(self._catalog, codec, timeout, progress, restart=restart)

    async def drop_index(self, index: str, *, timeout: float | None = None) -> bool:
        """Remove an index from the catalog. Return whether the catalog had it.

        From now on, no program has to maintain it, and each search by it raises `IndexIncomplete`.
        So does each write of a program that still declares it as `Unique`.
        A record loses its entries when a program without the index writes it, or calls `reindex`.
        """
        name, deadline = check_text("the name of an index", index), Deadline.of(self._kv, timeout)
        while True:
            with self._catalog.naming_prefixes("--write"), suppress(Conflict):
                version = await self._catalog.read(deadline)
                if name in version.indexes:
                    await self._catalog.store(version.without(name), deadline)
                return name in version.indexes
            await deadline.back_off()

    async def verify(self) -> AsyncIterator[Difference]:
        """Iterate over the records whose index entries differ from the definition.

        This reads all values. Records of a complete index can only differ if they were written
        without a check of the catalog, as by `KV.put`. `reindex` with `restart` repairs them.
        """
        async for found in reindexing.differences(self._catalog, codec_of(self._type)):
            yield found

    def __repr__(self) -> str:
        return f"<Collection {self._schema.name!r}, indexes: {', '.join(self._schema.indexes)}>"

    def _value(self, key: str, value: T) -> Value:
        codec = codec_of(self._type)
        return Value(key, encode_value(value, codec, key), codec, value)

    async def _index_pages(
        self, index: str, bounds: dict[str, Any], size: UpTo, *, reverse: bool
    ) -> AsyncGenerator[tuple[int, Iterable[Entry[T]]]]:
        """Yield each page with its revision, after the records that have moved behind its start."""
        codec, cursor, since = codec_of(self._type), None, 0
        options: dict[str, Any] = {"limit": size, "distinct": True, "reverse": reverse}
        while True:
            refuse_in_transaction(self._kv)
            if "value" not in bounds:  # The records of one value are in the order of their keys.
                options["moved_since"] = since
            deadline = Deadline.of(self._kv, None)
            rows = await self._search(index, bounds, deadline, cursor=cursor, **options)
            for key in rows.moved_keys():
                if moved := await self._kv.get(key, revision=rows.revision, type=codec):
                    yield rows.revision, [self._schema.entry(moved)]
            yield rows.revision, rows.page(codec, self._schema)
            if rows.complete:
                return
            cursor, since = rows.cursor, rows.revision

    async def _with_fields(
        self, update: Update, fields: Mapping[str, Any], deadline: Deadline
    ) -> Value:
        try:
            return update.with_fields(fields)
        except AmbiguousName:
            return update.with_fields(
                fields, await dotted_paths(self._catalog, deadline, update.before)
            )

    async def _write(
        self,
        value: Value,
        revision: int | None,
        exists: bool | None,
        deadline: Deadline,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = True,
        old: Entry[bytes] | None = None,
    ) -> int:
        """Put a record with its entries. Repeat that if the catalog has changed."""
        kept, metadata = ((), None) if old is None else (old.index_entries, old.metadata)
        await self._records.require_own(value.key, deadline.left())
        while True:
            version, computed = await self._catalog.prepare(value, deadline, kept)
            atomic = self._kv.atomic()
            if has_condition := revision is not None or exists is not None:
                atomic.check(value.key, revision=revision, exists=exists)
            self._check_catalog(atomic, version.revision)
            atomic.put(
                value.key,
                value.data,
                ttl=ttl,
                keep_ttl=keep_ttl,
                metadata=metadata,
                index_entries=self._schema.entries_of(computed, kept),
                type="bytes",
            )
            try:
                return (await atomic.commit(timeout=deadline.left())).revision
            except UniqueViolation as error:
                raise self._schema.violation_of(error, computed) from None
            except Conflict as error:
                if has_condition and error.check == 0:
                    raise
                self._catalog.forget(version)

    def _check_catalog(self, atomic: Atomic, revision: int) -> None:
        atomic.check(self._catalog.key, revision=revision)
        if not revision and (obstacle := self._catalog.obstacle):
            atomic.check(obstacle, exists=True)

    def _decode(self, entry: Entry[Any]) -> Entry[T]:
        value = decode_value(entry.value, codec_of(self._type), entry.key)
        return self._schema.entry(replace(entry, value=value))

    def _conflict(self, id: Id, error: Conflict) -> Conflict:
        text = check_id("an id", id)
        message = error.message.replace(repr(self.key(id)), f"{self._schema.name} {text!r}")
        return Conflict(message, check=error.check, key=text)


def _bounds(index: str | None, value: Any, start: Any, end: Any, prefix: Any) -> dict[str, Any]:
    given = {"start": start, "end": end, "prefix": prefix}
    bounds = {name: one for name, one in given.items() if one is not None}
    if index is None and (bounds or value is not ...):
        raise InvalidArgument("value, prefix, start and end need an index")
    return bounds if value is ... else bounds | {"value": value}
