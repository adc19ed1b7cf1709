"""Values with a TTL.

    expiring:NAME:KEY      the value

This is a thin layer over `KV`. It adds a key prefix, a common `ttl` for all values, and a stream of
the values that have expired.

Rule of this file: only the store decides what has expired. No client reads a clock.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any, Final, Literal, Self, overload

from kvorum import keys
from kvorum.codecs import Codec, Typed, ValueType, codec_of
from kvorum.durations import Duration, ttl_to_milliseconds
from kvorum.entry import Entry
from kvorum.errors import CrossPartition, InvalidArgument
from kvorum.kv import KV
from kvorum.patterns.shared.arguments import Id, check_id
from kvorum.toolkit import check_store, has_hash_tag, partition_of
from kvorum.watching import Change

_REVISION_BITS: Final = 64


class _Position(int):
    """The last revision whose changes were all returned, and the number of changes after it.

    If only the integer is stored, as for a restart, the changes of the next revision are returned
    again. No change is skipped.
    """

    returned: int

    def __new__(cls, revision: int, returned: int) -> Self:
        self = super().__new__(cls, revision)
        self.returned = returned
        return self

    def __getnewargs__(self) -> tuple[int, int]:  # type: ignore[override]  # copies keep `returned`
        return int(self), self.returned


class _Positions(int):
    """The position in each partition, as one integer: a 1, and then 64 bits for each revision."""

    parts: tuple[int, ...]

    def __new__(cls, parts: Sequence[int]) -> Self:
        number = 1
        for part in parts:
            number = number << _REVISION_BITS | part
        self = super().__new__(cls, number)
        self.parts = tuple(parts)
        return self

    def __getnewargs__(self) -> tuple[tuple[int, ...]]:  # type: ignore[override]  # copies keep `parts`
        return (self.parts,)

    @classmethod
    def split(cls, since: object, partitions: int) -> list[int]:
        if not isinstance(since, int) or (since and since >> partitions * _REVISION_BITS != 1):
            raise CrossPartition(
                f"each partition has its own revisions, so since={since!r:.40} does not say where"
                " to continue: pass the `revision` of a change that `expired` has returned for"
                " this namespace"
            )
        if isinstance(since, cls):
            return list(since.parts)
        shifts = reversed(range(0, partitions * _REVISION_BITS, _REVISION_BITS))
        return [(since >> shift) % (1 << _REVISION_BITS) for shift in shifts]


class Expiring[T]:
    """Values that expire after `ttl` (seconds, or a timedelta), each under its own key.

    A key can be an int or a UUID, which means the same as its text. Results contain the text.

    Guarantee: every reader gets a value until its expiry time, and no reader gets it afterwards.
    Log time decides, and not the clocks of clients or followers. If a key was written again, the
    new value stays. Cost: one round trip for each method. All methods write, except `ttl` and `get`
    without `touch`. Limits: a TTL is from a millisecond to a hundred years. If very many values
    expire at once, `expired` returns some of them later.
    """

    @overload
    def __init__(
        self: Expiring[str], kv: KV, name: str, *, ttl: Duration, type: Literal["text"]
    ) -> None: ...

    @overload
    def __init__(
        self: Expiring[bytes], kv: KV, name: str, *, ttl: Duration, type: Literal["bytes"]
    ) -> None: ...

    @overload
    def __init__(
        self: Expiring[T], kv: KV, name: str, *, ttl: Duration, type: Typed[T]
    ) -> None: ...

    @overload
    def __init__(
        self: Expiring[Any], kv: KV, name: str, *, ttl: Duration, type: ValueType | None = None
    ) -> None: ...

    def __init__(self, kv: KV, name: str, *, ttl: Duration, type: ValueType | None = None) -> None:
        self._kv = check_store(kv)
        self._prefix = keys.prefix("expiring", keys.check_name(name, "a set of expiring values"))
        self._ttl = _check_ttl(ttl)
        self._codec: Codec[T] = codec_of(kv.value_type if type is None else type)

    async def put(
        self,
        key: Id,
        value: T,
        *,
        ttl: Duration | None = None,
        exists: bool | None = None,
        timeout: float | None = None,
    ) -> int:
        """Write a value. Return the revision.

        `ttl` replaces the common TTL for this value. `exists` is a condition: True if the key must
        exist, False if it must not. If it is not met, this raises `Conflict`.
        """
        return await self._kv.put(
            self._prefix + keys.escape(check_id("the key", key)),
            value,
            ttl=self._ttl if ttl is None else ttl,
            exists=exists,
            type=self._codec,
            timeout=timeout,
        )

    async def get(
        self, key: Id, *, touch: bool = False, timeout: float | None = None
    ) -> Entry[T] | None:
        """Read an entry. Return None if the key is absent or has expired.

        `key` can be any text, and is also the key of the returned entry. With `touch`, the same
        round trip sets the remaining time to the common TTL (sliding expiry). This is a write.
        """
        key = check_id("the key", key)
        name = self._stored_key(key)
        if touch:
            atomic = self._kv.atomic().touch(name, self._ttl).get(name, type=self._codec)
            entry = (await atomic.commit(timeout=timeout)).results[1]
        else:
            entry = await self._kv.get(name, type=self._codec, timeout=timeout)
        return None if entry is None else replace(entry, key=key)

    async def get_and_delete(self, key: Id, *, timeout: float | None = None) -> Entry[T] | None:
        """Delete a value, and return its entry. Return None if the key is absent or has expired.

        At most one caller gets the entry, as a one-time code requires. A value of another type
        raises `DecodeError`, although it was deleted.
        """
        key = check_id("the key", key)
        name = self._stored_key(key)
        entry = await self._kv.get_and_delete(name, type=self._codec, timeout=timeout)
        return None if entry is None else replace(entry, key=key)

    async def touch(
        self, key: Id, ttl: Duration | None = None, *, timeout: float | None = None
    ) -> bool:
        """Set the remaining time of a value. Return whether the value exists.

        The value, its revision and its version do not change, and watches do not report it.
        """
        chosen = self._ttl if ttl is None else ttl
        return await self._kv.touch(self._stored_key(key), chosen, timeout=timeout)

    async def persist(self, key: Id, *, timeout: float | None = None) -> bool:
        """Let a value never expire. Return whether the value exists."""
        return await self._kv.persist(self._stored_key(key), timeout=timeout)

    async def ttl(self, key: Id, *, timeout: float | None = None) -> float | None:
        """Return the remaining seconds: None if the value does not expire, 0.0 if it is absent."""
        return await self._kv.ttl(self._stored_key(key), timeout=timeout)

    async def delete(self, key: Id, *, timeout: float | None = None) -> bool:
        """Delete a value. Return whether it existed."""
        return await self._kv.delete(self._stored_key(key), timeout=timeout)

    async def expired(self, *, since: int | None = None) -> AsyncIterator[Change[T]]:
        """Iterate over the values that expire. `previous` of a change is the expired value.

        Each value is returned once and in order, also after a failover. Values that were deleted or
        replaced before their expiry time are not returned. `since` is the revision of a put, or of
        the last change that the program has processed. Without it, the iterator returns what
        expires after its first step has begun. Raises `Compacted` like `KV.watch`, and
        `DecodeError` for a value of another type. This ends the iterator. An `Expiring` with
        `type="bytes"` avoids it.

        Several values can expire at the same revision. Until the last of them is returned,
        `revision` is that of the change before them. No value is therefore skipped after a restart.

        In a partitioned namespace, values are in order within each partition. `revision` is then a
        large integer with the position in all partitions, and `since` must be such an integer.
        """
        stores = [self._kv] if has_hash_tag(self._prefix) else await self._kv.partitions()
        is_one = len(stores) == 1
        changes = self._expired(self._kv, since) if is_one else self._expired_in(stores, since)
        async with aclosing(changes):
            async for change in changes:
                yield change

    async def _expired_in(
        self, partitions: Sequence[KV], since: int | None
    ) -> AsyncGenerator[Change[T]]:
        """Join the changes of all partitions, in the order of their arrival."""
        if since is None:
            pages = [await kv.list(self._prefix, limit=1, keys_only=True) for kv in partitions]
            positions = [page.revision for page in pages]
        else:
            positions = _Positions.split(since, len(partitions))
        sources = list(map(self._expired, partitions, positions, strict=False))
        reads = {asyncio.ensure_future(anext(source)): at for at, source in enumerate(sources)}
        try:
            while True:
                await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
                read = next(read for read in reads if read.done())
                number = reads.pop(read)
                if isinstance(read.exception(), StopAsyncIteration):
                    return
                change = read.result()
                positions[number] = change.revision
                reads[asyncio.ensure_future(anext(sources[number]))] = number
                # Other keys were written through `KV.partition`, and are not values of this object.
                if partition_of(keys.below(self._prefix, change.key), len(partitions)) == number:
                    yield replace(change, revision=_Positions(positions))
        finally:
            for read in reads:
                read.cancel()
            await asyncio.gather(*reads, return_exceptions=True)
            for source in sources:
                await source.aclose()

    async def _expired(self, kv: KV, since: int | None) -> AsyncGenerator[Change[T]]:
        returned = skipped = since.returned if isinstance(since, _Position) else 0
        watch = kv.watch(
            self._prefix, since=since, previous=True, puts=False, deletes=False, type=self._codec
        )
        async with watch:
            async for change in watch:
                if skipped:
                    skipped -= 1
                    continue
                revision = change.revision
                if watch.revision == revision:
                    returned = 0
                else:
                    returned += 1
                    revision = _Position(watch.revision or 0, returned)
                previous = change.previous
                key = keys.unescape(change.key.removeprefix(self._prefix))
                yield replace(
                    change,
                    key=key,
                    previous=None if previous is None else replace(previous, key=key),
                    revision=revision,
                )

    def _stored_key(self, key: Id) -> str:
        return keys.below(self._prefix, check_id("the key", key))

    def __repr__(self) -> str:
        return f"<Expiring {self._prefix} {self._ttl}>"


def _check_ttl(ttl: Duration) -> Duration:
    if not ttl_to_milliseconds(ttl):
        raise InvalidArgument("a set of expiring values needs a ttl")
    return ttl
