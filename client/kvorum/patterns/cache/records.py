"""The records of a cache, and the round trips that read and write them.

    cache:NAME:e:KEY    an entry: the value. Its metadata is JSON with the captured generation of
                        each tag, the time of this, and whether the entry becomes stale before it
                        expires
    cache:NAME:f:KEY    null. Such an entry is fresh while this record exists
    cache:NAME:t:TAG    null. The revision of this record is the generation of the tag, 0 if absent
    cache:NAME:l:KEY    null, which protects it from eviction. A lease: a caller is computing the
                        value. Its metadata is a random token

KEY and TAG are escaped. Rules of this file:

- To invalidate a tag, its record is written again, which changes its generation. An entry is valid
  if the generation of each of its tags is the captured one, or 0.
- After an export and an import, the records have new revisions, and that of a tag can be the
  captured one by chance. Therefore the record of the tag must also be older than the capture.
- The generations are captured when the lease is acquired, before the computation begins. The value
  is stored only if the lease and the generations have not changed. `set` and `delete` remove the
  lease. Therefore a value that was computed before one of these writes is never stored after it.
- `clear` deletes the leases before the entries. A computation that began before it therefore either
  loses its lease, or has stored an entry that `clear` still finds.
- The record of a tag lives at least a day, whatever `max_ttl` its writer has. If a tag has no
  record, it was therefore not invalidated during an entry or a lease that lives at most a day.
- For a longer entry or lease, and in an evicting namespace, a missing record proves nothing. The
  records of the tags are then created before a generation is captured, and the entry is invalid as
  soon as one of them is gone. Each such entry renews the TTLs of these records.
- Versions up to 0.5.0 have stored long entries without these records, with the generation 0. They
  required the same `max_ttl` in all programs, so such an entry is valid within that of its reader.
- An entry is not valid for a caller that names a tag which the entry has not captured, or
  that lacks the tag of the function which has computed it. Nobody invalidates the tag of a
  function, so it never needs a record. Each decoration can have another one.
- The store decides what has expired: a record that is absent.
- With a near cache, a hit can consist of copies of different revisions. After every other call for
  a key, the copies of its records are forgotten, because they can be older than what the call saw.
"""

import asyncio
import json
import logging
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from hashlib import sha256
from typing import Any, Final, Generic, Literal, NamedTuple, Protocol, TypeVar

from kvorum import keys, limits
from kvorum.atomic import Atomic, AtomicResult
from kvorum.codecs import JSON, Codec, ValueType, codec_of, decode_value, encode_value
from kvorum.durations import Duration, to_seconds
from kvorum.entry import Entry, instant
from kvorum.errors import (
    Compacted,
    Conflict,
    DecodeError,
    InvalidArgument,
    KvorumError,
    LimitExceeded,
    RangeTooLarge,
)
from kvorum.kv import KV
from kvorum.patterns.batch import batch_delete
from kvorum.patterns.cache.groups import concurrently, groups_of
from kvorum.patterns.near_cache import NearCache, NearCacheOptions
from kvorum.patterns.shared.arguments import Id, check_id
from kvorum.patterns.shared.releasing import NO_ANSWER, release_in_background
from kvorum.patterns.shared.supervision import supervised
from kvorum.toolkit import Deadline, StrongConsistency, enter_event_loop, known_evicts

T = TypeVar("T")

_logger: Final = logging.getLogger("kvorum.patterns")

_SHORT_CHARACTERS: Final = 100
"""The length of a tag that always fits into the metadata, and of a key in an error message."""

ORDER_TAG: Final = "kvorum-order:"
FUNCTION_TAG: Final = "kvorum-function:"
"""The prefixes of the tags that tell calls with one key apart. function_keys.py explains them."""

REMEMBERED_KEYS: Final = 10_000
"""For how many keys a cache remembers the other records that it has to read, and for how many tags
that they have a record."""

