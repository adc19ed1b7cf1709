"""Writes the entries, leases and invalidations of a cache. records.py has the rules."""

import asyncio
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, Literal, Protocol

from kvorum import limits
from kvorum.atomic import Atomic, AtomicResult
from kvorum.durations import Duration, to_seconds
from kvorum.errors import (
    Compacted,
    Conflict,
    KvorumError,
    NamespaceNotFound,
    PermissionDenied,
    RangeTooLarge,
)
from kvorum.patterns.batch import batch_delete
from kvorum.patterns.cache.groups import by_place, concurrently, groups_of
from kvorum.patterns.cache.metadata import (
    ONLY_VARIANTS,
    Metadata,
    Name,
    Place,
    Tag,
    metadata_of,
    only_variants,
)
from kvorum.patterns.cache.reader import Lookup, origin_of, revision_of
from kvorum.patterns.cache.records import (
    MIN_TAG_SECONDS,
    REMEMBERED_KEYS,
    Encoded,
    Generation,
    Plan,
    Records,
    Slot,
)
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.shared.releasing import NO_ANSWER, release_in_background
from kvorum.patterns.shared.supervision import supervised
from kvorum.toolkit import Deadline, evicts, has_hash_tag, partition_count

_logger: Final = logging.getLogger("kvorum.patterns")

_CLEARED_KEYS: Final = 1000
"""How many keys `clear` deletes at a time. Other writes wait for this work."""

_SET_RECORDS: Final = limits.MAX_TRANSACTION_OPERATIONS // 4
"""How many entries and tags a transaction of `set` has. Each needs up to four operations."""

_CHECKED_TAGS: Final = 500
"""How many tags one transaction checks. Each needs up to two operations."""
_FILL_SECONDS: Final = 30
"""How long it may take to check the tags of an entry in several transactions, and to store it."""

MAX_LEASES: Final = 20
"""For how many leases a computation can keep its key. Only time shows that one hangs."""
_RENEWALS_PER_LEASE: Final = 3

