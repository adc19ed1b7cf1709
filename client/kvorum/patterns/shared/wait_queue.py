"""Callers wait in order for something that only some of them can have at a time.

    PREFIX:CALLER        {"owner": ..., "token": ...}: exists as long as the caller renews it
    PREFIX:CALLER:N      the same for a caller of a semaphore with N permits

Locks, semaphores and elections are made of this. Rules of this file:

- Callers are in the order in which their records were created. A caller is served when fewer
  callers than its own `permits` are ahead of it.
- An attempt writes the caller's record and reads the keys of all records, in one transaction. The
  revision of the attempt that succeeds is the fencing token: it is higher than that of every
  earlier holder.
- The store refuses a caller with a check, in the transaction that would otherwise serve it. If the
  caller decided itself, its record would keep others out for a further round trip. With enough
  callers, nobody would then get a free lock.
- A caller whose record has expired is not served any more. It has to wait again.
- In a partitioned namespace, all callers of a lock are in the partition of its name. Each caller
  draws its random key until the hash of the key selects this partition, too. The keys therefore
  have the same form everywhere, and any transaction finds the record of a holder.
"""

import asyncio
import re
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, NamedTuple

from kvorum.atomic import Atomic, SyncAtomic
from kvorum.codecs import JSON, decode_value
from kvorum.durations import to_seconds
from kvorum.entry import Entry, Page
from kvorum.errors import (
    Compacted,
    DeadlineExceeded,
    DecodeError,
    KvorumError,
    LimitExceeded,
    ResultForgotten,
)
from kvorum.kv import KV
from kvorum.model import AtomicResult
from kvorum.patterns.shared.late_expiry import next_change, read_time, read_time_after
from kvorum.patterns.shared.leases import Lease
from kvorum.patterns.shared.releasing import give_back
from kvorum.patterns.shared.supervision import supervised
from kvorum.toolkit import has_hash_tag, partition_count, partition_of

MAX_CALLERS: Final = 1_000
"""The maximum number of callers of one lock, semaphore or election. Each attempt reads the keys of
all of them. It reads up to twice as many, because the record of a caller beyond this number
exists for a moment."""
LEADS: Final = b"leads"
"""The metadata of the first candidate of an election, when it has begun its term."""

_PERMITS: Final = re.compile("[0-9]{1,20}")
_ATTEMPTS: Final = 5
"""How often a caller writes its record if each answer arrives after the record has expired."""
_LAST_TRY_SECONDS: Final = 1.0
"""How long a caller whose time is over waits for the decision of the store, in addition to twice
the duration of its first attempt. With a fixed time, a slow store would serve nobody."""


class LockPartition(NamedTuple):
    """The partition that has the callers of a lock. Without partitions, the whole store."""

    kv: KV
    partition: int = 0
    partitions: int = 1

    @classmethod
    async def of(
        cls, kv: KV, prefix: str, name: str, timeout: float | None = None
    ) -> LockPartition:
        partitions = await partition_count(kv, timeout)
        if partitions == 1 or has_hash_tag(prefix):
            return cls(kv)
        return cls(kv.partition(name), partition_of(name, partitions), partitions)

    def draw_key(self, prefix: str, suffix: str) -> str:
        """Return a random key of this partition."""
        while True:
            key = prefix + secrets.token_hex(8) + suffix
            if partition_of(key, self.partitions) == self.partition:
                return key


