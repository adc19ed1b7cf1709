"""Lets the jobs of groups advance to the places from which workers take them.

A new job joins the *line* of its group, which the store numbers in the order of the commits. The
job waits at a place *behind* the others. A worker *admits* it by moving it to a ready or a delayed
place. From there it is taken, retried and finished like any job. It leaves the line when it is
finished, dead or deleted. The keys are in layout.py.

Rules of this file:

- A job is admitted if all jobs before it in the line are running, and are fewer than the worker's
  `group_concurrency`. It gets the current time, so the groups take turns.
- Whatever may let a job advance also marks its group as *changed*, in the same transaction. That
  needs no read and no check, so it never makes `put_to` or `Job.finish` fail.
- Workers look only at changed groups, many at a time. The transaction that deletes the mark checks
  all that the decision depends on. So no change is missed, and other groups cost nothing.
- No job of a paused group is admitted. One that was admitted earlier is moved behind again by the
  worker that wants to take it (taken_job.py).
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final

from kvorum import keys
from kvorum.atomic import Atomic
from kvorum.entry import Entry, Page
from kvorum.errors import DecodeError, InvalidArgument, LimitExceeded
from kvorum.kv import KV
from kvorum.patterns.queue.damage import bury_record
from kvorum.patterns.queue.layout import DAMAGE, JobPlace, QueueKeys
from kvorum.patterns.queue.listing import read_jobs
from kvorum.patterns.queue.records import JobRecord, distinct, write_job
from kvorum.patterns.shared.arguments import check_type
from kvorum.toolkit import enter_event_loop
from kvorum.toolkit._inner import gather_or_cancel
from kvorum.toolkit._moved_time import moved_time
from kvorum.watching import Changes

_MAX_CONCURRENCY: Final = 100
_BATCH_STEPS: Final = 900
"""The checks and writes of one transaction, apart from those for `_TRIMMED_ENTRIES`."""
_STEPS_OF_GROUP: Final = 7
"""Each job that may run at once needs up to two more."""
_TRIMMED_ENTRIES: Final = 50
"""So many more entries are read after some have belonged to cancelled jobs."""


def check_concurrency(count: int) -> int:
    if not 1 <= check_type("group_concurrency", count, int, "an int") <= _MAX_CONCURRENCY:
        raise InvalidArgument(
            f"group_concurrency is an int from 1 to {_MAX_CONCURRENCY}, not {count}"
        )
    return count


@dataclass(slots=True)
class _Member:
    """An entry of a line, and what is known about its job."""

    entry: Entry[bytes]
    first_place: JobPlace | None
    """None if the job was deleted while it ran, or if the entry is damaged."""
    record: Entry[bytes] | None = None
    job: JobRecord | None = None
    """None if the job has left the line."""
    waits_at: str | None = None
    """The key of its place, if it is admitted and not running."""
    delay: timedelta | None = None
    """What remains of the delay of a job that is behind."""

    @property
    def number(self) -> int:
        return int(self.entry.key.rpartition(":")[2])


@dataclass(frozen=True, slots=True)
class _Line:
    """The first entries of a changed group."""

    group: str
    members: list[_Member]
    state: Entry[bytes] | None
    is_complete: bool
    is_paused: bool


class Groups:
    """Admits jobs for the workers of one `Search`."""

    def __init__(self, kv: KV, queue_keys: QueueKeys, concurrency: int) -> None:
        self.concurrency: Final = concurrency
        self._kv = kv
        self._keys = queue_keys.grouped
        self._max_batch: Final = _BATCH_STEPS // (_STEPS_OF_GROUP + 2 * concurrency)
        self._batch = self._max_batch
        """How many groups are handled at a time. It shrinks after a conflict."""
        self._after = ""
        """The last mark of the previous batch, if more follow. So busy groups starve no others."""
        self._is_trimming = False
        self._settled = 0
        """All marks up to this revision have been handled."""

    def are_changed(self, changes: Changes[None]) -> bool:
        """Whether a watch reports a mark that may still exist."""
        return changes.revision > self._settled and any(
            change.kind == "put" and change.key.startswith(self._keys.changed) for change in changes
        )

    async def advance(self) -> bool:
        """Handle one batch of changed groups. Return False if more of them may remain."""
        prefix, after = self._keys.changed, self._after
        marks = await self._kv.list(
            start=f"{after}\0" if after else prefix,
            end=f"{prefix[:-1]};",
            limit=self._batch,
            keys_only=True,
        )
        is_done = True
        if marks.entries:
            lines = await self._read_lines(marks.entries)
            writing = self._kv.atomic().use_headroom()
            self._is_trimming = False
            for mark, line in zip(marks, lines, strict=False):
                if self._plan(writing, line):
                    writing.delete(mark.key)
                else:
                    is_done = False
            if not await _commit(writing, can_shrink=len(lines) > 1):
                self._batch = max(len(lines) // 2, 1)
                return False
            self._batch = min(self._batch * 2, self._max_batch)
            is_done &= len(lines) == len(marks)
        self._after = "" if marks.complete else marks.entries[-1].key
        if after or not (is_done and marks.complete):
            return False
        self._settled = marks.revision
        return True

    async def _read_lines(self, marks: Sequence[Entry[None]]) -> list[_Line]:
        """Read the lines with their jobs. If these are large, leave out the last lines."""
        groups = [mark.key.removeprefix(self._keys.changed).partition(":")[0] for mark in marks]
        limit = self.concurrency + (_TRIMMED_ENTRIES // len(groups) if self._is_trimming else 0)
        reading = self._kv.atomic().list(f"{self._keys.holds}behind:", limit=1, keys_only=True)
        for group in groups:
            reading.list(self._keys.line(group), limit=limit, type="bytes")
            reading.get(self._keys.paused + group, type="bytes")
        delays, *results = (await reading.commit()).results
        lines = list(map(_line_of, groups, results[::2], results[1::2], strict=True))
        lines = await self._read_jobs(lines)
        members = [member for line in lines for member in line.members]
        if self.concurrency > 1:
            await self._find_waiting(members)
        if delays.entries:
            await enter_event_loop()
            await gather_or_cancel(map(self._read_delay, members))
        return lines

    async def _read_jobs(self, lines: list[_Line]) -> list[_Line]:
        named = [
            (position, member, member.first_place.job)
            for position, line in enumerate(lines)
            for member in line.members
            if member.first_place is not None
        ]
        while named:
            records = await read_jobs(self._kv, self._keys, [job for _, _, job in named])
            for (_, member, _), record in zip(named, records, strict=False):
                if record is not None:
                    await self._decode(member, record)
            named = named[len(records) :]
            if named and (position := named[0][0]):
                return lines[:position]
        return lines

    async def _decode(self, member: _Member, record: Entry[bytes]) -> None:
        try:
            job = JobRecord.read(record)
        except DecodeError as error:
            burying = self._kv.atomic().check(record.key, revision=record.revision)
            name = record.key.removeprefix(self._keys.jobs)
            await bury_record(burying, self._keys, record, name, error)
            return
        if job.place == member.first_place or job.place.number == member.number:
            member.record, member.job = record, job

    async def _find_waiting(self, members: list[_Member]) -> None:
        places = [
            (member, f"{self._keys.places}{place}")
            for member in members
            if member.job is not None and member.job.place.area != "behind"
            for place in {member.job.place, member.job.place.ready}
        ]
        if places:
            reading = self._kv.atomic()
            for _, key in places:
                reading.get(key, type="bytes")
            for (member, key), found in zip(places, (await reading.commit()).results, strict=True):
                if found is not None:
                    member.waits_at = key

    async def _read_delay(self, member: _Member) -> None:
        if member.job is not None and member.job.place.area == "behind":
            seconds = await self._kv.ttl(f"{self._keys.holds}{member.job.place}")
            member.delay = timedelta(seconds=seconds) if seconds else None

    def _plan(self, writing: Atomic, line: _Line) -> bool:
        """Add the checks and writes for a group. Return False if more entries must be read."""
        running = 0
        for member in line.members:
            entry, record, job = member.entry, member.record, member.job
            writing.check(entry.key, revision=entry.revision)
            if record is not None and job is not None:
                writing.check(record.key, revision=record.revision)
                if job.place.area == "behind":
                    self._admit(writing, member, job, is_paused=line.is_paused)
                    return True
                if member.waits_at is not None:
                    writing.check(member.waits_at, exists=True)
                    return True
            elif entry.value != b"null":  # The job was cancelled.
                writing.delete(entry.key)
                if member.first_place is not None:
                    writing.delete(f"{self._keys.places}{member.first_place}")
                self._is_trimming = True
                continue
            running += 1
            if running == self.concurrency:
                return True
        if line.is_complete:
            state = f"{self._keys.line(line.group)}state"
            writing.check(state, revision=0 if line.state is None else line.state.revision)
            if not running:
                writing.delete(state)
        return line.is_complete

    def _admit(self, writing: Atomic, member: _Member, job: JobRecord, *, is_paused: bool) -> None:
        behind = job.place
        if is_paused:
            writing.check(self._keys.paused + behind.group, exists=True)
            return
        writing.delete(f"{self._keys.places}{behind}")
        if member.delay is None:
            now = keys.time(distinct(datetime.now(UTC) + moved_time(self._kv).ahead()))
            place = replace(behind, area="ready", time=now, number=member.number)
        else:
            writing.delete(f"{self._keys.holds}{behind}")
            place = replace(behind, area="later", number=member.number)
        admitted = replace(job, place=place, first_due=job.due)
        write_job(writing, self._keys, admitted, delay=member.delay)


def _line_of(group: str, page: Page[bytes], pause: Entry[bytes] | None) -> _Line:
    members, state = [], None
    for entry in page:
        if entry.key.endswith(":state"):
            state = entry
        elif entry.key.rpartition(":")[2].isdecimal():
            members.append(member := _Member(entry, None))
            with suppress(*DAMAGE):
                member.first_place = JobPlace.parse(json.loads(entry.value))
    return _Line(group, members, state, page.complete, pause is not None)


async def _commit(writing: Atomic, *, can_shrink: bool) -> bool:
    """Return False after a conflict, or if the jobs are too large for one transaction."""
    try:
        return (await writing.otherwise().commit()).succeeded
    except LimitExceeded:
        if can_shrink:
            return False
        raise