MIN_TAG_SECONDS: Final = 86_400
"""For how long every program keeps an invalidation at least."""

_CLEARED_KEYS: Final = 1000
"""How many keys `clear` deletes at a time. Other writes wait for this work."""

_SET_RECORDS: Final = limits.MAX_TRANSACTION_OPERATIONS // 4
"""How many entries and tags a transaction of `set` has. Each needs up to four operations."""

_PAUSE_SECONDS: Final = 0.1
"""The shortest time after which a call for a lease is repeated."""

_Found = Mapping[str, Entry[Any] | None]
"""Records by their keys in the store."""


class Writes(Protocol):
    """The type of `kv.atomic()` and of an attempt of `kv.transaction()`."""

    def put(
        self,
        key: str,
        value: Any,
        *,
        ttl: Duration | None = None,
        type: Literal["json"] | None = None,
    ) -> object:
        """Like `KV.put`."""


@dataclass(frozen=True, slots=True)
class WritePlan:
    """How a value is stored."""

    key: str
    tags: tuple[str, ...]
    ttl_ms: int
    """How long the value is fresh."""
    stale_ms: int
    """How long the value can still be returned after that."""
    codec: Codec[Any] | None = None
    """The type of the value. None: the type of the cache."""

    @property
    def flight(self) -> str:
        """Calls share a computation only if this text is equal."""
        marks = [tag for tag in self.tags if tag.startswith((ORDER_TAG, FUNCTION_TAG))]
        return " ".join([self.key, *marks])


@dataclass(frozen=True, slots=True)
class Lookup(Generic[T]):
    """The result of `look`, at one revision."""

    revision: int
    entry_revision: int
    """The revision of the stored entry, valid or not. 0 if there is none."""
    entry: Entry[T] | None
    """The stored entry. None if its value has another type."""
    is_valid: bool
    """The entry exists, and none of its tags was invalidated."""
    is_fresh: bool
    """The entry is valid, and its `ttl` is not over."""
    lease_seconds: float | None
    """How long another caller may compute the value at most. None if there is no lease."""
    lease_revision: int
    """The revision of the lease record, or 0 if there is none. A record without a TTL does not
    count as a lease, and `acquire` replaces it."""
    absent_tags: tuple[str, ...]
    """The tags of the caller that have no record."""


@dataclass(frozen=True, slots=True)
class Lease:
    """The exclusive right to compute a value."""

    revision: int
    generations: Mapping[str, int]
    """The generation of each tag when the lease was acquired."""
    at_ms: int
    """The log time at which it was acquired."""


class _Metadata(NamedTuple):
    """The metadata of an entry."""

    captured: Mapping[str, int]
    """The generation of each tag when the computation began."""
    turns_stale: bool
    captured_at_ms: int | None = None
    """The log time of the capture. Absent if no tag had a record, or if there was no room for it,
    and in entries of older versions."""
    is_damaged: bool = False

    def is_current(self, tag: str, record: Entry[Any], entry: Entry[Any]) -> bool:
        """Whether the entry is valid with this record of one of its tags."""
        if self.captured_at_ms is not None and record.updated_at > instant(self.captured_at_ms):
            return False
        # An import writes the keys in order, so it also writes tags after entries without the time.
        return record.revision == self.captured[tag] < entry.revision

    def encode(self) -> bytes:
        written: dict[str, Any] = {}
        if self.captured:
            written["tags"] = self.captured
        if self.turns_stale:
            written["stale"] = True
        if self.captured_at_ms is not None:
            written["at"] = self.captured_at_ms
        encoded = json.dumps(written, separators=(",", ":")).encode() if written else b""
        if "at" in written and len(encoded) > limits.MAX_METADATA_BYTES:
            return self._replace(captured_at_ms=None).encode()
        return encoded

    @classmethod
    def of(cls, entry: Entry[Any] | None) -> "_Metadata":
        if entry is None or not entry.metadata:
            return cls({}, turns_stale=False)
        with suppress(ValueError, TypeError, AttributeError, OverflowError, RecursionError):
            written = json.loads(entry.metadata)
            tags, at = written.get("tags"), written.get("at")
            captured = {} if tags is None else {**tags}
            return cls(captured, bool(written.get("stale")), None if at is None else int(at))
        _logger.warning("%r counts as missing, because its metadata is invalid", entry.key)
        return cls({}, turns_stale=False, is_damaged=True)