class Ticket:
    """One caller in the queue, waiting or served. Use it once, in the loop that has created it."""

    def __init__(
        self,
        home: LockPartition,
        prefix: str,
        caller: str | None = None,
        *,
        owner: str | None,
        permits: int,
        ttl_ms: int,
        is_semaphore: bool = False,
    ) -> None:
        """`caller` is the part of the key after the prefix. By default, it is random."""
        suffix = f":{permits}" if is_semaphore else ""
        key = prefix + caller + suffix if caller else home.draw_key(prefix, suffix)
        self.lease: Final = Lease(home.kv, key, to_seconds(ttl_ms), owner)
        self.token = 0
        """The revision of the last attempt."""
        self._kv = home.kv
        self._prefix = prefix
        self._permits = permits
        self._created = 0
        """The revision that has created the record, as far as the attempts have shown."""
        self._may_exist = False
        """Whether a write of the record may have been applied. Without this, each call that a
        circuit breaker refuses would start a release in the background."""
        self._read_at: float | None = None
        """When one of the `permits` callers before this one may have expired, on the event loop's
        clock. This caller cannot be served while all of them exist."""

    @property
    def is_held(self) -> bool:
        """Whether the record certainly exists. Any thread may ask."""
        return self.lease.seconds_left > 0

    async def take(self, wait_seconds: float | None) -> bool:
        """Wait until the caller is served. False if others are served for `wait_seconds`.

        `None` waits without a limit. Raises LimitExceeded if there are too many callers, and what a
        put raises. Whenever this does not return True, the caller waits no longer.
        """
        is_served = False
        await self.lease.end_with_process()
        try:
            if wait_seconds == 0:
                is_served = await self._try()
            else:
                is_served = await self._line_up(wait_seconds)
        finally:
            if not is_served:
                await self.leave()
        return is_served

    async def mark(self, metadata: bytes) -> bool:
        """Write metadata to the record of a served caller. False if the ticket is lost."""
        return not await self._attempt(metadata)

    async def leave(self) -> bool:
        """Delete the record, so that the next caller is served. False if the ticket was lost."""
        if self.lease.is_inherited:
            return False
        was_held = self.lease.end()
        try:
            was_stored = self._may_exist and await give_back(
                self._kv,
                lambda: self.check(self._kv.atomic().delete(self.lease.key)),
                self.lease.seconds,
            )
        finally:
            self.lease.forget()
        return was_held and was_stored

    def check[A: (Atomic, SyncAtomic)](self, atomic: A) -> A:
        """Let the transaction fail if the ticket is lost."""
        self.lease.check(atomic)
        return atomic

    async def _try(self) -> bool:
        """Write the record only if the caller is served at once."""
        attempt, room = self._writing(), min(self._permits, MAX_CALLERS)
        if room == 1:
            attempt.check_range(self._prefix, exists=False)
        else:
            attempt.check_range(self._prefix, exists=True, fewer_than=room)
        result = await self._commit(attempt.otherwise())
        if result is None:  # The caller may have a place already.
            return not await self._attempt()
        if result.succeeded:
            self.lease.keep()
        elif self._permits > MAX_CALLERS:
            raise self._too_many()
        return result.succeeded

    async def _line_up(self, wait_seconds: float | None) -> bool:
        """Write the record, and wait for the turn of the caller."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        ahead = await self._attempt()
        last_try_seconds = _LAST_TRY_SECONDS + 2 * (loop.time() - began)
        if not ahead or not await self._wait(ahead, wait_seconds):
            return True
        return wait_seconds is not None and await self._try_last(last_try_seconds)

    async def _try_last(self, timeout: float) -> bool:
        """End the waiting: write the record if the caller is served, and otherwise delete it."""
        self.lease.stop()
        attempt, key, created = self._writing(), self.lease.key, self._created
        attempt.check(key, created_revision=created)
        if self._permits == 1:
            attempt.check_range(self._prefix, created_revision=created - 1, compare=">")
        else:
            attempt.check_range(
                self._prefix, created_revision=created, compare="<", fewer_than=self._permits
            )
        with suppress(KvorumError):  # `leave` outlasts an outage.
            result = await self._commit(attempt.otherwise().delete(key), timeout)
            if result is not None:
                self._may_exist = result.succeeded
                if result.succeeded:
                    self.lease.keep()
                    return True
        return False

    async def _wait(self, ahead: Sequence[str], wait_seconds: float | None) -> Sequence[str]:
        """Try again whenever the caller may be served. Returns the keys ahead at the end."""
        waiting = asyncio.timeout(wait_seconds)
        try:
            async with waiting:
                while ahead:
                    async with self.lease.until_lost():
                        await self._wait_for_turn(ahead)
                    if self.lease.is_replaced:
                        break
                    ahead = await self._attempt()
        except TimeoutError:
            if not waiting.expired():
                raise
        return ahead

    async def _wait_for_turn(self, ahead: Sequence[str]) -> None:
        """Return when so many callers ahead have left that this one may be served."""
        if self._permits == 1:  # Only the caller just before this one has to be watched.
            prefix, key, left = "", ahead[-1], 1
        else:
            prefix, key, left = self._prefix, None, len(ahead) - self._permits + 1
        watch = self._kv.watch(prefix, key=key, since=self.token, puts=False, keys_only=True)
        with suppress(Compacted):
            async with watch, supervised(watch):
                while left:
                    if (change := await next_change(watch, self._read_at)) is not None:
                        left -= change.key in ahead
                    elif await self._has_one_left(ahead[-self._permits :]):
                        return

    async def _has_one_left(self, keys: Sequence[str]) -> bool:
        """Return whether one of these callers has left. If none has, plan the next read."""
        reading = self._kv.atomic()
        for key in keys:
            reading.get(key, type="bytes")
        try:
            result = await reading.commit()
        except KvorumError:  # Like the watch, the caller outlasts an outage.
            self._read_at = read_time_after(0)
            return False
        if None in result.results:
            return True
        self._read_at = read_time(result.results, result.at)
        return False

    async def _attempt(self, metadata: bytes | None = None) -> Sequence[str]:
        """Write the record. Returns the keys of the callers ahead: none if this one is served."""
        self.lease.stop()
        callers, now = await self._write(metadata)
        self.lease.keep()
        ordered = in_order(callers)
        keys = [entry.key for entry in ordered]
        position = keys.index(self.lease.key) if callers.complete else MAX_CALLERS
        if position >= MAX_CALLERS:  # Those that wait already are not refused.
            raise self._too_many()
        self._created = ordered[position].created_revision
        if position < self._permits:
            return []
        self._read_at = read_time(ordered[position - self._permits : position], now)
        return keys[:position]

    def _too_many(self) -> LimitExceeded:
        return LimitExceeded(
            f"more than {MAX_CALLERS:,} callers wait for {self._prefix!r}",
            limit="MAX_CALLERS",
            maximum=MAX_CALLERS,
            actual=MAX_CALLERS + 1,
        )

    async def _write(self, metadata: bytes | None) -> tuple[Page[Any], datetime]:
        """Write the record, and read the keys of all records and the time at the same revision.

        Raises DeadlineExceeded if each answer comes after the record has expired.
        """
        for _ in range(_ATTEMPTS):
            attempt = self._writing(metadata)
            attempt.list(self._prefix, limit=2 * MAX_CALLERS, keys_only=True)
            if (result := await self._commit(attempt)) is not None:
                return result.results[1], result.at
        raise DeadlineExceeded("the store needs more time for an answer than the ttl allows")

    def _writing(self, metadata: bytes | None = None) -> Atomic:
        attempt = self._kv.atomic()
        self.lease.write_to(attempt, metadata=metadata)
        return attempt

    async def _commit(self, attempt: Atomic, timeout: float | None = None) -> AtomicResult | None:
        """Commit a write of the record. Returns None if the answer is lost, or comes too late."""
        existed, self._may_exist = self._may_exist, True
        try:
            result = await attempt.commit(timeout=timeout)
        except ResultForgotten:
            return None
        except KvorumError as error:
            self._may_exist = existed or error.maybe_applied
            raise
        if not result.succeeded:
            self._may_exist = existed
        elif self.is_held:
            self.token = result.revision
        else:
            return None
        return result


def permits_of(caller: Entry[Any]) -> int | None:
    """The number of permits in the key of a caller. Only semaphores store it, and not all do."""
    parts = caller.key.split(":")[3:]
    return int(parts[0]) if parts and _PERMITS.fullmatch(parts[0]) else None


def divide[T](
    callers: Iterable[tuple[Entry[Any], T]], permits: int
) -> tuple[tuple[T, ...], tuple[T, ...]]:
    """Divide ordered callers into served and waiting ones. `permits` is for keys without them."""
    served, waiting = list[T](), list[T]()
    for position, (entry, caller) in enumerate(callers):
        (served if position < (permits_of(entry) or permits) else waiting).append(caller)
    return tuple(served), tuple(waiting)


def in_order(callers: Page[Any]) -> list[Entry[Any]]:
    """The records of callers in the order in which they are served."""
    return sorted(callers.entries, key=lambda entry: entry.created_revision)


async def read_callers(kv: KV, prefix: str, timeout: float | None) -> list[Entry[Any]]:
    """The records of all callers in the order in which they are served."""
    return in_order(await kv.list(prefix, limit=2 * MAX_CALLERS, type="bytes", timeout=timeout))


def owner_of(caller: Entry[bytes]) -> str:
    """Return the owner in the record of a caller, or its key if another program has named none."""
    with suppress(DecodeError, LookupError, TypeError):
        owner: str | None = decode_value(caller.value, JSON, caller.key)["owner"]
        if owner is not None:
            return owner
    return caller.key
