"""Reads, writes or deletes many keys in one call.

    batch_get       reads up to 1,024 keys at one revision
    batch_put       writes items, and batch_delete deletes keys, in one of two modes:
                      atomic    one transaction, within its limits
                      in bulk   any number of items, in several transactions

How the bulk mode works: items are collected in chunks, and each chunk is one transaction. Several
chunks are sent concurrently. If no chunk is in flight, the collected items are sent at once. If the
store rejects an item, its chunk is divided into halves until the item is alone. Chunks are reported
in the order of their items. A batch can therefore continue after the number of reported items.

In a partitioned namespace, `batch_get` and each chunk need one transaction for each partition.

Rules of this file:

- Items with the same key are written in their order.
- Only the chunks in flight, the next chunk and one group of `toolkit.prepared` are in memory.
- The failure of an item does not stop the batch. It is raised at the end, with the result.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Self, cast, overload

from kvorum import limits
from kvorum.atomic import Atomic
from kvorum.codecs import Key, Typed, ValueType, codec_of, decode_key, encode_key, encode_value
from kvorum.durations import Duration
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import (
    BatchIncomplete,
    BatchInterrupted,
    InvalidArgument,
    KvorumError,
    LimitExceeded,
    OperationFailed,
)
from kvorum.kv import KV
from kvorum.patterns.shared.arguments import check_function
from kvorum.toolkit import (
    NO_REVISION,
    Deadline,
    check_count,
    check_store,
    enter_event_loop,
    partition_count,
    partition_of,
    prepared,
)
from kvorum.toolkit._inner import gather_to_end
from kvorum.toolkit._transactions import refuse_in_transaction

CHUNK_ITEMS: Final = 512
"""The maximum number of items in a chunk. It is small enough that the store remembers the result of
a chunk for a retry (MAX_REMEMBERED_RESULT_BYTES)."""
CHUNK_BYTES: Final = 512 * limits.KIB
"""Half of the largest request that is sent in one message. A larger item has its own chunk."""
DEFAULT_IN_FLIGHT: Final = 8
MAX_IN_FLIGHT: Final = 64
MAX_KEPT_FAILURES: Final = 1_000
"""The number of failures in a `BatchResult`. `on_progress` receives all of them."""

_READ_LESS: Final = "divide the keys among several calls of batch_get, or read a prefix with scan"
_WRITE_LESS: Final = "divide the batch, or write it without atomic=True"


@dataclass(frozen=True, slots=True)
class Put:
    """An item with more than a key and a value. The fields are parameters of `KV.put`."""

    key: Key
    value: Any
    ttl: Duration | None = None
    metadata: bytes | None = None
    index_entries: tuple[IndexEntry, ...] | None = None


type Item = tuple[Key, Any] | Put
Items = Mapping[str, Any] | Mapping[bytes, Any] | Iterable[Item] | AsyncIterable[Item]
Keys = Iterable[Key] | AsyncIterable[Key]


@dataclass(frozen=True, slots=True)
class BatchEntries[T]:
    """The result of `batch_get`."""

    revision: int
    """The revision at which all keys were read. -1 for no keys, or keys in several partitions."""

    entries: dict[str, Entry[T] | None]
    """The entry of each requested key, in the order of the keys. None if the key is absent."""

    @property
    def found(self) -> dict[str, Entry[T]]:
        return {key: entry for key, entry in self.entries.items() if entry is not None}

    @property
    def missing(self) -> tuple[str, ...]:
        return tuple(key for key, entry in self.entries.items() if entry is None)


@dataclass(frozen=True, slots=True)
class ItemResult:
    """The result of one item. It is true unless the item has failed."""

    position: int
    """The position among all items, from 0."""

    key: str

    changed: bool
    """Whether the item was written. For a delete: whether the key existed."""

    error: KvorumError | None = None
    """Why the item was not written."""

    def __bool__(self) -> bool:
        return self.error is None


@dataclass(frozen=True, slots=True)
class BatchProgress:
    """The progress of a batch, and the results since the last report."""

    done: int
    """How many items are finished, counted from the first one. Pass it as `skip` to continue."""

    failed: int
    """How many items of this run could not be written."""

    results: tuple[ItemResult, ...]


@dataclass(slots=True)
class BatchResult:
    """The result of a batch. It is true unless an item has failed."""

    done: int = 0
    """Finished items, including skipped ones. At the end, these are all items."""

    changed: int = 0
    """Items that were written. For deletes: keys that existed."""

    failed: int = 0
    """Items that could not be written."""

    failures: list[ItemResult] = field(default_factory=list)
    """The first 1,000 failed items, with their errors."""

    revision: int = 0
    """The revision of the newest write. 0 if nothing was written. -1 for a batch without `atomic`
    in a partitioned namespace, where each partition has its own revisions."""

    def raise_for_failures(self) -> Self:
        """Raise `BatchIncomplete` if an item has failed. Otherwise, return this result."""
        if self.failed:
            error = BatchIncomplete(_describe_failures(self), failed=self.failed)
            error.result = self
            raise error from self.failures[0].error
        return self

    def __bool__(self) -> bool:
        return not self.failed


type OnProgress = Callable[[BatchProgress], Awaitable[object]]


@overload
async def batch_get(
    kv: KV, keys: Keys, *, type: Literal["text"], timeout: float | None = None
) -> BatchEntries[str]: ...


@overload
async def batch_get(
    kv: KV, keys: Keys, *, type: Literal["bytes"], timeout: float | None = None
) -> BatchEntries[bytes]: ...


@overload
async def batch_get[T](
    kv: KV, keys: Keys, *, type: Typed[T], timeout: float | None = None
) -> BatchEntries[T]: ...


@overload
async def batch_get(
    kv: KV, keys: Keys, *, type: ValueType | None = None, timeout: float | None = None
) -> BatchEntries[Any]: ...


async def batch_get(
    kv: KV, keys: Keys, *, type: ValueType | None = None, timeout: float | None = None
) -> BatchEntries[Any]:
    """Read up to 1,024 keys at one revision, in one round trip.

    Raises `LimitExceeded` for more keys, before a request is sent, and `ResultTooLarge` if all
    entries together are larger than `limits.MAX_RESULT_BYTES`. Use `KV.scan` to read a prefix or a
    range.

    In a partitioned namespace, only the keys of the same partition are read at one revision.
    """
    kv = check_store(kv)
    refuse_in_transaction(kv)
    wanted: dict[str, Entry[Any] | None] = {}
    async for encoded in prepared(_check_source(keys), encode_key, len):
        key = decode_key(encoded)
        if key not in wanted:
            wanted[key] = None
            _check_limit("MAX_TRANSACTION_OPERATIONS", len(wanted), "keys", _READ_LESS)
    if not wanted:
        return BatchEntries(NO_REVISION, wanted)

    deadline = Deadline.of(kv, timeout)

    async def read(some: list[str]) -> int:
        atomic = kv.atomic()
        for key in some:
            atomic.get(key, type=type)
        answer = await atomic.commit(timeout=deadline.left())
        wanted.update(zip(some, answer.results, strict=True))
        return answer.revision

    revisions = await _in_each_partition(
        read, list(wanted), str, await partition_count(kv, deadline.left())
    )
    return BatchEntries(revisions[0] if len(revisions) == 1 else NO_REVISION, wanted)


async def batch_put(
    kv: KV,
    items: Items,
    *,
    atomic: bool = False,
    ttl: Duration | None = None,
    type: ValueType | None = None,
    skip: int = 0,
    in_flight: int = DEFAULT_IN_FLIGHT,
    on_progress: OnProgress | None = None,
    timeout: float | None = None,
) -> BatchResult:
    """Write items: a mapping, or an (async) iterable, of keys and values or of `Put`.

    With `atomic`, one transaction writes all items or none, in one round trip. It raises
    `LimitExceeded`, before a request is sent, for more than `limits.MAX_TRANSACTION_OPERATIONS`
    items or `limits.MAX_TRANSACTION_BYTES` bytes. Other errors are those of `KV.put`.

    Without `atomic`, the number of items is not limited. They are written in chunks of up to 512,
    of which `in_flight` are sent concurrently. An item that cannot be written, for example because
    of its type or of a unique index, does not stop the others: its chunk is halved until the item
    is alone. At the end, the batch raises `BatchIncomplete`, whose `result` has the `failures`.

    `on_progress` is awaited with a `BatchProgress` for each chunk, in the order of the items.

    An error that affects all items, such as a full disk or a chunk that reaches the `timeout`,
    raises `BatchInterrupted`. To continue, pass its `done` as `skip`. This number counts only the
    items before the first failed one, so the next run reports that item again. An error that the
    iterable raises is raised after the items before it were written.

    `skip` is the number of items to leave out. Items that were in flight when a batch was
    interrupted may be written or not, and the next run writes them again. No other program should
    write these keys in the meantime.
    """
    check_store(kv)
    codec = codec_of(kv.value_type if type is None else type)

    def encode(position: int, given: Item) -> _Item:
        put = given if isinstance(given, Put) else Put(*_pair(given))
        key, value = encode_key(put.key), encode_value(put.value, codec, put.key)
        size = len(key) + len(value) + _size_of_options(put)
        entries: Any = put.index_entries
        if isinstance(entries, list):  # the source may reuse it
            entries = tuple(entries)

        def write(atomic: Atomic) -> None:
            atomic.put(
                key,
                value,
                ttl=ttl if put.ttl is None else put.ttl,
                metadata=put.metadata,
                index_entries=entries,
                type="bytes",
            )

        return _Item(position, decode_key(key), size, write)

    source = items.items() if isinstance(items, Mapping) else items
    batch = _Batch(
        kv, encode, skip=skip, in_flight=in_flight, on_progress=on_progress, timeout=timeout
    )
    return await (batch.write_atomically(source) if atomic else batch.write_in_bulk(source))


async def batch_delete(
    kv: KV,
    keys: Keys,
    *,
    atomic: bool = False,
    skip: int = 0,
    in_flight: int = DEFAULT_IN_FLIGHT,
    on_progress: OnProgress | None = None,
    timeout: float | None = None,
) -> BatchResult:
    """Delete keys, like `batch_put`. `changed` counts the keys that existed.

    Use `KV.delete_range` to delete a prefix or a range. It does not need the keys.
    """

    def encode(position: int, given: Key) -> _Item:
        key = encode_key(given)
        return _Item(position, decode_key(key), len(key), lambda atomic: atomic.delete(key))

    batch = _Batch(
        kv, encode, skip=skip, in_flight=in_flight, on_progress=on_progress, timeout=timeout
    )
    return await (batch.write_atomically(keys) if atomic else batch.write_in_bulk(keys))


@dataclass(slots=True)
class _Item:
    """An item and its result."""

    position: int
    key: str
    size: int
    write: Callable[[Atomic], object] | None
    """Adds the item to a transaction. None if the item is invalid."""
    error: KvorumError | None = None
    changed: bool = False

    def fail(self, error: KvorumError) -> None:
        # The traceback would keep the value in memory as long as the result.
        self.error = error.with_traceback(None)

    @property
    def result(self) -> ItemResult:
        return ItemResult(self.position, self.key, self.changed, self.error)


class _Chunk:
    """Items of one transaction. Each key occurs once."""

    def __init__(self) -> None:
        self.items: list[_Item] = []
        self.keys: set[str] = set()
        self.size = 0

    def has_room_for(self, item: _Item) -> bool:
        return item.key not in self.keys and self.size + item.size <= CHUNK_BYTES

    def append(self, item: _Item) -> None:
        self.items.append(item)
        self.keys.add(item.key)
        self.size += item.size


class _Batch:
    """One call of `batch_put` or `batch_delete`."""

    def __init__(
        self,
        kv: KV,
        encode: Callable[[int, Any], _Item],
        *,
        skip: int,
        in_flight: int,
        on_progress: OnProgress | None,
        timeout: float | None,
    ) -> None:
        if not 1 <= check_count("in_flight", in_flight) <= MAX_IN_FLIGHT:
            raise InvalidArgument(f"in_flight must be an int from 1 to {MAX_IN_FLIGHT}")
        self._kv = check_store(kv)
        refuse_in_transaction(kv)
        self._encode = encode
        self._skip = check_count("skip", skip)
        self._in_flight = in_flight
        self._on_progress = on_progress and check_function("on_progress", on_progress)
        self._timeout = timeout
        self._result = BatchResult(done=skip)
        self._partitions = 1
        """Over how many partitions the transactions are spread."""
        self._collected = _Chunk()
        self._running: dict[asyncio.Task[None], _Chunk] = {}
        self._newest: asyncio.Task[None] | None = None

    async def write_atomically(self, source: Iterable[Any] | AsyncIterable[Any]) -> BatchResult:
        """Write all items in one transaction."""
        chunk = _Chunk()
        atomic = self._kv.atomic()
        async for item in self._items(source, self._encode):
            chunk.append(item)
            _check_limit("MAX_TRANSACTION_OPERATIONS", len(chunk.items), "items", _WRITE_LESS)
            _check_limit("MAX_TRANSACTION_BYTES", chunk.size, "bytes", _WRITE_LESS)
            if item.write is not None:
                item.write(atomic)
        if chunk.items:
            await self._commit(atomic, chunk.items)
            await self._report(chunk)
        return self._result

    async def write_in_bulk(self, source: Iterable[Any] | AsyncIterable[Any]) -> BatchResult:
        """Write the items in several transactions."""
        await enter_event_loop()
        try:
            async with asyncio.TaskGroup() as self._tasks:
                failure = await self._read_source(source)
        except ExceptionGroup as failures:
            # The first failure has cancelled the other tasks.
            cause = failures.exceptions[0]
            if not isinstance(cause, KvorumError):
                raise cause from None
            raise _interrupted(self._result, cause) from cause
        if failure is None:
            return self._result.raise_for_failures()
        if self._result.failed:
            failure.add_note(_describe_failures(self._result))
        raise failure

    async def _read_source(self, source: Iterable[Any] | AsyncIterable[Any]) -> Exception | None:
        """Take all items. Return the error that the source has raised, if any."""
        failure = None
        try:
            async for item in self._items(source, self._encode_or_fail):
                await self._add(item)
        except asyncio.CancelledError:
            self._collected = _Chunk()  # otherwise, the last running chunk would send it
            raise
        except Exception as error:  # noqa: BLE001 - the items before any error are written
            failure = error
        await self._send_when_there_is_room()
        return failure

    async def _items(
        self, source: Iterable[Any] | AsyncIterable[Any], encode: Callable[[int, Any], _Item]
    ) -> AsyncIterator[_Item]:
        """Encode the items that are not skipped."""
        count = 0

        def prepare(given: Any) -> _Item | None:
            nonlocal count
            count += 1
            return encode(count - 1, given) if count > self._skip else None

        async for item in prepared(_check_source(source), prepare, _size_of_item):
            if item is not None:
                yield item
        if count < self._skip:
            raise InvalidArgument(f"skip is {self._skip:,}, but there are only {count:,} items")

    def _encode_or_fail(self, position: int, given: Any) -> _Item:
        try:
            return self._encode(position, given)
        except InvalidArgument as error:
            item = _Item(position, _key_of_invalid_item(given), 0, None)
            item.fail(error)
            return item

    async def _add(self, item: _Item) -> None:
        if not self._collected.has_room_for(item):
            await self._send_when_there_is_room()
        self._collected.append(item)
        if len(self._collected.items) == CHUNK_ITEMS:
            await self._send_when_there_is_room()
        elif not self._running:
            self._send()

    async def _send_when_there_is_room(self) -> None:
        while len(self._running) >= self._in_flight:
            await asyncio.wait(self._running, return_when=asyncio.FIRST_COMPLETED)
        self._send()
        await asyncio.sleep(0)  # the chunk is sent before the next items are collected

    def _send(self) -> None:
        """Send the collected items, if there are any."""
        chunk = self._collected
        if not chunk.items:
            return
        self._collected = _Chunk()
        earlier = [
            task for task, other in self._running.items() if not other.keys.isdisjoint(chunk.keys)
        ]
        task = self._tasks.create_task(self._write_and_report(chunk, earlier, self._newest))
        self._running[task] = chunk
        self._newest = task
        task.add_done_callback(self._on_end)

    def _on_end(self, task: asyncio.Task[None]) -> None:
        del self._running[task]
        if not self._running and not task.cancelled() and task.exception() is None:
            self._send()

    async def _write_and_report(
        self,
        chunk: _Chunk,
        earlier: list[asyncio.Task[None]],
        before: asyncio.Task[None] | None,
    ) -> None:
        """Write a chunk after the `earlier` chunks with the same keys. Report it after the chunk
        `before`."""
        if earlier:
            await asyncio.wait(earlier)
        self._partitions = await partition_count(self._kv, self._timeout)
        await _in_each_partition(self._write, chunk.items, _key_of_item, self._partitions)
        if before is not None:
            await asyncio.wait([before])
        await self._report(chunk)

    async def _write(self, items: list[_Item]) -> None:
        atomic = self._kv.atomic()
        sent = []
        for item in items:
            if item.write is not None:
                try:
                    item.write(atomic)
                except InvalidArgument as error:
                    item.fail(error)
                else:
                    sent.append(item)
        try:
            if sent:
                await self._commit(atomic, sent)
        except (OperationFailed, InvalidArgument) as error:
            if len(sent) == 1:
                sent[0].fail(error)
            else:
                middle = len(sent) // 2
                await self._write(sent[:middle])
                await self._write(sent[middle:])

    async def _commit(self, atomic: Atomic, items: list[_Item]) -> None:
        answer = await atomic.commit(timeout=self._timeout)
        for item, outcome in zip(items, answer.results, strict=True):
            item.changed = outcome is not False  # the result of a put is its revision
        if any(item.changed for item in items):
            newest = max(self._result.revision, answer.revision)
            self._result.revision = newest if self._partitions == 1 else NO_REVISION

    async def _report(self, chunk: _Chunk) -> None:
        result = self._result
        failed = [item.result for item in chunk.items if item.error is not None]
        result.done = chunk.items[-1].position + 1
        result.changed += sum(item.changed for item in chunk.items)
        result.failed += len(failed)
        result.failures += failed[: MAX_KEPT_FAILURES - len(result.failures)]
        if self._on_progress is not None:
            results = tuple(item.result for item in chunk.items)
            await self._on_progress(BatchProgress(result.done, result.failed, results))


async def _in_each_partition[T, R](
    work: Callable[[list[T]], Awaitable[R]],
    items: list[T],
    key_of: Callable[[T], str],
    partitions: int,
) -> list[R]:
    """Do the work for the items of each partition concurrently.

    An error is raised only after the work of all partitions has ended.
    """
    if partitions == 1:
        return [await work(items)]
    await enter_event_loop()
    parts: defaultdict[int, list[T]] = defaultdict(list)
    for item in items:
        parts[partition_of(key_of(item), partitions)].append(item)
    return await gather_to_end(map(work, parts.values()))


def _interrupted(result: BatchResult, cause: KvorumError) -> BatchInterrupted:
    done = result.failures[0].position if result.failed else result.done
    failed = f"; {_describe_failures(result)}" if result.failed else ""
    error = BatchInterrupted(f"{cause} (continue with skip={done}){failed}", done=done)
    error.result = result
    return error


def _describe_failures(result: BatchResult) -> str:
    first = result.failures[0]
    return (
        f"{result.failed:,} of {result.done:,} items of a batch have failed, the first one at "
        f"position {first.position}: {first.error}"
    )


def _key_of_item(item: _Item) -> str:
    return "" if item.write is None else item.key  # The key of an invalid item can be any text.


def _check_source[T](source: Iterable[T] | AsyncIterable[T]) -> Iterable[T] | AsyncIterable[T]:
    if isinstance(source, str | bytes):  # each character would be a key
        raise InvalidArgument(f"a batch needs a list: pass [{source!r}], not {source!r}")
    if isinstance(source, AsyncIterable):
        return source
    try:
        return iter(source)
    except TypeError as error:
        raise InvalidArgument(f"a batch needs a list or another iterable: {error}") from error


def _size_of_item(item: _Item | None) -> int:
    return 0 if item is None else item.size


def _size_of_options(put: Put) -> int:
    """The size of the metadata and of the index entries."""
    try:
        entries = sum(len(entry.index) + len(entry.value) for entry in put.index_entries or ())
        return len(put.metadata or b"") + entries
    except AttributeError, TypeError:
        return 0  # invalid fields are rejected when the item is added to a transaction


def _pair(given: object) -> tuple[Key, Any]:
    match given:
        case (key, value):
            return cast("Key", key), value
        case _:
            raise InvalidArgument("an item must be a pair of a key and a value, or a Put")


def _key_of_invalid_item(given: object) -> str:
    """The key of an invalid item, if it has one."""
    match given:
        case Put(key=key) | (key, _) | (str() | bytes() as key):
            return decode_key(key) if isinstance(key, bytes) else str(key)
        case _:
            return ""


def _check_limit(name: str, actual: int, what: str, advice: str) -> None:
    maximum: int = getattr(limits, name)
    if actual > maximum:
        raise LimitExceeded(
            f"one transaction can have up to {maximum:,} {what}: {advice}",
            limit=name,
            maximum=maximum,
            actual=actual,
        )