class Records(Generic[T]):
    """The records of one cache."""

    def __init__(
        self,
        kv: KV,
        name: str,
        *,
        max_ttl_ms: int,
        lease_ms: int,
        type: ValueType | None,
        consistency: StrongConsistency,
        near_cache: NearCacheOptions | None,
    ) -> None:
        self._kv = kv
        self._name = name
        self._consistency = consistency
        self.near: NearCache | None = None
        if near_cache is not None:
            self.near = NearCache(kv, f"cache:{name}:", consistency=consistency, **near_cache)
        self._max_ttl_seconds = to_seconds(max_ttl_ms)
        self._lease_seconds = to_seconds(lease_ms)
        self.codec: Codec[T] = codec_of(kv.value_type if type is None else type)
        self._remembered: OrderedDict[str, tuple[str, ...]] = OrderedDict()
        """For each key, the other records that its entry depended on when it was last read."""
        self._recorded_tags: set[str] = set()
        """Tags that probably have a record. A wrong guess costs a round trip."""

    async def look(
        self,
        key: str,
        tags: Collection[str],
        timeout: float | None,
        codec: Codec[Any] | None = None,
        *,
        restart_timeout: bool = False,
    ) -> Lookup[T]:
        """Read an entry, and the records that decide whether it is valid.

        Only the entry tells which records these are. If they are neither remembered nor among the
        `tags`, a second round trip is necessary.

        With `restart_timeout`, the timeout begins again after the first round trip. A caller that
        begins in a function of `together` needs this, because the later functions run in between.
        """
        known = dict.fromkeys((*map(self._tag, tags), *self._remembered.get(key, ())))
        deadline = Deadline.of(self._kv, timeout)
        while True:
            reading = self._kv.atomic().get(self.entry_key(key), type="bytes")
            reading.get(self._lease(key), type="bytes")
            for other in known:
                reading.get(other, type="bytes")
            result = await reading.commit(consistency=self._consistency, timeout=deadline.left())
            stored, lease, *others = result.results
            metadata = _Metadata.of(stored)
            needed = self._needed(key, metadata)
            if known.keys() >= set(needed):
                break
            known |= dict.fromkeys(needed)
            if restart_timeout:
                deadline, restart_timeout = Deadline.of(self._kv, timeout), False
        self._remember(key, tuple(needed))
        self.forget(key, metadata.captured)
        found = dict(zip(known, others, strict=True))
        entry = self._decode(stored, codec or self.codec)
        is_valid = self._is_valid(entry, metadata, tags, found)
        return Lookup(
            revision=result.revision,
            entry_revision=_generation(stored),
            entry=entry,
            is_valid=is_valid,
            is_fresh=is_valid and self._is_fresh(key, metadata, found),
            lease_seconds=_remaining_seconds(lease, result.at),
            lease_revision=_generation(lease),
            absent_tags=tuple(tag for tag in tags if found[self._tag(tag)] is None),
        )

    def peek(
        self, near: NearCache, key: str, tags: Iterable[str], codec: Codec[Any] | None = None
    ) -> Entry[T] | None:
        """Return the entry if it is fresh, from copies. Raise `KeyError` if a copy is missing."""
        stored = near.peek(self.entry_key(key), type="bytes")
        metadata = _Metadata.of(stored)
        found = {other: near.peek(other, type="bytes") for other in self._needed(key, metadata)}
        is_hit = self._is_hit(key, stored, metadata, tags, found)
        return self._decode(stored, codec or self.codec) if is_hit else None

    async def find(
        self,
        near: NearCache,
        key: str,
        tags: Iterable[str],
        timeout: float | None,
        codec: Codec[Any] | None = None,
    ) -> Entry[T] | None:
        """Like `peek`, but read the missing copies."""
        await enter_event_loop()
        deadline = Deadline.of(self._kv, timeout)
        stored = await near.get(self.entry_key(key), type="bytes", timeout=deadline.left())
        metadata = _Metadata.of(stored)
        found = {}
        if needed := self._needed(key, metadata):
            reads = (near.get(other, type="bytes", timeout=deadline.left()) for other in needed)
            found = dict(zip(needed, await asyncio.gather(*reads), strict=True))
        is_hit = self._is_hit(key, stored, metadata, tags, found)
        return self._decode(stored, codec or self.codec) if is_hit else None

    async def get_many(
        self, wanted: Iterable[str], timeout: float | None
    ) -> dict[str, Entry[T] | None]:
        """Return the entry of each key, if it is fresh."""
        deadline = Deadline.of(self._kv, timeout)
        entries: dict[str, Entry[T] | None] = {}
        if (near := self.near) is not None:
            missing = []
            for key in wanted:
                try:
                    entries[key] = self.peek(near, key, ())
                except KeyError:
                    missing.append(key)

            async def find(key: str) -> None:
                entries[key] = await self.find(near, key, (), deadline.left())

            await concurrently(find, missing, at_once=limits.MAX_TRANSACTION_OPERATIONS)
            return entries

        # As in `look`, an entry is read again until the same transaction has all that it needs.
        pending = {key: {self.entry_key(key), *self._remembered.get(key, ())} for key in wanted}

        async def read(group: Sequence[str]) -> None:
            names = list({name for key in group for name in pending[key]})
            reading = self._kv.atomic()
            for name in names:
                reading.get(name, type="bytes")
            result = await reading.commit(consistency=self._consistency, timeout=deadline.left())
            found = dict(zip(names, result.results, strict=True))
            for key in group:
                metadata = _Metadata.of(stored := found[self.entry_key(key)])
                needed = self._needed(key, metadata)
                if found.keys() >= set(needed):
                    del pending[key]
                    self._remember(key, tuple(needed))
                    is_hit = self._is_hit(key, stored, metadata, (), found)
                    entries[key] = self._decode(stored, self.codec) if is_hit else None
                else:
                    pending[key].update(needed)

        while pending:
            await concurrently(read, groups_of(pending, limits.MAX_TRANSACTION_OPERATIONS))
        return entries

    def forget(self, key: str | None, tags: Iterable[str] = ()) -> None:
        """Forget the copies of the records of a key and of tags."""
        if self.near is not None:
            for tag in tags:
                self.near.forget(self._tag(tag))
            if key is not None:
                self.near.forget(self.entry_key(key))
                self.near.forget(self._fresh(key))

    async def acquire(
        self, plan: WritePlan, seen: Lookup[T], token: str, timeout: float | None
    ) -> Lease:
        """Acquire the lease. Raise `Conflict` if another caller has it, or if the entry has
        changed."""
        absent = _of_data(seen.absent_tags) if self._needs_records(plan) else ()
        try:
            result = await self._take(plan, seen, token, absent).commit(timeout=timeout)
        except Conflict as error:
            if error.key in (self.entry_key(plan.key), self._lease(plan.key)):
                raise
            # The computation of another key has created one of the tags.
            result = await self._take(plan, seen, token, ()).commit(timeout=timeout)
        revision, generations = result.revision, _generations(plan.tags, result)
        if self._needs_records(plan) and _absent(generations):
            result = await self._capture(plan, _absent(generations), Deadline.of(self._kv, timeout))
        return Lease(revision, _generations(plan.tags, result), _time_ms(result))

    def _take(self, plan: WritePlan, seen: Lookup[T], token: str, absent: Iterable[str]) -> Atomic:
        """The transaction that takes the lease, creates the `absent` tags, and reads all tags."""
        taking = self._kv.atomic().check(self.entry_key(plan.key), revision=seen.entry_revision)
        taking.check(self._lease(plan.key), revision=seen.lease_revision)
        taking.put(
            self._lease(plan.key),
            None,
            ttl=self._lease_seconds,
            metadata=token.encode(),
            type="json",
        )
        return self._read_tags(taking, plan.tags, create=absent)

    async def fill(self, plan: WritePlan, data: bytes, lease: Lease, timeout: float | None) -> bool:
        """Store the value, and release the lease. False if the lease or a tag has changed."""
        filling = self._kv.atomic().check(self._lease(plan.key), revision=lease.revision)
        for tag, generation in lease.generations.items():
            filling.check(self._tag(tag), revision=generation)
        self._renew_tags(filling, plan)
        self._put_entry(filling, plan, data, lease.generations, lease.at_ms)
        try:
            await filling.commit(timeout=timeout)
        except Conflict:
            return False
        finally:
            self.forget(plan.key, plan.tags)
        return True

    async def release(self, key: str, revision: int, timeout: float | None) -> bool:
        """Release the lease of this revision. Return False if the store has not answered."""
        try:
            await self._kv.delete(self._lease(key), revision=revision, timeout=timeout)
        except KvorumError as error:
            return not isinstance(error, NO_ANSWER)
        return True

    def release_after_outage(self, key: str, token: str) -> None:
        """Release the lease in the background if it has this token."""

        async def release() -> None:
            # Deleting an absent key makes this a write. A read could overtake an unanswered
            # `acquire`.
            reading = self._kv.atomic().delete(f"{self._lease(key)}:{token}")
            _, lease = (await reading.get(self._lease(key), type="bytes").commit()).results
            if lease is not None and lease.metadata == token.encode():
                await self._kv.delete(self._lease(key), revision=lease.revision)

        release_in_background(self._kv, release, self._lease_seconds)

    async def await_release(self, key: str, since: int, seconds: float) -> None:
        """Return when the lease may be over. The caller then has to read the store again."""
        watch = self._kv.watch(key=self._lease(key), since=since, puts=False, keys_only=True)
        try:
            async with asyncio.timeout(seconds), watch, supervised(watch):
                await anext(watch)
        except (TimeoutError, Compacted):
            return

    async def set(self, entries: Iterable[tuple[WritePlan, T]], timeout: float | None) -> int:
        """Store values with the same TTL. Return how many were deleted instead."""
        encoded = {
            plan: encode_value(value, self.codec, self.entry_key(plan.key))
            for plan, value in entries
        }
        deadline = Deadline.of(self._kv, timeout)

        async def write(group: Sequence[WritePlan]) -> int:
            stored = await self._set_group({plan: encoded[plan] for plan in group}, deadline)
            return 0 if stored else len(group)

        records: dict[WritePlan, AbstractSet[object]] = {one: {one, *one.tags} for one in encoded}
        return sum(await concurrently(write, groups_of(records, _SET_RECORDS)))

    async def _set_group(self, entries: Mapping[WritePlan, bytes], deadline: Deadline) -> bool:
        """Store values. If one of their tags is invalidated in the meantime, delete the entries
        instead."""
        all_tags = dict.fromkeys(tag for one in entries for tag in one.tags)
        plan = replace(next(iter(entries)), tags=tuple(all_tags))
        writing = self._kv.atomic()
        generations: dict[str, int] = {}
        at_ms = 0
        if plan.tags:
            absent: Collection[str] = ()
            if self._is_long(plan):
                absent = [tag for tag in plan.tags if tag not in self._recorded_tags]
            read = await self._capture(plan, absent, deadline)
            generations, at_ms = _generations(plan.tags, read), _time_ms(read)
            for tag, generation in generations.items():
                if self._evicts():  # Its history may already have lost the revision of the read.
                    writing.check(self._tag(tag), revision=generation)
                else:
                    writing.check(self._tag(tag), unchanged_since=read.revision)
        self._renew_tags(writing, plan)
        for one, data in entries.items():
            self._put_entry(writing, one, data, {tag: generations[tag] for tag in one.tags}, at_ms)
        writing.otherwise()
        for one in entries:
            writing.delete(self.entry_key(one.key)).delete(self._lease(one.key))
        try:
            return (await writing.commit(timeout=deadline.left())).succeeded
        finally:
            for one in entries:
                self.forget(one.key, one.tags)

    async def delete(self, key: str, timeout: float | None) -> bool:
        deleting = self._kv.atomic().delete(self.entry_key(key)).delete(self._lease(key))
        try:
            deleted: bool = (await deleting.commit(timeout=timeout)).results[0]
        finally:
            self.forget(key)
        return deleted

    async def clear(self, timeout: float | None) -> None:
        """Delete all records but the tags. Without them, invalid entries would become valid."""
        rest = self._kv.atomic()
        try:
            for prefix in (f"cache:{self._name}:{kind}:" for kind in ("l", "e", "f")):
                await self._delete_pages(prefix, timeout)
                rest.delete_range(prefix)
            # A computation that has begun in the meantime may have read another, old entry.
            self._forget_all()
            with suppress(RangeTooLarge):
                await rest.commit(timeout=timeout)
        finally:
            self._forget_all()

    async def _delete_pages(self, prefix: str, timeout: float | None) -> None:
        """A loop of `delete_range` would not end while other processes fill the cache again."""
        cursor = None
        while True:
            page = await self._kv.list(
                prefix, limit=_CLEARED_KEYS, cursor=cursor, keys_only=True, timeout=timeout
            )
            deleted = await batch_delete(self._kv, [one.key for one in page], timeout=timeout)
            deleted.raise_for_failures()
            if (cursor := page.cursor) is None:
                return

    def _forget_all(self) -> None:
        if self.near is not None:
            self.near.forget_all()

    def invalidate_in(self, writes: Writes, tags: Iterable[str]) -> None:
        for tag in tags:
            writes.put(self._tag(tag), None, ttl=self._tag_seconds(), type="json")

    def _needed(self, key: str, metadata: _Metadata) -> list[str]:
        """The other records that decide whether an entry is valid and fresh."""
        needed = [self._tag(tag) for tag in metadata.captured]
        return [*needed, self._fresh(key)] if metadata.turns_stale else needed

    def _is_valid(
        self, entry: Entry[Any] | None, metadata: _Metadata, tags: Iterable[str], found: _Found
    ) -> bool:
        """Whether the entry is valid for a caller that names these tags."""
        if entry is None or metadata.is_damaged or not metadata.captured.keys() >= set(tags):
            return False
        for tag, generation in metadata.captured.items():
            if tag.startswith(FUNCTION_TAG):
                if tag not in tags:
                    return False
            elif (record := found[self._tag(tag)]) is None:
                kept_seconds = MIN_TAG_SECONDS if generation else self._tag_seconds()
                if self._evicts() or _outlives(entry, kept_seconds):
                    return False
            elif not metadata.is_current(tag, record, entry):
                return False
        return True

    def _is_hit(
        self,
        key: str,
        entry: Entry[Any] | None,
        metadata: _Metadata,
        tags: Iterable[str],
        found: _Found,
    ) -> bool:
        return self._is_valid(entry, metadata, tags, found) and self._is_fresh(key, metadata, found)

    def _is_long(self, plan: WritePlan) -> bool:
        """Whether the entry or its lease can outlive the invalidation of another program."""
        return max(to_seconds(plan.ttl_ms + plan.stale_ms), self._lease_seconds) > MIN_TAG_SECONDS

    def _needs_records(self, plan: WritePlan) -> bool:
        """Whether the entry is only valid while all its tags have records."""
        return self._is_long(plan) or self._evicts()

    def _tag_seconds(self) -> float:
        """The TTL of the record of a tag. With eviction, no entry relies on a minimum."""
        return max(self._max_ttl_seconds, 0 if known_evicts(self._kv) else MIN_TAG_SECONDS)

    def _evicts(self) -> bool:
        """Whether the namespace may evict keys.

        The client knows this after its first call. Until then, True is the safe answer.
        """
        return known_evicts(self._kv) is not False

    async def _capture(
        self, plan: WritePlan, absent: Collection[str], deadline: Deadline
    ) -> AtomicResult:
        """Read the tags, and create the records that the entry needs. `absent` is a first guess."""
        while True:
            reading = self._read_tags(self._kv.atomic(), plan.tags, create=absent)
            if absent:
                self._read_tags(reading.otherwise(), plan.tags)
            read = await reading.commit(timeout=deadline.left())
            if not self._needs_records(plan):
                return read
            if not (absent := _absent(_generations(plan.tags, read))):
                if len(self._recorded_tags) > REMEMBERED_KEYS:
                    self._recorded_tags.clear()
                self._recorded_tags.update(plan.tags)
                return read

    def _is_fresh(self, key: str, metadata: _Metadata, found: _Found) -> bool:
        return not metadata.turns_stale or found[self._fresh(key)] is not None

    def _read_tags(
        self, reading: Atomic, tags: Iterable[str], create: Iterable[str] = ()
    ) -> Atomic:
        """Read the tags last. Before that, create some of them, which must have no record."""
        for tag in create:
            self.invalidate_in(reading.check(self._tag(tag), exists=False), [tag])
        for tag in tags:
            reading.get(self._tag(tag), type="bytes")
        return reading

    def _renew_tags(self, writing: Atomic, plan: WritePlan) -> None:
        for tag in _of_data(plan.tags) if self._needs_records(plan) else ():
            writing.touch(self._tag(tag), self._tag_seconds())

    def _put_entry(
        self,
        writing: Atomic,
        plan: WritePlan,
        data: bytes,
        generations: Mapping[str, int],
        at_ms: int,
    ) -> None:
        """Store the value, and end the lease."""
        captured_at_ms = at_ms if any(generations.values()) else None
        if plan.stale_ms:
            writing.put(self._fresh(plan.key), None, ttl=to_seconds(plan.ttl_ms), type="json")
        writing.put(
            self.entry_key(plan.key),
            data,
            ttl=to_seconds(plan.ttl_ms + plan.stale_ms),
            metadata=_Metadata(generations, plan.stale_ms > 0, captured_at_ms).encode(),
            type="bytes",
        )
        writing.delete(self._lease(plan.key))

    def _decode(self, stored: Entry[Any] | None, codec: Codec[T]) -> Entry[T] | None:
        """Decode an entry.

        Return None if it is absent or its value has another type. A new version of a program that
        changes the type thus starts with an empty cache.
        """
        if stored is None:
            return None
        try:
            return replace(stored, value=decode_value(stored.value, codec, stored.key))
        except Exception as error:
            if isinstance(error, DecodeError) or _is_rejection(error, codec, stored.value):
                return None
            raise

    def _remember(self, key: str, others: tuple[str, ...]) -> None:
        self._remembered.pop(key, None)
        if others:
            self._remembered[key] = others
            if len(self._remembered) > REMEMBERED_KEYS:
                self._remembered.popitem(last=False)

    def entry_key(self, key: str) -> str:
        return keys.below(f"cache:{self._name}:e:", key)

    def _fresh(self, key: str) -> str:
        return keys.below(f"cache:{self._name}:f:", key)

    def _tag(self, tag: str) -> str:
        return keys.below(f"cache:{self._name}:t:", tag)

    def _lease(self, key: str) -> str:
        return keys.below(f"cache:{self._name}:l:", key)


