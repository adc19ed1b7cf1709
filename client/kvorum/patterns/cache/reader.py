"""Reads the entries of a cache, and decides whether they are valid. records.py has the rules.

`Reader._examine` makes every decision, from the records that were read so far. `Reader.read` gets
these records from the store. `peek` and `load` are the fast path for copies in this process.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from kvorum import limits
from kvorum.codecs import Codec
from kvorum.entry import Entry, instant
from kvorum.errors import NamespaceNotFound, PermissionDenied
from kvorum.kv import KV
from kvorum.model import AtomicResult
from kvorum.patterns.cache.groups import by_place, concurrently, groups_of
from kvorum.patterns.cache.metadata import (
    FORMAT,
    ONLY_VARIANTS,
    Metadata,
    Name,
    Tag,
    metadata_of,
    record_key,
)
from kvorum.patterns.cache.records import (
    MIN_TAG_SECONDS,
    REMEMBERED_KEYS,
    Encoded,
    Generation,
    Plan,
    Records,
    Slot,
)
from kvorum.patterns.cache.result_types import decode_result
from kvorum.patterns.near_cache import NearCache
from kvorum.toolkit import DECLINED, Deadline, StrongConsistency, enter_event_loop
from kvorum.toolkit import _local_reads as local_reads

_logger: Final = logging.getLogger("kvorum.patterns")

_PAUSE_SECONDS: Final = 0.1
"""The shortest time after which a call for a lease is repeated."""

_MANY_RECORDS: Final = 200
_REMEMBERED_LARGE_KEYS: Final = 100
"""For how many keys with `_MANY_RECORDS` a cache remembers these."""

_NO_ENTRY: Final = Metadata({})

type _Found = dict[Name, Entry[Any] | None]
"""The records that were read. None is an absent one."""


@dataclass(slots=True)
class Lookup:
    """What a read has found for a key."""

    found: _Found
    slot: Slot
    """Where the entry for this caller is."""
    entry: Entry[bytes] | None
    """The stored entry, valid or not."""
    metadata: Metadata
    needed: Sequence[Name]
    """The records that the decision needs besides the main entry."""
    value: Any = DECLINED
    """`DECLINED` unless the entry is valid for the caller."""
    is_fresh: bool = False
    """The entry is valid, and its `ttl` is not over."""
    revision: int = 0
    """The revision of the store. Like the lease, only a miss of `read` with a plan has it."""
    lease_seconds: float | None = None
    """When the lease of another caller ends, unless it is renewed. None if there is no lease."""
    lease_revision: int = 0
    """The revision of the lease record, or 0 if there is none. A record without a TTL does not
    count as a lease, and `acquire` replaces it."""

    @property
    def origin(self) -> str | None:
        """The origin of an entry that a cached function has computed."""
        return origin_of(self.entry, self.metadata) if self.entry and self.metadata.call else None

    def generations(self, tags: Iterable[Tag]) -> Iterator[tuple[Tag, Generation]]:
        """The state of some tags of the entry or of the plan."""
        return ((tag, Generation.of(self.found[tag.name])) for tag in tags)


class Reader:
    """Each method takes the plan of a caller that would compute the value, or None for a `get`."""

    def __init__(self, records: Records, codec: Codec[Any], consistency: StrongConsistency) -> None:
        self._records = records
        self._codec = codec
        self._consistency = consistency
        self._remembered: OrderedDict[Hashable, Sequence[Name]] = OrderedDict()
        """For each key and call, the other records that its entry needed when it was last used."""
        self._remembered_large: OrderedDict[Hashable, Sequence[Name]] = OrderedDict()
        self._lifetimes: dict[str, Deadline] = {}
        """For keys whose last hit needed only the entry, the time until this entry expires."""

    # The decision

    def _examine(self, key: str, plan: Plan | None, found: _Found) -> Lookup | Sequence[Name]:
        """Judge the entry of a key. If `found` lacks records for this, return all needed names."""
        records, slot = self._records, Slot(key)
        entry, metadata = self._with_metadata(found[record_key(records.name, "e", key)])
        needed: Sequence[Name] = ()
        suits = metadata.call != ONLY_VARIANTS if plan is None else _suits(metadata, plan)
        if not suits and entry and plan and plan.call and metadata.call:
            slot = plan.variant(origin_of(entry, metadata))
            needed = (variant := records.entry_key(slot),)
            if variant not in found:
                return needed
            entry, metadata = self._with_metadata(found[variant])
            suits = _suits(metadata, plan)
        if entry is None or metadata is _NO_ENTRY or not suits:
            return Lookup(found, slot, entry, metadata, needed)
        needed = (*needed, *metadata.names) if needed else metadata.names
        if metadata.turns_stale:
            needed = (*needed, records.fresh_key(slot, is_appended=metadata.appended_bytes > 0))
        if needed and not all(map(found.__contains__, needed)):
            return needed
        seen = Lookup(found, slot, entry, metadata, needed)
        for tag, name in zip(metadata.captured, metadata.names, strict=True) if needed else ():
            if not self._is_current(entry, metadata, tag, found[name]):
                return seen
        end = len(entry.value) - metadata.appended_bytes
        middle = end - metadata.notes_bytes
        encoded = Encoded(entry.value[:middle], entry.value[middle:end])
        seen.value = decode_result(entry.key, encoded, self._codec if plan is None else plan.codec)
        seen.is_fresh = seen.value is not DECLINED and (
            not metadata.turns_stale or found[needed[-1]] is not None
        )
        return seen

    def _with_metadata(self, entry: Entry[bytes] | None) -> tuple[Entry[bytes] | None, Metadata]:
        if entry is None:
            return None, _NO_ENTRY
        if (metadata := metadata_of(entry, self._records.name)) is None:
            _logger.warning("%r counts as missing, because its metadata is invalid", entry.key)
            return entry, _NO_ENTRY
        return entry, metadata

    def _is_current(
        self, entry: Entry[Any], metadata: Metadata, tag: Tag, record: Entry[Any] | None
    ) -> bool:
        """Whether the entry is valid with this record of one of its tags."""
        generation = metadata.captured[tag]
        if record is None:
            is_kept_longer = not generation and not metadata.appended_bytes
            kept_seconds = self._records.tag_seconds() if is_kept_longer else MIN_TAG_SECONDS
            return not self._records.evicts(tag.place) and not _outlives(entry, kept_seconds)
        at_ms = metadata.captured_at_ms
        if record.revision != generation or (at_ms and record.updated_at > instant(at_ms)):
            return False
        # An import writes the keys in order, so it also writes tags after entries without the time.
        return tag.place is not None or generation < entry.revision

    # The store

    async def read(
        self, wanted: Iterable[str], plan: Plan | None, timeout: float | None
    ) -> dict[str, Lookup]:
        """Read the entries with the records that decide whether they are valid.

        Only an entry tells which records these are. If they are neither remembered nor tags of the
        plan, another round trip is necessary. A miss with a plan includes the lease.
        """
        pending = {key: self._guess(key, plan) for key in wanted}
        lookups: dict[str, Lookup] = {}

        async def read_group(group: Sequence[str]) -> None:
            names = {name for key in group for name in pending[key]}
            found, result = await self._get(names, deadline)
            for key in group:
                seen = self._examine(key, plan, found)
                if not isinstance(seen, Lookup):
                    pending[key].update(seen)
                elif plan and not seen.is_fresh and not self._note_lease(seen, plan, result):
                    pending[key].update(self._for_computing(seen.slot, plan))
                else:
                    del pending[key]
                    lookups[key] = seen
                    self._learn(seen, plan, result)

        deadline = Deadline.of(self._records.kv, timeout)
        while pending:
            if len(pending) == 1:
                await read_group(list(pending))
            else:
                groups = groups_of(pending, limits.MAX_TRANSACTION_OPERATIONS)
                await concurrently(read_group, groups)
            if pending and plan is not None:
                # Within `together`, the later functions have run during the first round trip.
                deadline = Deadline.of(self._records.kv, timeout)
        return lookups

    def _guess(self, key: str, plan: Plan | None) -> set[Name]:
        """The records for the first round trip. A likely hit is a plain get, which is cheaper."""
        call = key, plan and plan.call
        others = self._remembered.get(call) or self._remembered_large.get(call, ())
        names = {record_key(self._records.name, "e", key), *others}
        if plan and (plan.tags or not ((left := self._lifetimes.get(key)) and left.seconds_left)):
            names.update(self._for_computing(Slot(key), plan))
        return names

    def _for_computing(self, slot: Slot, plan: Plan) -> list[str]:
        return [self._records.lease_key(slot), *(tag.key for tag in plan.tags)]

    def _note_lease(self, seen: Lookup, plan: Plan, result: AtomicResult | None) -> bool:
        """Complete a miss. Return False if the records for a computation were not read."""
        names = self._for_computing(seen.slot, plan)
        if result is None or not all(map(seen.found.__contains__, names)):
            return False
        lease = seen.found[names[0]]
        seen.revision, seen.lease_revision = result.revision, revision_of(lease)
        seen.lease_seconds = _remaining_seconds(lease, result.at)
        return True

    async def _get(
        self, names: Collection[Name], deadline: Deadline
    ) -> tuple[_Found, AtomicResult | None]:
        """Return the records, and the result of the earliest transaction in the cache's own place.

        Several transactions are as safe as one: each sees the writes from before the call.
        """
        records, consistency = self._records, self._consistency
        if len(names) == 1:
            [name] = map(str, names)
            seconds = deadline.left()
            entry = await records.kv.get(
                name, type="bytes", consistency=consistency, timeout=seconds
            )
            return {name: entry}, None
        found: _Found = {}
        if len(names) <= limits.MAX_TRANSACTION_OPERATIONS and Tag not in map(type, names):
            return found, await self._get_into(found, records.kv, list(names), deadline)
        results: list[AtomicResult] = []

        async def get_part(part: Sequence[Name]) -> None:
            if isinstance(first := part[0], str):
                results.append(await self._get_into(found, records.kv, part, deadline))
                return
            try:
                await self._get_into(found, records.store(first.place), part, deadline)
            except NamespaceNotFound, PermissionDenied:
                records.lose(first.place)
                found.update(dict.fromkeys(part, _UNREADABLE))

        await concurrently(get_part, by_place(names, limits.MAX_TRANSACTION_OPERATIONS))
        return found, min(results, key=lambda result: result.revision)

    async def _get_into(
        self, found: _Found, kv: KV, names: Sequence[Name], deadline: Deadline
    ) -> AtomicResult:
        reading = kv.atomic()
        for name in names:
            reading.get(name if isinstance(name, str) else name.key, type="bytes")
        result = await reading.commit(consistency=self._consistency, timeout=deadline.left())
        found.update(zip(names, result.results, strict=True))
        return result

    def _learn(self, seen: Lookup, plan: Plan | None, result: AtomicResult | None) -> None:
        """Prepare the next read of the key."""
        slot, entry = seen.slot, seen.entry
        self._remember(slot, plan, seen.needed)
        if (near := self._records.near) is not None and not (
            seen.metadata.has_foreign_tags and _has_copy(near, entry)
        ):
            self._records.forget(slot, seen.metadata.captured)
        if not seen.is_fresh:
            self.expect_miss(slot.key)
        elif plan and result and entry and entry.expires_at and not seen.needed:
            if len(self._lifetimes) >= REMEMBERED_KEYS:
                self._lifetimes.clear()
            self._lifetimes[slot.key] = Deadline((entry.expires_at - result.at).total_seconds())

    def expect(self, slot: Slot, plan: Plan, needed: Sequence[Name]) -> None:
        """Prepare the first read of an entry that this process has stored."""
        own = [self._records.entry_key(slot)] if slot.variant else []
        self._remember(slot, plan, [*own, *needed])

    def expect_miss(self, key: str) -> None:
        self._lifetimes.pop(key, None)

    def _remember(self, slot: Slot, plan: Plan | None, needed: Sequence[Name]) -> None:
        call = slot.key, plan and plan.call
        self._remembered.pop(call, None)
        self._remembered_large.pop(call, None)
        if not needed:
            return
        is_large = len(needed) > _MANY_RECORDS
        remembered = self._remembered_large if is_large else self._remembered
        remembered[call] = [*needed, self._records.lease_key(slot)] if slot.variant else needed
        if len(remembered) > (_REMEMBERED_LARGE_KEYS if is_large else REMEMBERED_KEYS):
            remembered.popitem(last=False)

    # Copies in this process

    def peek(self, key: str, plan: Plan | None, timeout: float | None) -> Lookup | None:
        """Like `read`, from the near cache or a store in this process. None if that is not enough.

        The tags are read after the entry, so no earlier invalidation is missed.
        """
        seen = self._examine_copies(key, plan, {}, timeout)
        return seen if isinstance(seen, Lookup) else None

    async def load(self, key: str, plan: Plan | None, timeout: float | None) -> Lookup | None:
        """Like `peek`, but let the near cache load the missing copies. None if there is none."""
        if (near := self._records.near) is None:
            return None
        await enter_event_loop()
        deadline = Deadline.of(self._records.kv, timeout)
        found: _Found = {}

        async def get(name: str) -> None:
            found[name] = await near.get(name, type="bytes", timeout=deadline.left())

        while isinstance(seen := self._examine_copies(key, plan, found, timeout), list):
            await concurrently(get, seen, at_once=limits.MAX_TRANSACTION_OPERATIONS)
        if len(found) > 1:
            await asyncio.sleep(0)  # A loop of such hits lets other tasks run.
        return seen

    def _examine_copies(
        self, key: str, plan: Plan | None, found: _Found, timeout: float | None
    ) -> Lookup | list[str] | None:
        """Add local records to `found`. Return the missing keys, or None if copies cannot help."""
        records, near = self._records, self._records.near
        first = [record_key(records.name, "e", key)]
        if plan and plan.tags and near is None:  # The entry has them, or it is a miss.
            first += [tag.key for tag in plan.tags]
        seen: Lookup | Sequence[Name] = first
        while not isinstance(seen, Lookup):
            missing = []
            for name in seen:
                if name in found:
                    continue
                if not isinstance(name, str) or (near and not name.startswith(records.prefix)):
                    return None
                try:
                    found[name] = (
                        near.peek(name, type="bytes")
                        if near
                        else local_reads.peek(records.kv, name, timeout)
                    )
                except KeyError:
                    missing.append(name)
            if missing:
                return missing
            seen = self._examine(key, plan, found)
        if near is None and seen.is_fresh and seen.metadata.turns_stale:
            is_of_later_entry = revision_of(found[seen.needed[-1]]) > revision_of(seen.entry)
            return None if is_of_later_entry else seen
        return seen


_UNREADABLE: Final[Entry[Any]] = Entry("", None, -1, 0, 0, instant(0), None, b"", (), None, None)
"""Stands for a tag in a place that cannot be read. No entry has captured its generation."""


def revision_of(record: Entry[Any] | None) -> int:
    return 0 if record is None else record.revision


def _suits(metadata: Metadata, plan: Plan) -> bool:
    """Whether the entry can replace the computation of this caller."""
    if metadata.format < FORMAT:
        return False
    if plan.tags and not all(map(metadata.captured.__contains__, plan.tags)):
        return False
    return plan.call is None or metadata.call in (None, plan.call)


def origin_of(entry: Entry[Any], metadata: Metadata) -> str:
    """A revision alone could occur again after an export and an import."""
    return metadata.origin or f"{entry.revision}-{round(entry.updated_at.timestamp() * 1000)}"


def _has_copy(near: NearCache, entry: Entry[bytes] | None) -> bool:
    """Whether the near cache has this version of the entry."""
    try:
        return bool(entry and revision_of(near.peek(entry.key, type="bytes")) == entry.revision)
    except KeyError:
        return False


def _outlives(entry: Entry[Any], kept_seconds: float) -> bool:
    """Whether an invalidation that is kept for this time can expire before the entry."""
    end = entry.expires_at
    return end is None or (end - entry.updated_at).total_seconds() > kept_seconds


def _remaining_seconds(lease: Entry[Any] | None, now: datetime) -> float | None:
    if lease is None:
        return None
    if lease.expires_at is None:
        _logger.warning("%r is ignored, because it has no TTL", lease.key)
        return None
    return max((lease.expires_at - now).total_seconds(), _PAUSE_SECONDS)
