"""Replaces the job that has a key, for `Queue.debounce`.

A job that waits is deleted. A running job passes its key to the new job, which *follows* it: a
worker that takes the new job too early puts it back. So the worker of the running job needs to know
nothing, and can have any version. If the running job fails, its worker deletes it (taken_job.py).

Further rules of this file:

- A job that is about to be put back has not begun, so it is deleted like one that waits. Otherwise,
  frequent calls would pile up jobs behind a slow one.
- A job that has reached its `max_delay` only gets the new value. Otherwise, each call would send it
  to the end of its queue or group.
- The calls of one store take turns. A call writes the newest value of all that wait, and so
  completes them too.
- A call that loses against that of another process counts as the earlier one, and is complete.
  This holds only if it began before the read. Otherwise, the winner may have returned before it.
"""

from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Final
from weakref import WeakValueDictionary

from kvorum import keys
from kvorum.atomic import Atomic
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import Conflict, InvalidArgument, KvorumError, UniqueViolation
from kvorum.kv import KV
from kvorum.patterns.queue.layout import JobPlace, QueueKeys
from kvorum.patterns.queue.records import (
    JobRecord,
    Located,
    delete_job,
    distinct,
    locate,
    new_id,
    refuse_schedule,
    write_job,
)
from kvorum.patterns.queue.scheduled_jobs import ScheduledJobs
from kvorum.toolkit import Deadline, store_identity, take_turn
from kvorum.toolkit._inner import PerProcess
from kvorum.toolkit._moved_time import moved_time

_MIN_PAUSE: Final = timedelta(seconds=0.2)
_MAX_PAUSE: Final = timedelta(seconds=10)


@dataclass(slots=True, eq=False)
class Call:
    """The checked arguments of `Queue.debounce`."""

    value: bytes
    delay: timedelta
    max_delay: timedelta | None
    urgency: str
    group: str
    """Empty if the job stays in the group of the replaced one."""
    job: str | None = None
    """The result, when this or a later call has written a job."""


@dataclass(slots=True, weakref_slot=True)
class _Burst:
    """The calls with one store and key that have not returned yet."""

    name: str = field(default_factory=new_id)
    """The `last_call` of each job that they write begins with it."""
    calls: list[Call] = field(default_factory=list)


_bursts: Final = PerProcess(WeakValueDictionary[Hashable, _Burst])


async def debounce(kv: KV, queue_keys: QueueKeys, key: str, call: Call, deadline: Deadline) -> str:
    name = f"{queue_keys.index}:{key}"
    burst = _bursts.get().setdefault((store_identity(kv), name), _Burst())
    burst.calls.append(call)
    try:
        async with take_turn(kv, name, deadline.left()):
            return await _Writer(kv, queue_keys, key, burst, deadline).complete(call)
    finally:
        burst.calls.remove(call)


