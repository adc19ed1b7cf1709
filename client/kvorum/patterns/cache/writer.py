"""Writes the entries, leases and invalidations of a cache. records.py has the rules."""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, Literal, Protocol

from kvorum import limits
from kvorum.atomic import Atomic, AtomicResult
from kvorum.durations import Duration, to_seconds
from kvorum.errors import Compacted, Conflict, CrossPartition, KvorumError, RangeTooLarge
from kvorum.patterns.batch import batch_delete
from kvorum.patterns.cache.groups import concurrently, groups_of
from kvorum.patterns.cache.reader import Lookup
from kvorum.patterns.cache.records import (
    FENCE,
    MIN_TAG_SECONDS,
    REMEMBERED_KEYS,
    Encoded,
    Generation,
    Metadata,
    Plan,
    Records,
    Tag,
)
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.shared.releasing import NO_ANSWER, release_in_background
from kvorum.patterns.shared.supervision import supervised
from kvorum.toolkit import Deadline

_logger: Final = logging.getLogger("kvorum.patterns")

_CLEARED_KEYS: Final = 1000
"""How many keys `clear` deletes at a time. Other writes wait for this work."""

_SET_RECORDS: Final = limits.MAX_TRANSACTION_OPERATIONS // 4
"""How many entries and tags a transaction of `set` has. Each needs up to four operations."""

_MAX_TAGS: Final = 500
"""How many tags an entry can have. Each needs up to two operations of one transaction."""

_ELSEWHERE: Final = "the cached calls within them use another store, namespace or partition"
_TOO_MANY: Final = f"they have over {_MAX_TAGS} tags or 4 KiB of them, with the inherited ones"


class Writes(Protocol):
    """The type of `kv.atomic()` and of a transaction."""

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
class Lease:
    """The exclusive right to compute a value."""

    revision: int
    generations: Mapping[Tag, Generation]
    """The generation of each tag when the lease was acquired."""
    at: datetime
    """The log time at which it was acquired."""


