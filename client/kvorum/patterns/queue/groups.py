"""Lets the jobs of groups advance to the places from which workers take them.

A new job joins the *line* of its group, which the store numbers in the order of the commits. The
job waits at a place *behind* the others. A worker *admits* it by moving it to a ready or a delayed
place. From there it is taken, retried and finished like any job. It leaves the line when it is
finished, dead or deleted. The keys are in layout.py.

Rules of this file:

- A job is admitted if the jobs before it in the line are fewer than the worker's
  `group_concurrency`, and if each of them is running, is delayed, or waits for a retry. It gets the
  current time, so the groups take turns.
- Whatever may let a job advance also marks its group as *changed*, in the same transaction. That
  needs no read and no check, so it never makes `put_to` or `Job.finish` fail. The exception is a
  worker that finishes a job and knows the next one: it admits this job itself (successors.py).
- Workers look only at changed groups, many at a time. The transaction that deletes the mark checks
  all that the decision depends on. So no change is missed, and other groups cost nothing.
- No job of a paused group is admitted. One that was admitted earlier is moved behind again by the
  worker that wants to take it (taken_job.py).
"""

import json
import math
from asyncio import get_running_loop
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import batched, islice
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
_SPAN_ENTRIES: Final = 200
"""The numbers that a list of a line covers at first. It is more than a list returns."""
_MAX_SPANS: Final = 10_000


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
    """The key of its place, if it is ready, and no worker has taken it yet."""
    delay: timedelta | None = None
    """What remains of the delay of a job that is behind."""

    @property
    def number(self) -> int:
        return int(self.entry.key.rpartition(":")[2])