@dataclass(frozen=True, slots=True)
class _Writer:
    kv: KV
    queue_keys: QueueKeys
    key: str
    burst: _Burst
    deadline: Deadline

    async def complete(self, own: Call) -> str:
        while own.job is None:
            earlier = self.burst.calls.copy()
            entry = await self._find()
            calls = [call for call in self.burst.calls.copy() if call.job is None]
            if own not in calls:  # Another call has written the job.
                continue
            group = next((call.group for call in reversed(calls) if call.group), "")
            job = await self._write(replace(calls[-1], group=group), entry)
            if job is None:
                job, calls = self._winner(entry, await self._find(), group), earlier
            for call in calls:
                call.job = call.job or job
            if job is None:
                await self.deadline.back_off()
        return own.job

    async def _find(self) -> Entry[bytes] | None:
        return (await ScheduledJobs(self.kv, self.queue_keys, self.deadline).with_key(self.key))[0]

    def _winner(
        self, seen: Entry[bytes] | None, now: Entry[bytes] | None, group: str
    ) -> str | None:
        """Return the job that another process has debounced since the earlier read."""
        job = None if now is None else JobRecord.read(now)
        if job is None or job.last_call is None or job.last_call.startswith(self.burst.name):
            return None
        is_new = seen is None or JobRecord.read(seen).last_call != job.last_call
        return job.place.job if is_new and group in ("", job.place.group) else None

    async def _write(self, call: Call, entry: Entry[bytes] | None) -> str | None:
        """Replace the job with this record. None if it has changed, or another has the key."""
        with suppress(Conflict, UniqueViolation):
            atomic = self.kv.atomic()
            job = await self._plan(atomic, call, entry)
            await atomic.commit(timeout=self.deadline.left())
            return job
        return None

    async def _plan(self, atomic: Atomic, call: Call, entry: Entry[bytes] | None) -> str:
        now = distinct(datetime.now(UTC) + moved_time(self.kv).ahead())
        first, follows, group, token = now, None, call.group, self.burst.name + new_id()
        if entry is not None:
            refuse_schedule(old := JobRecord.read(entry))
            found = await locate(self.kv, self.queue_keys, entry, self.deadline.left())
            found.check(atomic, self.queue_keys)
            group = group or old.place.group
            if await self._has_begun(atomic, old, found):
                follows = old.place.job
                metadata = replace(old, key=None, passed_key=self.key).metadata()
                atomic.put(entry.key, entry.value, metadata=metadata, type="bytes")
            else:
                follows, first = old.follows, _first_call(old, now)
                is_due = call.max_delay is not None and first + call.max_delay <= now
                if is_due and _can_stay(old, found, group, now):
                    self._rewrite(atomic, replace(old, value=call.value, last_call=token), found)
                    return old.place.job
                delete_job(atomic, self.queue_keys, entry)
        due = now + call.delay
        if call.max_delay is not None:
            due = max(min(due, first + call.max_delay), now)
        place = JobPlace(
            "later" if due > now else "ready", call.urgency, keys.time(due), 0, new_id()
        )
        job = JobRecord(
            call.value,
            replace(place, area="behind", group=group) if group else place,
            self.key,
            follows=follows,
            first_call=keys.time(first),
            last_call=token,
        )
        write_job(atomic, self.queue_keys, job, delay=due - now or None)
        return place.job

    async def _has_begun(self, atomic: Atomic, job: JobRecord, found: Located) -> bool:
        """Whether a worker runs the job. Add the checks for a job that was taken too early."""
        if found.place is not None:
            return False
        timeout = self.deadline.left()
        if job.follows is None or not await is_too_early(self.kv, self.queue_keys, job, timeout):
            return True
        atomic.check(self.queue_keys.jobs + job.follows, exists=True)
        atomic.check(self.queue_keys.dead + job.follows, exists=False)
        return False

    def _rewrite(self, atomic: Atomic, job: JobRecord, found: Located) -> None:
        """Write a waiting job at the same place, and drop its copy there."""
        unique = [IndexEntry(self.queue_keys.index, self.key, unique=True)]
        record, metadata = found.entry.key, job.metadata()
        atomic.put(record, job.value, metadata=metadata, index_entries=unique, type="bytes")
        if job.place.area != "behind":
            atomic.put(f"{self.queue_keys.of(job.place).places}{found.place}", None, type="json")


def _first_call(job: JobRecord, now: datetime) -> datetime:
    with suppress(InvalidArgument):
        return now if job.first_call is None else keys.parse_time(job.first_call)
    return now


def _can_stay(job: JobRecord, found: Located, group: str, now: datetime) -> bool:
    return found.place is not None and group == job.place.group and job.due <= keys.time(now)


async def is_too_early(
    kv: KV, queue_keys: QueueKeys, job: JobRecord, timeout: float | None = None
) -> bool:
    """Whether a taken job follows one that is neither finished nor dead, or was replaced since."""
    if job.follows is None:
        return False
    reading = kv.atomic().get(queue_keys.dead + job.follows, type="bytes")
    for one in (job.follows, job.place.job):
        reading.list(queue_keys.jobs + one, limit=1, keys_only=True)
    dead, followed, own = (await reading.commit(timeout=timeout)).results
    return not own.entries or (bool(followed.entries) and dead is None)


async def follows(kv: KV, record: str, job: str) -> bool:
    """Whether the job with this record follows the one with this ID. False after an error."""
    with suppress(KvorumError):
        entry = await kv.get(record, type="bytes")
        return entry is not None and JobRecord.read(entry).follows == job
    return False


def pause_after(waited: timedelta) -> timedelta:
    """How long a job is put back. The pause grows, so that a long wait needs few writes."""
    return min(max(waited / 4, _MIN_PAUSE), _MAX_PAUSE)
