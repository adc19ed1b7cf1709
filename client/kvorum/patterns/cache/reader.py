"""Reads the entries of a cache, and decides whether they are valid. records.py has the rules."""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from kvorum import limits
from kvorum.codecs import Codec
from kvorum.entry import Entry, instant
from kvorum.model import AtomicResult
from kvorum.patterns.cache.groups import concurrently, groups_of
from kvorum.patterns.cache.records import (
    FORMAT,
    MIN_TAG_SECONDS,
    REMEMBERED_KEYS,
    Encoded,
    Generation,
    Metadata,
    Plan,
    Records,
    Tag,
    decode_metadata,
)
from kvorum.patterns.cache.result_types import decode_result
from kvorum.patterns.near_cache import NearCache
from kvorum.toolkit import DECLINED, Deadline, StrongConsistency, enter_event_loop
from kvorum.toolkit import _local_reads as local_reads

_logger: Final = logging.getLogger("kvorum.patterns")

_PAUSE_SECONDS: Final = 0.1
"""The shortest time after which a call for a lease is repeated."""

_NO_ENTRY: Final = Metadata({})

_Found = Mapping[str, Entry[Any] | None]
"""Records by their keys in the store."""


@dataclass(slots=True)
class Lookup:
    """What a read has found for a key."""

    found: _Found
    metadata: Metadata
    entry_revision: int = 0
    """The revision of the stored entry, valid or not. 0 if there is none."""
    value: Any = DECLINED
    """`DECLINED` unless the entry is valid for the caller."""
    is_fresh: bool = False
    """The entry is valid, and its `ttl` is not over."""
    revision: int = 0
    """The revision of the store. Like the lease, it is known only after `look_up`."""
    lease_seconds: float | None = None
    """How long another caller may compute the value at most. None if there is no lease."""
    lease_revision: int = 0
    """The revision of the lease record, or 0 if there is none. A record without a TTL does not
    count as a lease, and `acquire` replaces it."""

    def generations(self, tags: Iterable[Tag]) -> Iterator[tuple[Tag, Generation]]:
        """The state of some tags of the entry or of the plan."""
        return ((tag, Generation.of(self.found[tag.key])) for tag in tags)