class Writer:
    """The writes of one cache."""

    def __init__(self, records: Records, lease_ms: int) -> None:
        self._records = records
        self._kv = records.kv
        self._lease_seconds = to_seconds(lease_ms)
        self._recorded_tags: set[Tag] = set()
        """Tags that probably have a record. A wrong guess costs a round trip."""

    async def acquire(self, plan: Plan, seen: Lookup, token: str, timeout: float | None) -> Lease:
        """Acquire the lease. Raise `Conflict` if another caller has it, or if the entry has
        changed."""
        needs_records = self._needs_records(plan)
        absent = _absent(dict(seen.generations(plan.tags))) if needs_records else ()
        try:
            result = await self._take(plan, seen, token, absent).commit(timeout=timeout)
        except Conflict as error:
            if error.key in (self._records.entry_key(plan.key), self._records.lease_key(plan.key)):
                raise
            # The computation of another key has created one of the tags.
            result = await self._take(plan, seen, token, ()).commit(timeout=timeout)
        revision = result.revision
        if needs_records and (absent := _absent(_generations(plan.tags, result))):
            result = await self._capture(plan, plan.tags, absent, Deadline.of(self._kv, timeout))
        return Lease(revision, _generations(plan.tags, result), result.at)

    def _take(self, plan: Plan, seen: Lookup, token: str, absent: Iterable[Tag]) -> Atomic:
        """The transaction that takes the lease, creates the `absent` tags, and reads all tags."""
        entry, lease = self._records.entry_key(plan.key), self._records.lease_key(plan.key)
        taking = self._kv.atomic().check(entry, revision=seen.entry_revision)
        taking.check(lease, revision=seen.lease_revision)
        taking.put(lease, None, ttl=self._lease_seconds, metadata=token.encode(), type="json")
        return self._read_tags(taking, plan.tags, create=absent)

    async def fill(
        self,
        plan: Plan,
        encoded: Encoded,
        lease: Lease,
        inputs: Mapping[Any, Any],
        timeout: float | None,
    ) -> Metadata | None:
        """Store the value with the tags among the inputs of its computation, and release the lease.

        Return None if the lease or a tag has changed, or if the entry cannot have these tags.
        """
        if (inherited := self._records.inherited(inputs)) is None:
            self._warn_not_stored(_ELSEWHERE)
            return None
        generations = {tag: one for tag, one in inherited.items() if one is not None}
        if len(generations) < len(inherited):
            return None
        if not self._fits(_metadata(self._records.name, plan, encoded, generations, lease.at)):
            self._warn_not_stored(_TOO_MANY)
            return None
        try:
            if self._needs_records(plan) and (absent := _absent(generations)):
                generations |= await self._create_inherited(absent, lease, timeout)
            metadata = _metadata(self._records.name, plan, encoded, generations, lease.at)
            if not self._fits(metadata) or (self._needs_records(plan) and _absent(generations)):
                return None
            filling = self._kv.atomic()
            filling.check(self._records.lease_key(plan.key), revision=lease.revision)
            for tag, generation in generations.items():
                filling.check(tag.key, revision=generation.revision)
            self._renew_tags(filling, plan, generations)
            self._put_entry(filling, plan, encoded, metadata)
            await filling.commit(timeout=timeout)
        except Conflict:
            return None
        except CrossPartition:
            self._warn_not_stored(_ELSEWHERE)
            return None
        finally:
            self._records.forget(plan.key, generations)
        return metadata

    async def _create_inherited(
        self, absent: Collection[Tag], lease: Lease, timeout: float | None
    ) -> dict[Tag, Generation]:
        """Create the records of inherited tags. Raise `Conflict` if one of them exists.

        The result is empty if an invalidation during the computation can have vanished.
        """
        if self._records.evicts():
            return {}
        result = await self._read_tags(self._kv.atomic(), (), absent).commit(timeout=timeout)
        if (result.at - lease.at).total_seconds() >= MIN_TAG_SECONDS:
            return {}
        return dict.fromkeys(absent, Generation(result.revision, result.at))

    def _fits(self, metadata: Metadata) -> bool:
        size = len(metadata.encode(self._records.name))
        return size <= limits.MAX_METADATA_BYTES and len(metadata.captured) <= _MAX_TAGS

    def _warn_not_stored(self, reason: str) -> None:
        message = "the cache %r does not store some computed values, because %s"
        warn_once(_logger, message, self._records.name, reason)

    async def release(self, key: str, revision: int, timeout: float | None) -> bool:
        """Release the lease of this revision. Return False if the store has not answered."""
        try:
            await self._kv.delete(self._records.lease_key(key), revision=revision, timeout=timeout)
        except KvorumError as error:
            return not isinstance(error, NO_ANSWER)
        return True

    def release_after_outage(self, key: str, token: str) -> None:
        """Release the lease in the background if it has this token."""
        name = self._records.lease_key(key)

        async def release() -> None:
            # Deleting an absent key makes this a write. A read could overtake an unanswered
            # `acquire`.
            reading = self._kv.atomic().delete(f"{name}:{token}")
            _, lease = (await reading.get(name, type="bytes").commit()).results
            if lease is not None and lease.metadata == token.encode():
                await self._kv.delete(name, revision=lease.revision)

        release_in_background(self._kv, release, self._lease_seconds)

    async def await_release(self, key: str, since: int, seconds: float) -> None:
        """Return when the lease may be over. The caller then has to read the store again."""
        name = self._records.lease_key(key)
        watch = self._kv.watch(key=name, since=since, puts=False, keys_only=True)
        with suppress(TimeoutError, Compacted):
            async with asyncio.timeout(seconds), watch, supervised(watch):
                await anext(watch)

    async def set(self, entries: Mapping[Plan, Encoded], timeout: float | None) -> int:
        """Store values with the same TTL. Return how many were deleted instead."""
        deadline = Deadline.of(self._kv, timeout)

        async def write(group: Sequence[Plan]) -> int:
            stored = await self._set_group({plan: entries[plan] for plan in group}, deadline)
            return 0 if stored else len(group)

        records: dict[Plan, AbstractSet[object]] = {one: {one, *one.tags} for one in entries}
        return sum(await concurrently(write, groups_of(records, _SET_RECORDS)))

    async def _set_group(self, entries: Mapping[Plan, Encoded], deadline: Deadline) -> bool:
        """Store values. If one of their tags is invalidated in the meantime, delete the entries
        instead."""
        records, first = self._records, next(iter(entries))
        writing = self._kv.atomic()
        generations: dict[Tag, Generation] = {}
        at = None
        if tags := dict.fromkeys(tag for plan in entries for tag in plan.tags):
            absent = tags.keys() - self._recorded_tags if self._is_long(first) else ()
            read = await self._capture(first, tags, absent, deadline)
            generations, at = _generations(tags, read), read.at
            records.bequeath(generations.items())
            for tag, generation in generations.items():
                if records.evicts():  # Its history may already have lost the revision of the read.
                    writing.check(tag.key, revision=generation.revision)
                else:
                    writing.check(tag.key, unchanged_since=read.revision)
        self._renew_tags(writing, first, tags)
        for plan, encoded in entries.items():
            own = {tag: generations[tag] for tag in plan.tags}
            self._put_entry(writing, plan, encoded, _metadata(records.name, plan, encoded, own, at))
        writing.otherwise()
        for plan in entries:
            writing.delete(records.entry_key(plan.key)).delete(records.lease_key(plan.key))
        try:
            return (await writing.commit(timeout=deadline.left())).succeeded
        finally:
            for plan in entries:
                records.forget(plan.key, plan.tags)

    async def delete(self, key: str, timeout: float | None) -> bool:
        records = self._records
        deleting = self._kv.atomic().delete(records.entry_key(key)).delete(records.lease_key(key))
        try:
            deleted: bool = (await deleting.commit(timeout=timeout)).results[0]
        finally:
            records.forget(key)
        return deleted

    async def clear(self, timeout: float | None) -> None:
        """Delete all records but the tags. Without them, invalid entries would become valid."""
        rest = self._kv.atomic()
        try:
            for prefix in (f"cache:{self._records.name}:{kind}:" for kind in ("l", "e", "f")):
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
            await batch_delete(self._kv, [one.key for one in page], timeout=timeout)
            if (cursor := page.cursor) is None:
                return

    def _forget_all(self) -> None:
        if self._records.near is not None:
            self._records.near.forget_all()

    def invalidate_in(self, writes: Writes, tags: Iterable[Tag]) -> None:
        for tag in tags:
            writes.put(tag.key, None, ttl=self._records.tag_seconds(), type="json")

    def _is_long(self, plan: Plan) -> bool:
        """Whether the entry or its lease can outlive the invalidation of another program."""
        return max(to_seconds(plan.ttl_ms + plan.stale_ms), self._lease_seconds) > MIN_TAG_SECONDS

    def _needs_records(self, plan: Plan) -> bool:
        """Whether the entry is only valid while all its tags have records."""
        return self._is_long(plan) or self._records.evicts()

    async def _capture(
        self, plan: Plan, tags: Collection[Tag], absent: Collection[Tag], deadline: Deadline
    ) -> AtomicResult:
        """Read the tags, and create the records that the entry needs. `absent` is a first guess."""
        while True:
            reading = self._read_tags(self._kv.atomic(), tags, create=absent)
            if absent:
                self._read_tags(reading.otherwise(), tags)
            read = await reading.commit(timeout=deadline.left())
            if not self._needs_records(plan):
                return read
            if not (absent := _absent(_generations(tags, read))):
                if len(self._recorded_tags) > REMEMBERED_KEYS:
                    self._recorded_tags.clear()
                self._recorded_tags.update(tags)
                return read

    def _read_tags(
        self, reading: Atomic, tags: Iterable[Tag], create: Iterable[Tag] = ()
    ) -> Atomic:
        """Read the tags last. Before that, create some tags, which must have no record."""
        for tag in create:
            self.invalidate_in(reading.check(tag.key, exists=False), [tag])
        for tag in tags:
            reading.get(tag.key, type="bytes")
        return reading

    def _renew_tags(self, writing: Atomic, plan: Plan, tags: Iterable[Tag]) -> None:
        for tag in tags if self._needs_records(plan) else ():
            writing.touch(tag.key, self._records.tag_seconds())

    def _put_entry(self, writing: Atomic, plan: Plan, encoded: Encoded, metadata: Metadata) -> None:
        """Store the value, and end the lease."""
        records = self._records
        if metadata.is_fenced:
            self.invalidate_in(writing, [Tag(records.name, FENCE)])
        if plan.stale_ms:
            writing.put(records.fresh_key(plan.key), None, ttl=to_seconds(plan.ttl_ms), type="json")
        writing.put(
            records.entry_key(plan.key),
            encoded.data + encoded.notes,
            ttl=to_seconds(plan.ttl_ms + plan.stale_ms),
            metadata=metadata.encode(records.name),
            type="bytes",
        )
        writing.delete(records.lease_key(plan.key))


