"""Lets the transaction that finishes a job of a group admit the next one.

This saves the round trips of a changed group (groups.py). While a job runs, its worker reads the
jobs that follow it. If that read is late or outdated, the worker marks the group as changed.

Only groups that run one job at a time are handled here.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from kvorum.atomic import Atomic
from kvorum.errors import KvorumError
from kvorum.kv import KV
from kvorum.patterns.queue.groups import admit, first_place_in, ready_time
from kvorum.patterns.queue.layout import JobPlace, QueueKeys
from kvorum.patterns.queue.listing import read_jobs
from kvorum.patterns.queue.records import MAX_COPY_BYTES, JobRecord

_FIRST_JOBS: Final = 4
_MAX_JOBS: Final = 32
"""How many jobs of a group are read at once. The number grows while one worker runs them."""
_MAX_GROUPS: Final = 64


@dataclass(frozen=True, slots=True)
class Successor:
    """A job that was behind when it was read."""

    job: JobRecord
    revision: int
    number: int
    """Its entry in the line."""

    def admit_in(self, kv: KV, atomic: Atomic, queue_keys: QueueKeys) -> JobPlace:
        """Add the checks and writes that admit the job. Return its new place."""
        behind = self.job.place
        atomic.check(queue_keys.jobs + behind.job, revision=self.revision)
        atomic.check(f"{queue_keys.holds}{behind}", exists=False)
        atomic.check(queue_keys.paused + behind.group, exists=False)
        return admit(kv, atomic, queue_keys, self.job, self.number, None)


@dataclass(slots=True)
class _Ahead:
    """What a worker has read of one line."""

    jobs: dict[int, Successor]
    count: int = _FIRST_JOBS
    """How many jobs the next read asks for."""
    reading: asyncio.Task[None] | None = None


class Successors:
    """The jobs that follow those of one worker."""

    def __init__(self, kv: KV, queue_keys: QueueKeys) -> None:
        self._kv = kv
        self._keys = queue_keys.grouped
        self._groups: dict[str, _Ahead] = {}
        """The group that was used last is at the end."""

    def read_ahead(self, taken: JobRecord) -> None:
        """Begin to read the jobs after a job that was taken, unless enough of them are known."""
        place = taken.place
        # The first job of a line is often its only one. Large jobs would fill the memory.
        if place.number < 2 or len(taken.value) > MAX_COPY_BYTES:
            return
        ahead = self._groups[place.group] = self._groups.pop(place.group, _Ahead({}))
        if len(self._groups) > _MAX_GROUPS:
            del self._groups[next(iter(self._groups))]
        if ahead.reading is not None and not ahead.reading.done():
            return
        if place.number + 1 not in ahead.jobs:
            ahead.jobs, ahead.count = {}, _FIRST_JOBS
        elif place.number + 2 in ahead.jobs:
            return
        else:
            ahead.count = min(2 * ahead.count, _MAX_JOBS)
        ahead.reading = asyncio.create_task(self._read(ahead, place))

    def pop(self, place: JobPlace) -> Successor | None:
        """Return the job after the one from this place, if it is known."""
        ahead = self._groups.get(place.group)
        return None if ahead is None else ahead.jobs.pop(place.number + 1, None)

    def forget(self, group: str | None = None) -> None:
        """Drop what was read of one group, or of all."""
        for name in list(self._groups) if group is None else [group]:
            if (ahead := self._groups.pop(name, None)) and ahead.reading is not None:
                ahead.reading.cancel()

    async def _read(self, ahead: _Ahead, place: JobPlace) -> None:
        first = place.number + 1 + (place.number + 1 in ahead.jobs)
        start, end = (
            self._keys.line_entry(replace(place, number=number))
            for number in (first, first + ahead.count)
        )
        with suppress(KvorumError, ValueError):  # The worker that looks at the mark handles it.
            entries = await self._kv.list(start=start, end=end, limit=ahead.count, type="bytes")
            places = [(int(one.key.rpartition(":")[2]), first_place_in(one)) for one in entries]
            if named := [(number, behind) for number, behind in places if behind is not None]:
                ahead.jobs |= await self._read_jobs(named)

    async def _read_jobs(self, named: Sequence[tuple[int, JobPlace]]) -> dict[int, Successor]:
        records = await read_jobs(self._kv, self._keys, [behind.job for _, behind in named])
        found, now = {}, ready_time(self._kv)
        for (number, behind), record in zip(named, records, strict=False):
            if record is None or len(record.value) > MAX_COPY_BYTES or behind.time >= now:
                continue
            if (job := JobRecord.read(record)).place == behind:
                found[number] = Successor(job, record.revision, number)
        return found