def check_key(key: Id) -> str:
    return check_id("a key", key)


def _is_rejection(error: Exception, codec: Codec[Any], data: bytes) -> bool:
    """Whether the validator of a model has raised the error, which can have any class.

    A signal handler can raise an error in the same place, for example for a time limit. That error
    must reach the caller. Only the error of a validator occurs again.
    """
    if codec.errors != JSON.errors:  # A codec of the program has named its own errors.
        return False
    try:
        codec.decode(data)
    except type(error):
        return True
    except codec.errors:
        pass
    return False


def check_tags(tags: Iterable[Id]) -> tuple[str, ...]:
    """Return each tag once. Raise `InvalidArgument` if `tags` is not an iterable of ids."""
    if isinstance(tags, str | bytes) or not isinstance(tags, Iterable):
        raise InvalidArgument(f"tags must be a list: pass [{tags!r}], not {tags!r}")
    return tuple(dict.fromkeys(map(_shortened, tags)))


def _shortened(given: Id) -> str:
    """The tag, or its hash if the tag alone is too large for the metadata."""
    tag = check_id("a tag", given)
    if len(tag) <= _SHORT_CHARACTERS or _metadata_size([tag]) <= limits.MAX_METADATA_BYTES:
        return tag
    return sha256(tag.encode("utf-8", "surrogatepass")).hexdigest()


