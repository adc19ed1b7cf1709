"""`Transaction` and `Attempts`. optimistic.py has their state, and decides about conflicts."""

from collections.abc import Awaitable, Callable, Hashable, Iterable
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Unpack, overload

from kvorum._base.threads.transaction_guard import Body, wait_for_bodies
from kvorum._calls import operations
from kvorum._calls.arguments import RangeOptions, check_cursor
from kvorum._calls.habits import no_block, no_loop
from kvorum._calls.indexed_keys import NO_COLLECTIONS, IndexedKeys
from kvorum._calls.optimistic import Attempt, RetryLoop
from kvorum._calls.pages import paging
from kvorum._calls.ranges import encode_listed, note_empty
from kvorum.codecs import Codec, Key, Typed, ValueType, codec_of, decode_entry, encode_key
from kvorum.durations import Duration
from kvorum.entry import Entry, IndexEntry, Page
from kvorum.errors import InvalidArgument
from kvorum.model import LeaseOrId, RateLimit
from kvorumpb.v1.command_pb2 import Operation, Record


class Transaction:
    """One attempt of a transaction. `Attempts.run` passes it to the body.

    Its reads see the store at one instant, and the writes of this attempt. Reading a key for the
    first time needs a round trip. Writes need none before the commit.
    """

    def __init__(self, attempt: Attempt, default_codec: Codec[Any], indexed: IndexedKeys) -> None:
        self._indexed = indexed
        self._attempt = attempt
        self._default_codec = default_codec

    @property
    def revision(self) -> int | None:
        """The revision of the commit. None before the commit, and if nothing was written."""
        return self._attempt.revision

    @overload
    async def get(self, key: Key, *, type: Literal["text"]) -> Entry[str] | None: ...

    @overload
    async def get(self, key: Key, *, type: Literal["bytes"]) -> Entry[bytes] | None: ...

    @overload
    async def get[T](self, key: Key, *, type: Typed[T]) -> Entry[T] | None: ...

    @overload
    async def get(self, key: Key, *, type: ValueType | None = None) -> Entry[Any] | None: ...

    async def get(self, key: Key, *, type: ValueType | None = None) -> Entry[Any] | None:
        """Read an entry, like `KV.get`. If the key changes before the commit, the body runs again.

        An entry that this transaction has put has the revision 0, because it has no revision yet. A
        key cannot be read after `add`, because only the store knows the sum.
        """
        name, codec = encode_key(key), self._codec_for(type)
        written = self._attempt.written(name)
        record = await self._attempt.read(name) if written is None else _record_of(key, written)
        return None if record is None else decode_entry(record, codec)

    @overload
    async def list(
        self, prefix: Key = "", *, type: Literal["text"], **options: Unpack[RangeOptions]
    ) -> Page[str]: ...

    @overload
    async def list(
        self, prefix: Key = "", *, type: Literal["bytes"], **options: Unpack[RangeOptions]
    ) -> Page[bytes]: ...

    @overload
    async def list[T](
        self, prefix: Key = "", *, type: Typed[T], **options: Unpack[RangeOptions]
    ) -> Page[T]: ...

    @overload
    async def list(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        cursor: str | EllipsisType | None = ...,
        type: ValueType | None = None,
    ) -> Page[Any]: ...

    async def list(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        cursor: str | EllipsisType | None = ...,
        type: ValueType | None = None,
    ) -> Page[Any]:
        """Read entries, like `KV.list`. If they change before the commit, the body runs again.

        The same applies to new keys between the start of the range and the last key of the page, or
        the end of the range if the page is complete. A range cannot be listed after this
        transaction has written a key in it.
        """
        selected, codec = encode_listed(prefix, start, end), self._codec_for(type)
        size, cursor, _ = paging(limit, cursor)
        page = await self._attempt.list(selected, size, check_cursor(cursor))
        if not (page.records or page.next_page_token or cursor):
            note_empty(selected)
        return Page(
            entries=tuple(decode_entry(record, codec) for record in page.records),
            cursor=page.next_page_token or None,
            complete=not page.next_page_token,
            revision=page.revision,
        )

    def put(
        self,
        key: Key,
        value: Any,
        *,
        ttl: Duration | None = None,
        metadata: bytes | None = None,
        index_entries: Iterable[IndexEntry] | None = None,
        keep_ttl: bool = False,
        lease: LeaseOrId | None = None,
        type: ValueType | None = None,
    ) -> None:
        """Write a value with the commit, like `KV.put`. Replaces an earlier write of the key."""
        operation = operations.put(
            key,
            value,
            ttl=ttl,
            metadata=metadata,
            index_entries=index_entries,
            keep_ttl=keep_ttl,
            lease=lease,
            codec=self._codec_for(type),
        )
        if index_entries is None:
            self._indexed.check_put(operation.put.key)
        self._attempt.write(operation.put.key, operation)

    def delete(self, key: Key) -> None:
        """Delete a key with the commit, if it exists. Replaces an earlier write of the key."""
        operation = operations.delete(key)
        self._attempt.write(operation.delete.key, operation)

    def add(
        self,
        key: Key,
        amount: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        saturate: bool = False,
        ttl: Duration | None = None,
    ) -> None:
        """Add to an integer with the commit, like `KV.add`.

        Other writes of the key cause no conflict, unless this transaction has also read the key.
        `add` is not possible after this transaction has written the key.
        """
        operation = operations.add(key, amount, min=min, max=max, saturate=saturate, ttl=ttl)
        self._indexed.check_add(operation.add.key)
        if self._attempt.written(operation.add.key) is not None:
            raise InvalidArgument(f"this transaction has already written {key!r}: put the sum")
        self._attempt.write(operation.add.key, operation)

    def append(
        self,
        prefix: Key,
        *values: Any,
        ttl: Duration | None = None,
        max_length: int | None = None,
        type: ValueType | None = None,
    ) -> None:
        """Add entries to a stream with the commit, like `Atomic.append`. This causes no conflict.

        The reads of this attempt do not see the entries.
        """
        codec = self._codec_for(type)
        self._attempt.append(
            operations.append(
                prefix, values, ttl=ttl, max_length=max_length, status=None, codec=codec
            )
        )

    def rate_limit(self, *rules: RateLimit, required: bool = True) -> None:
        """Take from rate limits with the commit, like `Atomic.rate_limit`.

        If a limit has no room, the transaction raises `RateLimited`, and does not run again.
        """
        self._attempt.append(operations.rate_limit(rules, required=required))

    def use_headroom(self) -> None:
        """Let a full store accept the commit of this attempt, like `Atomic.use_headroom`."""
        self._attempt.may_use_headroom = True

    def _codec_for(self, type: ValueType | None) -> Codec[Any]:
        return self._default_codec if type is None else codec_of(type)


