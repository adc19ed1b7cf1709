"""`Stream`: appends and reads the entries of one stream.

The store numbers the entries, trims them and writes the state (`Atomic.append`).
"""

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, overload

from kvorum import limits
from kvorum.codecs import Codec, Typed, ValueType, codec_of
from kvorum.durations import Duration, to_milliseconds, to_seconds, ttl_to_milliseconds
from kvorum.errors import (
    Compacted,
    LimitExceeded,
    RangeTooLarge,
    StreamGap,
)
from kvorum.kv import KV
from kvorum.patterns.counter import Adding
from kvorum.patterns.shared.arguments import Id, check_id, check_positive, check_text, check_writes
from kvorum.patterns.stream.cursor import Cursor
from kvorum.patterns.stream.entries import StreamEntry, entry_of
from kvorum.patterns.stream.layout import (
    OWNER,
    STATE,
    Position,
    entry_key,
    number_of,
    numbers_of,
    prefix_of,
    read_state,
)
from kvorum.patterns.stream.reader import StreamReader
from kvorum.patterns.stream.writer import StreamWriter
from kvorum.toolkit import (
    Deadline,
    check_one_partition,
    check_partition_of_writes,
)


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
    options, so a reader needs neither. Each append sets the expiry, like a put: after an append
    without `ttl`, the stream no longer expires.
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

    async def create(self, *, timeout: float | None = None) -> None:
        """Create the stream without entries, unless it exists. Its `ttl` begins now.

        Call this before you add the job that writes the stream. A reader with `must_exist` can then
        tell a stream that is not written yet from one that has expired.
        """
        change = self._kv.atomic().check(self._prefix + STATE, exists=False)
        await change.append(self._prefix, **self._options).otherwise().commit(timeout=timeout)

    def append_to(self, transaction: Adding, value: T) -> None:
        """Append as a part of a transaction: `kv.atomic()` or an attempt of `kv.transaction()`."""
        check_partition_of_writes(self._kv, check_writes(transaction))
        transaction.append(self._prefix, value, **self._options, type=self._codec)

    def writer(self, *, lease: Duration = 30) -> StreamWriter[T]:
        """Return a writer, whose `async with` block appends the remaining entries of the stream.

        If an earlier writer has failed, the block deletes its entries, and begins the stream again.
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

    def read(
        self, *, after: str | None = None, from_end: bool = False, must_exist: bool = False
    ) -> StreamReader[T]:
        """Return a reader of the stored entries, and then of each new entry.

        Args:
            after: begin after the entry with this ID, instead of with the oldest stored entry.
            from_end: without `after`, leave out the entries that exist when the reader begins.
            must_exist: raise `StreamNotFound` if the stream does not exist or expires, instead of
                waiting for its next entry.
        """
        if after is not None:
            check_text("after", after)
        cursor = Cursor(self._kv, self._name, after, from_end=from_end, must_exist=must_exist)
        return StreamReader(cursor, self._codec)

    async def info(self, *, timeout: float | None = None) -> StreamInfo | None:
        """Return the length and the status of the stream. None if it does not exist."""
        state, status, _ = await read_state(self._kv, self._prefix, timeout)
        if state is None:
            return None
        numbers = numbers_of(state)
        return StreamInfo(
            length=len(numbers),
            appended=numbers.stop - 1,
            status=status,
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
            state, _, _ = await read_state(self._kv, self._prefix, timeout)
            numbers = range(1, 1) if state is None else numbers_of(state)
            failed = {"first": numbers.start, "last": numbers.stop - 1, "status": "writing"}
            ending = self._kv.atomic().use_headroom().delete(self._prefix + OWNER)
            ending.put(self._prefix + STATE, failed, ttl=0.001, type="json")
            await ending.commit(timeout=timeout)

    def __repr__(self) -> str:
        return f"<Stream {self._name!r:.80}>"

    async def _last(self, count: int, deadline: Deadline) -> list[StreamEntry[T]]:
        state, _, revision = await read_state(self._kv, self._prefix, deadline.left())
        if state is None or not (numbers := numbers_of(state)[-count:]):
            return []
        # Without these bounds, the node would pass the tombstones of all trimmed entries.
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
            raise StreamGap(f"{self!r} has lost its entry {missing[0]}")
        return [
            entry_of(found[number], Position.of_record(found[number], number), self._codec)
            for number in numbers
        ]