def _metadata_size(tags: Iterable[str]) -> int:
    """The maximum size of the metadata with these tags."""
    return len(_Metadata(dict.fromkeys(tags, limits.MAX_INTEGER), turns_stale=True).encode())


def has_room(tags: tuple[str, ...], further: tuple[str, ...]) -> bool:
    """False if the metadata of an entry is too large only because of the further tags."""
    return not further or not (
        _metadata_size(tags) <= limits.MAX_METADATA_BYTES < _metadata_size(tags + further)
    )


def check_size(key: str, tags: Collection[str]) -> None:
    """Raise `LimitExceeded` if the metadata of an entry could become too large for these tags."""
    size = _metadata_size(tags) if tags else 0
    if size > limits.MAX_METADATA_BYTES:
        raise LimitExceeded(
            f"the tags of {key[:_SHORT_CHARACTERS]!r} take {size:,} bytes; at most "
            f"{limits.MAX_METADATA_BYTES:,} are allowed: use fewer or shorter tags",
            limit="MAX_METADATA_BYTES",
            maximum=limits.MAX_METADATA_BYTES,
            actual=size,
        )


def _generations(tags: Collection[str], read: AtomicResult) -> dict[str, int]:
    """The generations from a transaction that has read the tags last."""
    records = read.results[len(read.results) - len(tags) :]
    return dict(zip(tags, map(_generation, records), strict=True))


def _of_data(tags: Iterable[str]) -> list[str]:
    """The tags that can be invalidated."""
    return [tag for tag in tags if not tag.startswith(FUNCTION_TAG)]


def _absent(generations: Mapping[str, int]) -> list[str]:
    return [tag for tag in _of_data(generations) if not generations[tag]]


def _outlives(entry: Entry[Any], kept_seconds: float) -> bool:
    """Whether an invalidation that is kept for this time can expire before the entry."""
    end = entry.expires_at
    return end is None or (end - entry.updated_at).total_seconds() > kept_seconds


def _generation(record: Entry[Any] | None) -> int:
    return 0 if record is None else record.revision


def _time_ms(result: AtomicResult) -> int:
    return round(result.at.timestamp() * 1000)


def _remaining_seconds(lease: Entry[Any] | None, now: datetime) -> float | None:
    if lease is None:
        return None
    if lease.expires_at is None:
        _logger.warning("%r is ignored, because it has no TTL", lease.key)
        return None
    return max((lease.expires_at - now).total_seconds(), _PAUSE_SECONDS)