def _metadata(
    cache: str,
    plan: Plan,
    encoded: Encoded,
    generations: Mapping[Tag, Generation],
    read_at: datetime | None,
) -> Metadata:
    """An inherited tag can be newer than `read_at`, if it was written before its use."""
    times = [one.written_at for one in generations.values() if one.written_at is not None]
    has_foreign_tags = any(tag.cache != cache for tag in generations)
    has_details = plan.call is not None and plan.call.has_details
    return Metadata(
        {tag: generation.revision for tag, generation in generations.items()},
        turns_stale=plan.stale_ms > 0,
        captured_at_ms=round(max(read_at, *times).timestamp() * 1000)
        if read_at and times
        else None,
        call=None if plan.call is None else plan.call.digest,
        notes_bytes=len(encoded.notes),
        has_models=encoded.has_models,
        has_foreign_tags=has_foreign_tags,
        is_fenced=has_foreign_tags or has_details or bool(encoded.notes),
    )


def _generations(tags: Collection[Tag], read: AtomicResult) -> dict[Tag, Generation]:
    """The generations from a transaction that has read the tags last."""
    records = read.results[len(read.results) - len(tags) :]
    return dict(zip(tags, map(Generation.of, records), strict=True))


def _absent(generations: Mapping[Tag, Generation]) -> list[Tag]:
    return [tag for tag, generation in generations.items() if not generation.revision]