class Attempts:
    """The attempts of a transaction. `KV.transaction` creates it, for one `run`."""

    def __init__(
        self,
        loop: RetryLoop,
        default_codec: Codec[Any],
        indexed: IndexedKeys = NO_COLLECTIONS,
        body: Hashable | None = None,
    ) -> None:
        """`body` is the `NamespaceBackend.scope` in which the body may make no other calls."""
        self._indexed = indexed
        self._loop = loop
        self._scope = body or object()
        self._default_codec = default_codec

    async def run[T](self, work: Callable[[Transaction], Awaitable[T]]) -> T:
        """Run a function with a `Transaction` until it is committed, and return its result.

        The function can run several times, so it should have no other side effects.
        """
        # The calls of a transaction pass no guard, so the transaction as a whole passes it here.
        await wait_for_bodies(self._scope, self._loop.timeout_seconds)
        while True:
            attempt = await self._loop.begin()
            with attempt, Body(self._scope):
                result = await work(self._transaction(attempt))
            if await self._loop.commit(attempt):
                return result

    def _transaction(self, attempt: Attempt) -> Transaction:
        return Transaction(attempt, self._default_codec, self._indexed)

    if not TYPE_CHECKING:

        def __aiter__(self) -> NoReturn:
            raise no_loop("async def", "await kv")

        def __aenter__(self, *_: object) -> NoReturn:
            raise no_block("async def", "await kv")

        __aexit__ = __aenter__


def _record_of(key: Key, written: Operation) -> Record | None:
    """Return what a get finds after this write. Raises InvalidArgument if only the store knows."""
    match written.WhichOneof("operation"):
        case "delete":
            return None
        case "put":
            put = written.put
            return Record(
                key=put.key,
                value=put.value,
                metadata=put.metadata,
                index_entries=put.index_entries,
                lease=put.lease,
            )
        case kind:
            raise InvalidArgument(f"{key!r} cannot be read after {kind}(): read it before")
