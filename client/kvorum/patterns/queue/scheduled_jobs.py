"""Adds, replaces and ends scheduled jobs. The keys are in layout.py.

Rules of this file:

- A scheduled job keeps its ID, and a run that is due or waits for another attempt keeps its place.
- The record of a running job is not changed, because its worker writes the record back at the end
  of the attempt. The change waits in a *replacement*: a job record under another key. A replacement
  without a schedule ends the job.
- The worker applies the replacement after the attempt. If it dies first, the next worker that reads
  the places or takes the job does so.
"""

from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from kvorum import keys
from kvorum.atomic import Atomic
from kvorum.entry import Entry
from kvorum.errors import Conflict, InvalidArgument, UniqueViolation
from kvorum.kv import KV
from kvorum.patterns.queue.damage import bury_record
from kvorum.patterns.queue.layout import DAMAGE, JobPlace, QueueKeys, damaged, urgency
from kvorum.patterns.queue.records import (
    JobRecord,
    Located,
    delete_job,
    key_in_use,
    locate,
    new_id,
    write_job,
)
from kvorum.patterns.queue.schedules import Schedule
from kvorum.toolkit import Deadline


class ScheduledJobs:
    """The scheduled jobs of one queue. An object serves one call."""

    def __init__(self, kv: KV, queue_keys: QueueKeys, deadline: Deadline) -> None:
        self._kv = kv
        self._keys = queue_keys
        self._deadline = deadline

    async def put(self, key: str, value: bytes, schedule: Schedule) -> str:
        """Add or replace the job with this key, and return its ID."""
        while True:
            entry, now = await self.with_key(key)
            with suppress(Conflict, UniqueViolation):  # Another process was faster.
                if entry is None:
                    due, adding = schedule.next_run(now), self._kv.atomic()
                    place = JobPlace("later", urgency(0), keys.time(due), 0, new_id())
                    job = JobRecord(value, place, key, schedule)
                    write_job(adding, self._keys, job, delay=due - now)
                    await adding.commit(timeout=self._deadline.left())
                    return place.job
                if JobRecord.read(entry).schedule is None:
                    break
                found = await self._locate(entry, now)
                known = JobRecord.read(found.replacement or entry)
                is_known = (known.value, known.schedule) == (value, schedule)
                if not is_known or (found.replacement and found.place):
                    await self._change(found, value, schedule, found.at)
                return known.place.job
            await self._deadline.back_off()
        raise key_in_use(self._keys, key, entry.key, "nothing was scheduled")

    async def with_key(self, key: str) -> tuple[Entry[bytes] | None, datetime]:
        """Return the record of the job with this key, and the time of the store."""
        page = await self._kv.list(
            index=self._keys.index, value=key, limit=1, type="bytes", timeout=self._deadline.left()
        )
        assert page.at is not None  # noqa: S101 - only pages of transactions have no time
        return next(iter(page), None), page.at

    async def end(self, entry: Entry[bytes]) -> bool:
        """End the schedule of a job.

        Return False if it was ended before. Raises `Conflict` if the job has changed in the
        meantime.
        """
        found = await locate(self._kv, self._keys, entry, self._deadline.left())
        await self._change(found, b"", None, found.at)
        return JobRecord.read(found.replacement or entry).schedule is not None

    async def apply_replacement(self, job: str) -> None:
        """Apply the pending replacement of a scheduled job.

        This does nothing if the job has none, if it is running, or if another process is faster.
        """
        key = self._keys.replacements + job
        page = await self._kv.list(key, limit=1, type="bytes", timeout=self._deadline.left())
        if not page.entries or page.entries[0].key != key or page.at is None:
            return
        entry = await self._kv.get(
            self._keys.jobs + job, type="bytes", timeout=self._deadline.left()
        )
        if entry is None:  # The replacement has outlived its job.
            await self._kv.delete(key, timeout=self._deadline.left())
            return
        try:
            found = await self._locate(entry, page.at)
            if found.place is not None and found.replacement is not None:
                new = JobRecord.read(found.replacement)
                await self._change(found, new.value, new.schedule, found.replacement.updated_at)
        except Conflict, InvalidArgument:  # This machine may lack the time zone.
            return
        except (*DAMAGE, UniqueViolation) as cause:
            [wrong], error = page.entries, damaged(key, f"it cannot be applied: {cause}")
            burying = self._kv.atomic().check(key, revision=wrong.revision).delete(key)
            await bury_record(burying, self._keys, wrong, new_id(), error)

    async def _locate(self, entry: Entry[bytes], now: datetime) -> Located:
        """Call `locate`, and advance the time in its result to at least `now`.

        `locate` knows only the time of the last write. In an idle store, it can be hours old.
        """
        found = await locate(self._kv, self._keys, entry, self._deadline.left())
        return replace(found, at=max(found.at, now))

    async def _change(
        self, found: Located, value: bytes, schedule: Schedule | None, since: datetime
    ) -> None:
        """Let the job follow the schedule from this time on. None ends the job."""
        job, changing = JobRecord.read(found.entry), self._kv.atomic()
        found.check(changing, self._keys)
        changing.use_headroom()  # This adds no job, and workers take none before a replacement.
        replacement = self._keys.replacements + job.place.job
        if schedule is None and not found.is_held:
            delete_job(changing, self._keys, found.entry)
            changing.delete(replacement)
        elif schedule is None or found.place is None:
            metadata = JobRecord(value, job.place, job.key, schedule).metadata()
            changing.put(replacement, value, metadata=metadata, type="bytes")
        else:
            waiting = replace(job, value=value, place=found.place)
            self._reschedule(changing, found, waiting, schedule, since)
            changing.delete(replacement)
        await changing.commit(timeout=self._deadline.left())

    def _reschedule(
        self, atomic: Atomic, found: Located, job: JobRecord, schedule: Schedule, since: datetime
    ) -> None:
        """Write a job that is not running."""
        # The record was written at the end of the last run. Times during that run are left out.
        due = schedule.next_run(max(since, found.entry.updated_at))
        planned = keys.parse_time(job.place.due)
        is_owed = planned <= since or job.place.attempts > 0 or job.first_due is not None
        if schedule == job.schedule or planned == due or (is_owed and planned < due):
            write_job(atomic, self._keys, replace(job, schedule=schedule))
            return
        atomic.delete(f"{self._keys.places}{job.place}").delete(f"{self._keys.holds}{job.place}")
        place = replace(job.place, area="later", time=keys.time(due))
        moved = replace(job, schedule=schedule, place=place, first_due=None)
        write_job(atomic, self._keys, moved, delay=due - found.at)