class Reader:
    """Each method takes the plan of a caller that would compute the value, or None for a `get`."""

    def __init__(self, records: Records, codec: Codec[Any], consistency: StrongConsistency) -> None:
        self._records = records
        self._codec = codec
        self._consistency = consistency
        self._remembered: OrderedDict[str, Sequence[str]] = OrderedDict()
        """For each key, the other records that its entry depended on when it was last used."""
        self._lifetimes: dict[str, Deadline] = {}
        """For keys whose last hit needed only the entry, the time until this entry expires."""

    async def look_up(self, plan: Plan, timeout: float | None) -> Lookup:
        """Like `read`, with the lease unless the entry is fresh.

        If a hit is likely, a plain get comes first, because it is cheaper than a transaction.
        """
        key = plan.key
        if not plan.tags and (lifetime := self._lifetimes.get(key)) and lifetime.seconds_left:
            if (seen := (await self.read([key], plan, timeout))[key]).is_fresh:
                return seen
            self.expect_miss(key)
        return (await self.read([key], plan, timeout, with_lease=True))[key]

    async def read(
        self,
        wanted: Iterable[str],
        plan: Plan | None,
        timeout: float | None,
        *,
        with_lease: bool = False,
    ) -> dict[str, Lookup]:
        """Read each entry at one revision with the records that decide whether it is valid.

        Only the entry tells which records these are. If they are neither remembered nor tags of the
        plan, a second round trip is necessary.
        """
        records = self._records
        own = [] if plan is None else [tag.key for tag in plan.tags]
        leases = [records.lease_key(plan.key)] if plan and with_lease else []
        entry_keys = {key: records.entry_key(key) for key in wanted}
        pending = {
            key: {entry_key, *own, *leases, *self._remembered.get(key, ())}
            for key, entry_key in entry_keys.items()
        }
        lookups: dict[str, Lookup] = {}

        async def read_group(group: Sequence[str]) -> None:
            names = list({name for key in group for name in pending[key]})
            found, result = await self._get(names, deadline.left())
            for key in group:
                stored, metadata = self._with_metadata(found[entry_keys[key]])
                needed = self._needed(key, metadata)
                if not pending[key].issuperset(needed):
                    pending[key].update(needed)
                    continue
                del pending[key]
                self._remember(key, needed)
                if not (metadata.has_foreign_tags and self._has_copy(stored)):
                    records.forget(key, metadata.captured)
                seen = lookups[key] = self._judge(stored, metadata, needed, found, plan)
                seen.entry_revision = _revision(found[entry_keys[key]])
                if leases and result and not seen.is_fresh:
                    lease = found[leases[0]]
                    seen.revision, seen.lease_revision = result.revision, _revision(lease)
                    seen.lease_seconds = _remaining_seconds(lease, result.at)
                elif leases and result and stored and stored.expires_at and not needed:
                    self._expect_hits(key, (stored.expires_at - result.at).total_seconds())

        deadline = Deadline.of(records.kv, timeout)
        while pending:
            await concurrently(read_group, groups_of(pending, limits.MAX_TRANSACTION_OPERATIONS))
            if pending and plan is not None:
                # Within `together`, the later functions have run during the first round trip.
                deadline = Deadline.of(records.kv, timeout)
        return lookups

    async def _get(self, names: list[str], seconds: float) -> tuple[_Found, AtomicResult | None]:
        kv, consistency = self._records.kv, self._consistency
        if len(names) == 1:
            entry = await kv.get(names[0], type="bytes", consistency=consistency, timeout=seconds)
            return {names[0]: entry}, None
        reading = kv.atomic()
        for name in names:
            reading.get(name, type="bytes")
        result = await reading.commit(consistency=consistency, timeout=seconds)
        return dict(zip(names, result.results, strict=True)), result

    async def get_many(self, wanted: Collection[str], timeout: float | None) -> dict[str, Lookup]:
        """Like `read` without a plan, but prefer the copies of the near cache."""
        if (near := self._records.near) is None:
            return await self.read(wanted, None, timeout)
        deadline = Deadline.of(self._records.kv, timeout)
        copies = {key: self.peek(key, None, None) for key in wanted}

        async def load(key: str) -> None:
            copies[key] = await self.load(near, key, None, deadline.left())

        missing = [key for key in wanted if copies[key] is None]
        await concurrently(load, missing, at_once=limits.MAX_TRANSACTION_OPERATIONS)
        lookups = {key: seen for key, seen in copies.items() if seen is not None}
        if others := copies.keys() - lookups.keys():
            lookups |= await self.read(others, None, deadline.left())
        return lookups

    def peek(self, key: str, plan: Plan | None, timeout: float | None) -> Lookup | None:
        """Like `read`, from the near cache or a store in this process. None if that is not enough.

        The tags are read after the entry, so no earlier invalidation is missed.
        """
        near = self._records.near

        def get(name: str) -> Entry[bytes] | None:
            if near is None:
                return local_reads.peek(self._records.kv, name, timeout)
            return near.peek(name, type="bytes")

        try:
            stored = get(self._records.entry_key(key))
            metadata = decode_metadata(stored.metadata, self._records.name) if stored else _NO_ENTRY
            if metadata is None or (near is not None and metadata.has_foreign_tags):
                return None
            needed = self._needed(key, metadata)
            found = {other: get(other) for other in needed}
        except KeyError:
            return None
        is_replaced = metadata.turns_stale and _revision(found[needed[-1]]) > _revision(stored)
        if near is None and is_replaced:  # The record for freshness belongs to a later entry.
            return None
        return self._judge(stored, metadata, needed, found, plan)

    async def load(
        self, near: NearCache, key: str, plan: Plan | None, timeout: float | None
    ) -> Lookup | None:
        """Like `peek`, but load the missing copies. Tags of other caches have none."""
        await enter_event_loop()
        deadline = Deadline.of(self._records.kv, timeout)
        entry = await near.get(self._records.entry_key(key), type="bytes", timeout=deadline.left())
        stored, metadata = self._with_metadata(entry)
        if metadata.has_foreign_tags:
            return None
        found = {}
        if needed := self._needed(key, metadata):
            reads = (near.get(other, type="bytes", timeout=deadline.left()) for other in needed)
            found = dict(zip(needed, await asyncio.gather(*reads), strict=True))
        return self._judge(stored, metadata, needed, found, plan)

    def expect(self, key: str, metadata: Metadata) -> None:
        """Prepare the first read of an entry that this process has stored."""
        self._remember(key, self._needed(key, metadata))

    def expect_miss(self, key: str) -> None:
        self._lifetimes.pop(key, None)

    def _expect_hits(self, key: str, seconds: float) -> None:
        if len(self._lifetimes) >= REMEMBERED_KEYS:
            self._lifetimes.clear()
        self._lifetimes[key] = Deadline(seconds)

    def _has_copy(self, entry: Entry[bytes] | None) -> bool:
        """Whether the near cache has this version of the entry."""
        if entry is None or (near := self._records.near) is None:
            return False
        try:
            return _revision(near.peek(entry.key, type="bytes")) == entry.revision
        except KeyError:
            return False

    def _with_metadata(self, entry: Entry[bytes] | None) -> tuple[Entry[bytes] | None, Metadata]:
        if entry is None:
            return None, _NO_ENTRY
        if (metadata := decode_metadata(entry.metadata, self._records.name)) is None:
            _logger.warning("%r counts as missing, because its metadata is invalid", entry.key)
            return None, _NO_ENTRY
        return entry, metadata

    def _needed(self, key: str, metadata: Metadata) -> list[str]:
        """The keys of the tags of an entry, and then that of its record for freshness."""
        needed = [tag.key for tag in metadata.captured]
        return [*needed, self._records.fresh_key(key)] if metadata.turns_stale else needed

    def _judge(
        self,
        stored: Entry[bytes] | None,
        metadata: Metadata,
        needed: Sequence[str],
        found: _Found,
        plan: Plan | None,
    ) -> Lookup:
        seen = Lookup(found, metadata)
        if stored is None or not (plan is None or _suits(metadata, plan)):
            return seen
        for generation, name in zip(metadata.captured.values(), needed, strict=False):
            if not self._is_current(stored, metadata, generation, found[name]):
                return seen
        end = len(stored.value) - metadata.notes_bytes
        encoded = Encoded(stored.value[:end], stored.value[end:])
        seen.value = decode_result(stored.key, encoded, self._codec if plan is None else plan.codec)
        seen.is_fresh = seen.value is not DECLINED and (
            not metadata.turns_stale or found[needed[-1]] is not None
        )
        return seen

    def _is_current(
        self, entry: Entry[Any], metadata: Metadata, generation: int, record: Entry[Any] | None
    ) -> bool:
        """Whether the entry is valid with this record of one of its tags."""
        if record is None:
            kept_seconds = MIN_TAG_SECONDS if generation else self._records.tag_seconds()
            return not self._records.evicts() and not _outlives(entry, kept_seconds)
        at_ms = metadata.captured_at_ms
        if at_ms is not None and record.updated_at > instant(at_ms):
            return False
        # An import writes the keys in order, so it also writes tags after entries without the time.
        return record.revision == generation < entry.revision

    def _remember(self, key: str, others: Sequence[str]) -> None:
        self._remembered.pop(key, None)
        if others:
            self._remembered[key] = others
            if len(self._remembered) > REMEMBERED_KEYS:
                self._remembered.popitem(last=False)


def _suits(metadata: Metadata, plan: Plan) -> bool:
    """Whether the entry can replace the computation of this caller."""
    if metadata.format < FORMAT or not all(map(metadata.captured.__contains__, plan.tags)):
        return False
    return plan.call is None or metadata.call in (None, plan.call.digest)


def _outlives(entry: Entry[Any], kept_seconds: float) -> bool:
    """Whether an invalidation that is kept for this time can expire before the entry."""
    end = entry.expires_at
    return end is None or (end - entry.updated_at).total_seconds() > kept_seconds


def _revision(record: Entry[Any] | None) -> int:
    return 0 if record is None else record.revision


def _remaining_seconds(lease: Entry[Any] | None, now: datetime) -> float | None:
    if lease is None:
        return None
    if lease.expires_at is None:
        _logger.warning("%r is ignored, because it has no TTL", lease.key)
        return None
    return max((lease.expires_at - now).total_seconds(), _PAUSE_SECONDS)
