"""`Stream`: appends and reads the entries of one stream.

Rules of this file:

- The store numbers the entries, trims them and writes the state (`Atomic.append`).
- A reader lists the stored entries at the revision of the state, and watches from that revision on.
  If the history ends before the reader has caught up, it begins again after its last entry.
- Each list of entries has the bounds of the state. Otherwise the node would pass the tombstones of
  all trimmed entries.
"""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, overload

from kvorum import limits
from kvorum.codecs import Codec, Typed, ValueType, codec_of, decode_value
from kvorum.durations import Duration, to_milliseconds, to_seconds, ttl_to_milliseconds
from kvorum.entry import Entry
from kvorum.errors import (
    Compacted,
    LimitExceeded,
    RangeTooLarge,
    StreamFailed,
    StreamGap,
)
from kvorum.kv import KV
from kvorum.patterns.counter import Adding
from kvorum.patterns.shared.arguments import Id, check_id, check_positive, check_text, check_writes
from kvorum.patterns.stream.layout import (
    OWNER,
    STATE,
    Position,
    entry_key,
    fields_of,
    number_of,
    numbers_of,
    prefix_of,
)
from kvorum.patterns.stream.writer import StreamWriter
from kvorum.toolkit import (
    Deadline,
    check_one_partition,
    check_partition_of_writes,
)


@dataclass(frozen=True, slots=True)
class StreamEntry[T]:
    """An entry of a stream."""

    id: str
    """Short ASCII text. Pass it to `Stream.read` to continue after this entry."""
    value: T
    at: datetime
    """When it was appended, by the clock of the store."""


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """The state of a stream."""

    length: int
    """The number of stored entries."""
    appended: int
    """The number of all entries, including the trimmed ones."""
    status: Literal["open", "writing", "ended", "failed"]
    """A stream is "open" until it gets a writer, and "writing" during the block of the writer."""
    updated_at: datetime
    expires_at: datetime | None