_OTHER_STORE: Final = "the cached calls within them use another store"
_NO_ACCESS: Final = "its store cannot use the namespace of the cached calls within them"
_TOO_LARGE: Final = "they are too large together with their tags"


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

    slot: Slot
    origin: str | None
    """That of the main entry which the computation replaces."""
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
        longest = min(MAX_LEASES * self._lease_seconds, MIN_TAG_SECONDS)
        self.max_seconds: Final = max(self._lease_seconds, longest)
        """For how long a computation can keep its key."""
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
            if error.key in (
                self._records.entry_key(Slot(plan.key)),
                self._records.entry_key(seen.slot),
                self._records.lease_key(seen.slot),
            ):
                raise
            # The computation of another key has created one of the tags.
            result = await self._take(plan, seen, token, ()).commit(timeout=timeout)
        revision = result.revision
        if needs_records and (absent := _absent(_generations(plan.tags, result))):
            result = await self._capture(plan, plan.tags, absent, Deadline.of(self._kv, timeout))
        origin = None if seen.slot.variant or not plan.call else seen.origin
        return Lease(seen.slot, origin, revision, _generations(plan.tags, result), result.at)

    def _take(self, plan: Plan, seen: Lookup, token: str, absent: Iterable[Tag]) -> Atomic:
        """The transaction that takes the lease, creates the `absent` tags, and reads all tags."""
        entry, lease = self._records.entry_key(seen.slot), self._records.lease_key(seen.slot)
        taking = self._kv.atomic().check(entry, revision=revision_of(seen.entry))
        taking.check(lease, revision=seen.lease_revision)
        taking.put(lease, None, ttl=self._lease_seconds, metadata=token.encode(), type="json")
        if seen.slot.variant and not plan.has_default_key:
            self._empty_main_entry(taking, plan, seen)
        return self._read_tags(taking, plan.tags, create=absent)

    def _empty_main_entry(self, writing: Atomic, plan: Plan, seen: Lookup) -> None:
        """Keep `get` from returning the result of another call, also of one that is running."""
        records, slot = self._records, Slot(plan.key)
        main = seen.found[records.entry_key(slot)]
        if main and (found := metadata_of(main, records.name)) and found.call != ONLY_VARIANTS:
            writing.check(main.key, revision=main.revision).delete(records.fresh_key(slot))
            metadata = only_variants(origin_of(main, found)), b""
            self._put_entry(writing, slot, Encoded(b""), metadata, plan.ttl_ms + plan.stale_ms)

    @contextmanager
    def renewing(self, plan: Plan, lease: Lease) -> Iterator[None]:
        """Renew the lease during the block, so that it ends after `max_seconds` at the latest."""
        name, pause = self._records.lease_key(lease.slot), self._lease_seconds / _RENEWALS_PER_LEASE
        end = Deadline(self.max_seconds)
        tasks: list[asyncio.Task[None]] = []

        async def renew() -> None:
            while end.seconds_left > self._lease_seconds:
                renewal = self._kv.atomic().check(name, revision=lease.revision).use_headroom()
                self._renew_tags(renewal.touch(name, self._lease_seconds), plan, plan.tags)
                with suppress(KvorumError):  # The lease can outlast an outage.
                    if not (await renewal.otherwise().commit(timeout=2 * pause)).succeeded:
                        return
                await asyncio.sleep(pause)

        # Most computations end before the first renewal, and a timer is cheaper than a task.
        loop = asyncio.get_running_loop()
        timer = loop.call_later(pause, lambda: tasks.append(loop.create_task(renew())))
        try:
            yield
        finally:
            timer.cancel()
            for task in tasks:
                task.cancel()

    async def fill(
        self,
        plan: Plan,
        encoded: Encoded,
        lease: Lease,
        inputs: Mapping[Any, Any],
        timeout: float | None,
    ) -> list[Name] | None:
        """Store the value with the tags among the inputs of its computation, and release the lease.

        Return the records on which the entry depends. Return None if the lease or a tag has
        changed, or if the entry cannot have these tags.
        """
        records = self._records
        is_partitioned = has_hash_tag(records.name) and await partition_count(self._kv, timeout) > 1
        if (inherited := records.inherited(inputs, is_partitioned=is_partitioned)) is None:
            self._warn_not_stored(_OTHER_STORE)
            return None
        generations = {tag: one for tag, one in inherited.items() if one is not None}
        if len(generations) < len(inherited):
            return None
        places = {tag.place for tag in generations if tag.place}
        try:
            for place in places:
                await evicts(records.store(place), timeout)  # `Records.evicts` then knows it.
            if not await self._create_inherited(plan, generations, lease, timeout):
                return None
            return await self._commit_entry(plan, encoded, lease, generations, timeout)
        except Conflict:
            return None
        except NamespaceNotFound, PermissionDenied:
            if not places:
                raise
            for place in places:
                records.lose(place)
            self._warn_not_stored(_NO_ACCESS)
            return None
        finally:
            records.forget(lease.slot, generations)

    async def _commit_entry(
        self,
        plan: Plan,
        encoded: Encoded,
        lease: Lease,
        generations: Mapping[Tag, Generation],
        timeout: float | None,
    ) -> list[Name] | None:
        """Check the lease and the tags, and store the entry. Raises `Conflict`."""
        records, lease_key = self._records, self._records.lease_key(lease.slot)
        metadata = _metadata(plan, encoded, generations, lease.at)._replace(origin=lease.origin)
        header, appended = metadata.encode(records.name)
        if len(encoded.data) + len(encoded.notes) + len(appended) > limits.MAX_VALUE_BYTES:
            self._warn_not_stored(_TOO_LARGE)
            return None

        def checking(tags: Sequence[Tag]) -> Atomic:
            checks = records.store(tags[0].place if tags else None).atomic()
            for tag in tags:
                checks.check(tag.key, revision=generations[tag].revision)
            self._renew_tags(checks, plan, tags)
            return checks

        parts, life_ms = by_place(generations, _CHECKED_TAGS), plan.ttl_ms + plan.stale_ms
        last: Sequence[Tag] = ()
        if len(parts) == 1 and parts[0][0].place is None:
            last = parts[0]
        elif parts:
            # An invalidation can come between its check and the entry. Readers see it, but it must
            # not expire first. The lease limits this gap, and the entry ends that much earlier.
            limiting = self._kv.atomic().check(lease_key, revision=lease.revision)
            await limiting.touch(lease_key, _FILL_SECONDS).commit(timeout=timeout)
            await concurrently(lambda tags: checking(tags).commit(timeout=timeout), parts)
            if not self._is_long(plan):
                life_ms = min(life_ms, (MIN_TAG_SECONDS - _FILL_SECONDS) * 1000)
        filling = checking(last).check(lease_key, revision=lease.revision)
        self._put_entry(filling, lease.slot, encoded, (header, appended), life_ms)
        needed = [tag.name for tag in generations]
        if plan.stale_ms:
            needed.append(fresh := records.fresh_key(lease.slot, is_appended=bool(appended)))
            filling.put(fresh, None, ttl=to_seconds(plan.ttl_ms), type="json")
        await filling.commit(timeout=timeout)
        return needed

    async def _create_inherited(
        self, plan: Plan, generations: dict[Tag, Generation], lease: Lease, timeout: float | None
    ) -> bool:
        """Create the records that the entry needs. Raise `Conflict` if one of them exists.

        Return False if an invalidation during the computation can have vanished.
        """
        absent = [tag for tag in _absent(generations) if self._needs_records(plan, tag.place)]
        for tags in by_place(absent, _CHECKED_TAGS):
            if self._records.evicts(place := tags[0].place):
                return False
            creating = self._read_tags(self._records.store(place).atomic(), (), tags)
            result = await creating.commit(timeout=timeout)
            if (result.at - lease.at).total_seconds() >= MIN_TAG_SECONDS:
                return False
            generations |= dict.fromkeys(tags, Generation(result.revision, result.at))
        return True

    def _warn_not_stored(self, reason: str) -> None:
        message = "the cache %r does not store some computed values, because %s"
        warn_once(_logger, message, self._records.name, reason)

    async def release(self, lease: Lease, timeout: float | None) -> bool:
        """Release the lease. Return False if the store has not answered."""
        name = self._records.lease_key(lease.slot)
        try:
            await self._kv.delete(name, revision=lease.revision, timeout=timeout)
        except KvorumError as error:
            return not isinstance(error, NO_ANSWER)
        return True

    def release_after_outage(self, slot: Slot, token: str) -> None:
        """Release the lease in the background if it has this token."""
        name = self._records.lease_key(slot)

        async def release() -> None:
            # Deleting an absent key makes this a write. A read could overtake an unanswered
            # `acquire`.
            reading = self._kv.atomic().delete(f"{name}:{token}")
            _, lease = (await reading.get(name, type="bytes").commit()).results
            if lease is not None and lease.metadata == token.encode():
                await self._kv.delete(name, revision=lease.revision)

        release_in_background(self._kv, release, self._lease_seconds)

    async def await_release(self, slot: Slot, since: int, seconds: float) -> None:
        """Return when the lease may be over. The caller then has to read the store again."""
        name = self._records.lease_key(slot)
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
            metadata = _metadata(plan, encoded, own, at).encode(records.name)
            self._put_entry(writing, Slot(plan.key), encoded, metadata, plan.ttl_ms)
        writing.otherwise()
        for plan in entries:
            self._delete_entry(writing, plan.key)
        try:
            return (await writing.commit(timeout=deadline.left())).succeeded
        finally:
            for plan in entries:
                records.forget(Slot(plan.key), plan.tags)

    async def delete(self, key: str, timeout: float | None, *, with_variants: bool) -> bool:
        """Variants are unreachable in any case. `with_variants` also frees their space."""
        deleting = self._delete_entry(self._kv.atomic(), key)
        if with_variants:
            deleting.delete_range(self._records.variants_prefix(key), limit=_CLEARED_KEYS)
        try:
            deleted: bool = (await deleting.commit(timeout=timeout)).results[0]
        finally:
            self._records.forget(Slot(key))
        return deleted

    def _delete_entry(self, writing: Atomic, key: str) -> Atomic:
        records, slot = self._records, Slot(key)
        return writing.delete(records.entry_key(slot)).delete(records.lease_key(slot))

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
        return max(to_seconds(plan.ttl_ms + plan.stale_ms), self.max_seconds) > MIN_TAG_SECONDS

    def _needs_records(self, plan: Plan, place: Place | None = None) -> bool:
        """Whether the entry is only valid while its tags in this place have records."""
        return self._is_long(plan) or self._records.evicts(place)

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

    def _renew_tags(self, writing: Atomic, plan: Plan, tags: Collection[Tag]) -> None:
        """The tags are in one place."""
        if tags and self._needs_records(plan, next(iter(tags)).place):
            for tag in tags:
                writing.touch(tag.key, self._records.tag_seconds())

    def _put_entry(
        self,
        writing: Atomic,
        slot: Slot,
        encoded: Encoded,
        metadata: tuple[bytes, bytes],
        life_ms: int,
    ) -> None:
        """Store the value with a result of `Metadata.encode`, and end the lease."""
        records, (header, appended) = self._records, metadata
        value, ttl = encoded.data + encoded.notes + appended, to_seconds(life_ms)
        writing.put(records.entry_key(slot), value, ttl=ttl, metadata=header, type="bytes")
        writing.delete(records.lease_key(slot))


def _metadata(
    plan: Plan, encoded: Encoded, generations: Mapping[Tag, Generation], read_at: datetime | None
) -> Metadata:
    """An inherited tag can be newer than `read_at`, if it was written before its use."""
    times = [one.written_at for one in generations.values() if one.written_at is not None]
    return Metadata(
        {tag: generation.revision for tag, generation in generations.items()},
        turns_stale=plan.stale_ms > 0,
        captured_at_ms=round(max(read_at, *times).timestamp() * 1000)
        if read_at and times
        else None,
        call=plan.call,
        notes_bytes=len(encoded.notes),
        has_models=encoded.has_models,
    )


def _generations(tags: Collection[Tag], read: AtomicResult) -> dict[Tag, Generation]:
    """The generations from a transaction that has read the tags last."""
    records = read.results[len(read.results) - len(tags) :]
    return dict(zip(tags, map(Generation.of, records), strict=True))


def _absent(generations: Mapping[Tag, Generation]) -> list[Tag]:
    return [tag for tag, generation in generations.items() if not generation.revision]