@dataclass(frozen=True, slots=True)
class _Span:
    """The numbers among which the first entries of a line are.

    A list passes the tombstones in its range. So it begins where the last one has found the first
    entry, and it has an end: an earlier line of the group may have had much higher numbers. It also
    covers the number before `first`, to notice that a restore has brought entries back.
    """

    created: int
    """The revision at which the line has begun."""
    first: int
    end: int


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
        self._reported: dict[str, tuple[int, float]] = {}
        """The marks that the watch has reported: their revisions, and since when they wait."""
        self._spans: dict[str, _Span] = {}
        """For old lines. The line that was read last is at the end."""

    @property
    def reported(self) -> int:
        """How many changed groups the watch has reported."""
        return len(self._reported)

    @property
    def reported_since(self) -> float:
        """Since when the first of them waits, on the event loop's clock."""
        return next((since for _, since in self._reported.values()), math.inf)

    def apply(self, changes: Changes[None]) -> None:
        for change in changes:
            if not change.key.startswith(self._keys.changed):
                continue
            if change.kind != "put":
                self._reported.pop(change.key, None)
            elif changes.revision > self._settled:
                _, since = self._reported.get(change.key, (0, get_running_loop().time()))
                self._reported[change.key] = changes.revision, since

    def forget_reported(self) -> None:
        self._reported.clear()

    async def advance_reported(self) -> None:
        """Handle one batch of the changed groups that the watch has reported."""
        await self._handle(list(islice(self._reported, self._batch)))

    async def advance(self) -> bool:
        """Handle one batch of changed groups. Return False if more of them may remain."""
        prefix, after = self._keys.changed, self._after
        marks = await self._kv.list(
            start=f"{after}\0" if after else prefix,
            end=f"{prefix[:-1]};",
            limit=self._batch,
            keys_only=True,
        )
        is_done = await self._handle([mark.key for mark in marks]) if marks.entries else True
        if is_done is None:
            return False
        self._after = "" if marks.complete else marks.entries[-1].key
        if after or not (is_done and marks.complete):
            return False
        self._settled = marks.revision
        return True

    async def _handle(self, marks: Sequence[str]) -> bool | None:
        """Return whether all the marks were deleted. None after a conflict."""
        lines, deleted = await self._read_lines(marks), []
        writing = self._kv.atomic().use_headroom()
        self._is_trimming = False
        for mark, line in zip(marks, lines, strict=False):
            if self._plan(writing, line):
                writing.delete(mark)
                deleted.append(mark)
        if (revision := await _commit(writing, can_shrink=len(lines) > 1)) is None:
            self._batch = max(len(lines) // 2, 1)
            return None
        self._batch = min(self._batch * 2, self._max_batch)
        for mark in deleted:
            if mark in self._reported and self._reported[mark][0] <= revision:
                del self._reported[mark]
        return len(deleted) == len(marks)

    async def _list_lines(self, groups: Sequence[str], limit: int) -> tuple[list[_Line], bool]:
        """Read the first entries. Also return whether any job that is behind has a delay."""
        spans = {group: self._spans.pop(group, _Span(0, 1, _SPAN_ENTRIES)) for group in groups}
        lines: dict[str, _Line] = {}
        while True:
            reading = self._kv.atomic().list(f"{self._keys.holds}behind:", limit=1, keys_only=True)
            for group, span in spans.items():
                line = self._keys.line(group)
                start, end = f"{line}{span.first - 1:019}", f"{line}{span.end:019}"
                reading.list(start=start, end=end, limit=limit, type="bytes")
                reading.get(f"{line}state", type="bytes")
                reading.get(self._keys.paused + group, type="bytes")
            delays, *results = (await reading.commit()).results
            read, spans = zip(spans.items(), batched(results, 3, strict=True), strict=True), {}
            for (group, span), (page, state, pause) in read:
                created, last = _extent(state)
                found = _line_of(group, page, state, pause)
                first = found.members[0].number if found.members else last + 1
                if span.first > 1 and (span.created != created or first < span.first):
                    spans[group] = _Span(created, 1, last + _SPAN_ENTRIES)
                elif page.complete and last >= span.end:
                    spans[group] = _Span(created, span.first, last + _SPAN_ENTRIES)
                else:
                    lines[group] = found
                    self._remember(group, created, first)
            if not spans:
                return [lines[group] for group in groups], bool(delays.entries)

    def _remember(self, group: str, created: int, first: int) -> None:
        if first > _SPAN_ENTRIES // 2:
            self._spans[group] = _Span(created, first, first + _SPAN_ENTRIES)
            if len(self._spans) > _MAX_SPANS:
                del self._spans[next(iter(self._spans))]

    async def _read_lines(self, marks: Sequence[str]) -> list[_Line]:
        """Read the lines with their jobs. If these are large, leave out the last lines."""
        groups = [mark.removeprefix(self._keys.changed).partition(":")[0] for mark in marks]
        limit = self.concurrency + (_TRIMMED_ENTRIES // len(groups) if self._is_trimming else 0)
        lines, has_delays = await self._list_lines(groups, limit)
        lines = await self._read_jobs(lines)
        members = [member for line in lines for member in line.members]
        if self.concurrency > 1:
            await self._find_waiting(members)
        if has_delays:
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
            (member, f"{self._keys.places}{member.job.place}")
            for member in members
            if member.job is not None and member.job.place.area == "ready"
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
        """Add the checks and writes for a group. Return False if it must be read again."""
        running = 0
        for member in line.members:
            entry, record, job = member.entry, member.record, member.job
            writing.check(entry.key, revision=entry.revision)
            if record is not None and job is not None:
                writing.check(record.key, revision=record.revision)
                if job.place.area == "behind":
                    self._admit(writing, member, job, is_paused=line.is_paused)
                    # The worker that takes a ready job marks the group. Nobody does for a delay.
                    return line.is_paused or member.delay is None or running + 1 == self.concurrency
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
        if is_paused:
            writing.check(self._keys.paused + job.place.group, exists=True)
        else:
            admit(self._kv, writing, self._keys, job, member.number, member.delay)


def admit(  # noqa: PLR0917 - all of them are needed
    kv: KV, atomic: Atomic, grouped: QueueKeys, job: JobRecord, number: int, delay: timedelta | None
) -> JobPlace:
    """Move a job that is behind to where workers take it, and return this place."""
    behind = job.place
    atomic.delete(f"{grouped.places}{behind}")
    if delay is None:
        place = replace(behind, area="ready", time=ready_time(kv), number=number)
    else:
        atomic.delete(f"{grouped.holds}{behind}")
        place = replace(behind, area="later", number=number)
    write_job(atomic, grouped, replace(job, place=place, first_due=job.due), delay=delay)
    return place


def ready_time(kv: KV) -> str:
    return keys.time(distinct(datetime.now(UTC) + moved_time(kv).ahead()))


def first_place_in(entry: Entry[bytes]) -> JobPlace | None:
    """Decode an entry of a line. None if its job was deleted while it ran, or if it is damaged."""
    with suppress(*DAMAGE):
        return JobPlace.parse(json.loads(entry.value))
    return None


def _extent(state: Entry[bytes] | None) -> tuple[int, int]:
    """Return the revision at which a line has begun, and the number of its last entry."""
    if state is None:
        return 0, 0
    with suppress(*DAMAGE):
        return state.created_revision, int(json.loads(state.value)["last"])
    return state.created_revision, 0


def _line_of(
    group: str, page: Page[bytes], state: Entry[bytes] | None, pause: Entry[bytes] | None
) -> _Line:
    numbered = [entry for entry in page if entry.key.rpartition(":")[2].isdecimal()]
    members = [_Member(entry, first_place_in(entry)) for entry in numbered]
    return _Line(group, members, state, page.complete, pause is not None)


async def _commit(writing: Atomic, *, can_shrink: bool) -> int | None:
    """Return the revision. None after a conflict, or if the jobs are too large together."""
    try:
        result = await writing.otherwise().commit()
    except LimitExceeded:
        if can_shrink:
            return None
        raise
    return result.revision if result.succeeded else None