class Stream[T]:
    """Entries in one order, which any process can append, read and follow.

        chat = Stream(kv, "chat:7", ttl=3600, max_length=1000)
        await chat.append({"text": "hello"})
        async for entry in chat.read(after=last_id): ...

    Guarantee: all readers get the same entries in the same order, each one once, also after a
    failover. If entries after the ID of a reader are gone, it gets `StreamGap`. Appends never
    conflict. Cost: one round trip for each method, and two for `last`. A reader needs two, and a
    watch.

    `name` may be any text, or an int or a UUID, which means the same as its text. With `ttl`
    (seconds, or a timedelta), the whole stream expires this long after its last append. With
    `max_length`, an append deletes the oldest entries beyond this number. Only appends apply both
    options, so a reader needs neither.
    """

    @overload
    def __init__(
        self: Stream[str],
        kv: KV,
        name: Id,
        *,
        ttl: Duration | None = None,
        max_length: int | None = None,
        type: Literal["text"],
    ) -> None: ...

    @overload
    def __init__(
        self: Stream[bytes],
        kv: KV,
        name: Id,
        *,
        ttl: Duration | None = None,
        max_length: int | None = None,
        type: Literal["bytes"],
    ) -> None: ...

    @overload
    def __init__(
        self: Stream[T],
        kv: KV,
        name: Id,
        *,
        ttl: Duration | None = None,
        max_length: int | None = None,
        type: Typed[T],
    ) -> None: ...

    @overload
    def __init__(
        self: Stream[Any],
        kv: KV,
        name: Id,
        *,
        ttl: Duration | None = None,
        max_length: int | None = None,
        type: ValueType | None = None,
    ) -> None: ...

    def __init__(
        self,
        kv: KV,
        name: Id,
        *,
        ttl: Duration | None = None,
        max_length: int | None = None,
        type: ValueType | None = None,
    ) -> None:
        self._name = check_id("name", name)
        self._prefix = prefix_of(self._name)
        self._kv = check_one_partition(kv, self._prefix, "the stream")
        self._codec: Codec[T] = codec_of(kv.value_type if type is None else type)
        ttl_to_milliseconds(ttl)
        if max_length is not None:
            check_positive("max_length", max_length)
        self._options: dict[str, Any] = {"ttl": ttl, "max_length": max_length}

    async def append(self, value: T, *, timeout: float | None = None) -> str:
        """Add an entry, and return its ID. Raises `StreamEnded` after the block of a writer."""
        change = self._kv.atomic().append(self._prefix, value, **self._options, type=self._codec)
        result = await change.commit(timeout=timeout)
        return str(Position.of(result.revision, result.at, result.results[0]))

    def append_to(self, transaction: Adding, value: T) -> None:
        """Append as a part of a transaction: `kv.atomic()` or an attempt of `kv.transaction()`."""
        check_partition_of_writes(self._kv, check_writes(transaction))
        transaction.append(self._prefix, value, **self._options, type=self._codec)

    def writer(self, *, lease: Duration = 30) -> StreamWriter[T]:
        """Return a writer, whose `async with` block appends the remaining entries of the stream.

        If the process dies or cannot reach the store, readers learn of it after `lease`.
        """
        seconds = to_seconds(to_milliseconds("lease", lease))
        return StreamWriter(self._kv, self._name, self._codec, self._options, seconds)

    async def last(self, count: int, *, timeout: float | None = None) -> list[StreamEntry[T]]:
        """Return the newest entries, the oldest of them first. `count` can be up to 10,000."""
        if check_positive("count", count) > (most := limits.MAX_PAGE_RECORDS):
            raise LimitExceeded(
                f"last() returns at most {most:,} entries, not {count:,}: use read()",
                limit="MAX_PAGE_RECORDS",
                maximum=most,
                actual=count,
            )
        deadline = Deadline.of(self._kv, timeout)
        while True:
            with suppress(Compacted):
                return await self._last(count, deadline)

    async def read(self, *, after: str | None = None) -> AsyncIterator[StreamEntry[T]]:
        """Yield the stored entries after the ID `after`, and then each new entry.

        Without `after`, this begins with the oldest stored entry, and waits if the stream does not
        exist yet. The loop finishes when a writer has ended the stream.

        Raises:
            StreamGap: entries after the ID are gone, or the ID is not of this stream.
            StreamFailed: the writer has failed or died. Its stored entries are yielded first.
        """
        position = None
        if after is not None and check_text("after", after):  # An empty header means no ID.
            position = Position.parse(after)
            if position is None:
                raise self._gap(f"has no entry with the ID {after!r:.60}")
        while True:
            with suppress(Compacted):
                async with aclosing(self._follow(position)) as records:
                    async for record, number in records:
                        position = Position.of(record.revision, record.updated_at, number)
                        yield self._entry(record, number)
                return

    async def info(self, *, timeout: float | None = None) -> StreamInfo | None:
        """Return the length and the status of the stream. None if it does not exist."""
        state, has_owner, _ = await self._state(timeout)
        if state is None:
            return None
        numbers, status = numbers_of(state), fields_of(state)["status"]
        return StreamInfo(
            length=len(numbers),
            appended=numbers.stop - 1,
            status="failed" if status == "writing" and not has_owner else status,
            updated_at=state.updated_at,
            expires_at=state.expires_at,
        )

    async def delete(self, *, timeout: float | None = None) -> None:
        """Delete the stream with all its entries. A later append begins a new stream.

        The store deletes more than 10,000 entries in the background. Until then, an append to this
        name fails with `RangeTooLarge`.
        """
        try:
            await self._kv.delete_range(self._prefix, timeout=timeout)
        except RangeTooLarge:
            # The store deletes an expired stream in parts. Until the next millisecond, it counts as
            # failed, so that no append extends its TTL.
            state, _, _ = await self._state(timeout)
            numbers = range(1, 1) if state is None else numbers_of(state)
            failed = {"first": numbers.start, "last": numbers.stop - 1, "status": "writing"}
            ending = self._kv.atomic().use_headroom().delete(self._prefix + OWNER)
            ending.put(self._prefix + STATE, failed, ttl=0.001, type="json")
            await ending.commit(timeout=timeout)

    def __repr__(self) -> str:
        return f"<Stream {self._name!r:.80}>"

    async def _state(self, timeout: float | None = None) -> tuple[Entry[bytes] | None, bool, int]:
        """Return the state, whether the stream has an owner, and the revision of both."""
        owner, state = self._prefix + OWNER, self._prefix + STATE
        page = await self._kv.list(start=owner, end=state + "\0", type="bytes", timeout=timeout)
        found = {record.key: record for record in page}
        return found.get(state), owner in found, page.revision

    async def _last(self, count: int, deadline: Deadline) -> list[StreamEntry[T]]:
        state, _, revision = await self._state(deadline.left())
        if state is None or not (numbers := numbers_of(state)[-count:]):
            return []
        page = await self._kv.list(
            start=entry_key(self._prefix, numbers.start),
            end=entry_key(self._prefix, numbers.stop),
            limit=count,
            revision=revision,
            type="bytes",
            timeout=deadline.left(),
        )
        found = {number_of(record.key): record for record in page}
        if missing := [number for number in numbers if number not in found]:
            raise self._gap(f"has lost its entry {missing[0]}")
        return [self._entry(found[number], number) for number in numbers]

    async def _follow(self, after: Position | None) -> AsyncGenerator[tuple[Entry[bytes], int]]:
        """Yield the records of `read` with their numbers. Raises `Compacted`."""
        state, has_owner, revision = await self._state()
        if state is None and after is not None:
            raise self._gap(f"has expired or was deleted, so it cannot continue after {after}")
        status = "open" if state is None else fields_of(state)["status"]
        if state is not None:
            async with aclosing(self._stored(state, after, revision)) as records:
                async for found in records:
                    yield found
        if status == "open" or (status == "writing" and has_owner):
            owner = self._prefix + OWNER
            watch = self._kv.watch(
                start=self._prefix, end=owner + "\0", since=revision, type="bytes"
            )
            async with watch:
                async for change in watch:
                    if change.key != owner:
                        if change.entry is not None and (number := number_of(change.key)):
                            yield change.entry, number
                    elif change.entry is not None:
                        status = "writing"
                    elif status == "writing":
                        revision = change.revision
                        break
            state = await self._kv.get(self._prefix + STATE, revision=revision, type="bytes")
        if state is None or fields_of(state)["status"] != "ended":
            raise StreamFailed(f"the writer of {self!r} has failed before the end of the stream")

    async def _stored(
        self, state: Entry[bytes], after: Position | None, revision: int
    ) -> AsyncGenerator[tuple[Entry[bytes], int]]:
        """Yield the records after a position. The record at the position proves its ID."""
        numbers = numbers_of(state)
        if after is not None:
            if after.number < numbers.start - 1 and after.revision >= state.created_revision:
                raise self._gap(f"no longer has the entries after {after}, because of max_length")
            is_trimmed = after.number == numbers.start - 1
            if not (
                after.number in numbers
                or (is_trimmed and state.created_revision <= after.revision <= state.revision)
            ):
                raise self._foreign(after)
            numbers = range(max(after.number, numbers.start), numbers.stop)
        start, end = entry_key(self._prefix, numbers.start), entry_key(self._prefix, numbers.stop)
        expected = numbers.start
        if numbers:
            async for record in self._kv.scan(
                start=start, end=end, revision=revision, type="bytes"
            ):
                if number_of(record.key) != expected:
                    break
                if after is None or expected != after.number:
                    yield record, expected
                elif Position.of(record.revision, record.updated_at, expected) != after:
                    raise self._foreign(after)
                expected += 1
        if expected != numbers.stop:
            raise self._gap(f"has lost its entry {expected}")

    def _entry(self, record: Entry[bytes], number: int) -> StreamEntry[T]:
        value = decode_value(record.value, self._codec, record.key)
        position = Position.of(record.revision, record.updated_at, number)
        return StreamEntry(str(position), value, record.updated_at)

    def _foreign(self, after: Position) -> StreamGap:
        return self._gap(f"has no entry {after}: this ID is of an earlier or another stream")

    def _gap(self, what: str) -> StreamGap:
        return StreamGap(f"{self!r} {what}")
