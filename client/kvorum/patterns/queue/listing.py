"""Finds the queues of a store, and the jobs in a state. The keys are in layout.py.

Rules of this file:

- It only reads, and it decodes no value of a job.
- The cost of a page of jobs does not depend on how many jobs the queue has. The exception is
  `search_dead`, because the keys of dead jobs are not ordered by time.
- The store returns the metadata of a job only together with its value. Therefore, a page ends early
  if its jobs are large.
"""

import heapq
import json
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from types import EllipsisType
from typing import Any, Final, assert_never, get_args

from kvorum import keys, limits
from kvorum.codecs import Codec, encode_key
from kvorum.entry import Entry, UpTo
from kvorum.errors import DecodeError, InvalidArgument, InvalidCursor, ResultTooLarge
from kvorum.kv import KV
from kvorum.patterns.queue.layout import (
    BEFORE_PARKED,
    DAMAGE,
    Area,
    JobPlace,
    QueueKeys,
    damaged,
    skipping_damage,
)
from kvorum.patterns.queue.records import JobRecord, check_key
from kvorum.patterns.queue.reports import JobInfo, JobPage, JobState
from kvorum.patterns.shared.arguments import check_text
from kvorum.toolkit import Deadline, check_store
from kvorum.toolkit._inner import ENTRY_BYTES, paging, too_large

_ROOT: Final = "queue:"
_RECORDS: Final = ("dead:", "group:paused:", "hold:", "job:", "next:", "place:")
_NAME_WINDOW: Final = 20
"""The keys in one step of `queue_names`. A small queue then needs no round trip of its own."""
_WAITING_AREAS: Final[tuple[Area, ...]] = ("running", "later", "ready", "behind")
_PLACE_WINDOW: Final = 500
_MAX_PAGE_JOBS: Final = 1_000
"""One transaction reads the jobs of a page."""
_SEARCHED_JOBS: Final = 5_000
_SEARCHED_BYTES: Final = limits.MAX_RESULT_BYTES // 2
"""With `_SEARCHED_JOBS`: what one step of `search_dead` reads before it returns a cursor."""
_SEARCH_WINDOW: Final = 100
_READ_AHEAD: Final = 16
"""Whenever a search reads the keys of dead jobs again, it keeps so many times more of them."""

type _Death = tuple[int, str]
"""The revision at which a job has died, and its ID."""


async def queue_names(kv: KV, prefix: str = "") -> list[str]:
    """Return the sorted names of the queues that have jobs, and that begin with `prefix`.

    A queue with a paused group counts too. The prefix "NAME:" asks only for the queue NAME.
    The call needs up to one round trip for each queue, however many jobs it has.

    Raises:
        PermissionDenied: the user may not read all keys that begin with `queue:PREFIX`.
    """
    kv, names = check_store(kv), set()
    first = _ROOT + check_text("prefix", prefix)
    start, end = first, _end_of(first)
    while True:
        page = await kv.list(start=start, end=end, limit=_NAME_WINDOW, keys_only=True)
        for entry in page:
            name, _, record = entry.key.removeprefix(_ROOT).partition(":")
            if record.startswith(_RECORDS) and _is_name(name):
                names.add(name)
            # Skip the rest of a queue, but not keys that other programs have below `queue:`.
            start = f"{_ROOT}{name};" if record and name in names else f"{entry.key}\0"
        if page.complete or encode_key(start) >= end:
            return sorted(names)


async def read_pages[T](
    read: Callable[[int, str | None], Awaitable[JobPage[T]]],
    limit: int | None,
    cursor: str | EllipsisType | None,
) -> JobPage[T]:
    """Read pages until there are `limit` jobs, or all, and return them as one."""
    limit, cursor, _ = paging(limit, cursor)
    jobs: dict[str, JobInfo[T]] = {}  # A job can move to a later page during the call.
    damaged_keys: list[str] = []
    size = 0
    while True:
        page = await read(limit - len(jobs) - len(damaged_keys), cursor)
        size += sum(len(job.data) + ENTRY_BYTES for job in page.jobs)
        if size > limits.MAX_LIST_BYTES:
            raise too_large(len(jobs))
        jobs |= {job.id: job for job in page.jobs}
        damaged_keys += page.damaged
        cursor = page.cursor
        if cursor is None or len(jobs) + len(damaged_keys) >= limit or isinstance(limit, UpTo):
            return JobPage(tuple(jobs.values()), cursor, tuple(damaged_keys))


def _end_of(prefix: str) -> bytes:
    """The first key after all keys with this prefix."""
    start = encode_key(prefix).rstrip(b"\xff")
    return start[:-1] + bytes([start[-1] + 1])


def _is_name(name: str) -> bool:
    try:
        keys.check_name(name, "a queue")
    except InvalidArgument:
        return False
    return True


@dataclass(frozen=True, slots=True)
class _Found:
    """A job whose record has not been read yet."""

    job: str
    state: JobState
    place: JobPlace | None = None
    """None for a dead job."""
    mark: Entry[bytes] | None = None
    """The hold of a running job, or the record that marks a dead one."""


@dataclass(frozen=True, slots=True)
class _Deaths:
    """The deaths that follow a cursor, the newest first.

    They can serve later pages, because a job that dies in the meantime has a higher revision.
    """

    cursor: str | None
    deaths: list[_Death]
    wanted: int
    """How many deaths the read of the keys could keep."""
    is_complete: bool


class Listing[T]:
    """Reads the jobs of one queue."""

    def __init__(self, kv: KV, queue_keys: QueueKeys, codec: Codec[T]) -> None:
        self._kv = kv
        self._keys = queue_keys
        self._codec = codec
        self._ahead: _Deaths | None = None
        """The dead jobs that the last `search_dead` has read ahead for its next page."""

    async def job(self, id: str, timeout: float | None) -> JobInfo[T] | None:
        """Read a job, and then all keys that it can have, if it has not changed meanwhile."""
        queue = self._keys
        deadline = Deadline.of(self._kv, timeout)
        while entry := await self._kv.get(queue.jobs + id, type="bytes", timeout=deadline.left()):
            place = JobRecord.read(entry).place
            queue = self._keys.of(place)
            # Workers move a job without writing its record, but keep its time and its priority.
            running = f"running:{place.time}:{place.urgency}:"
            reading = self._kv.atomic().check(entry.key, revision=entry.revision)
            reading.get(queue.dead + id, type="bytes").get(f"{queue.holds}{place}", type="bytes")
            for records in (queue.places, queue.holds):
                reading.list(records + running, limit=limits.MAX_RANGE_RECORDS // 2, type="bytes")
            result = await reading.otherwise().commit(timeout=deadline.left())
            if not result.succeeded:
                continue
            dead, delay, places, holds = result.results
            found = _Found(id, "waiting" if delay is None else "delayed", place)
            for prefix, entries in ((queue.places, places), (queue.holds, holds)):
                for mark in entries:
                    if mark.key.endswith(f":{id}"):
                        state: JobState = "running" if entries is holds else "waiting"
                        found = _Found(id, state, JobPlace.of_key(mark.key, prefix), mark)
            return self._describe(found if dead is None else _Found(id, "dead", mark=dead), entry)
        return None

    async def schedules(self) -> list[JobInfo[T]]:
        """Find the scheduled jobs among the jobs with a key, and show their replacements."""
        found = []
        async for entry in self._kv.scan(index=self._keys.index, type="bytes"):
            with skipping_damage():
                job = JobRecord.read(entry)
                if job.schedule is None:
                    continue
                # This read comes first, because the replacement can be applied at any time.
                new = await self._kv.get(self._keys.replacements + job.place.job, type="bytes")
                if (info := await self.job(job.place.job, None)) is None:
                    continue
                if new is None:
                    found.append(info)
                elif (schedule := JobRecord.read(new).schedule) is not None:
                    found.append(replace(info, schedule=str(schedule), data=new.value))
        return found

    async def page(self, state: JobState, limit: int, cursor: str | None) -> JobPage[T]:
        """Return the jobs after the cursor, which is the place or the ID of the last job."""
        if state not in get_args(JobState):
            raise InvalidArgument(f"the state must be one of {get_args(JobState)}, not {state!r}")
        limit = min(limit, _MAX_PAGE_JOBS)
        cursor = None if cursor is None else check_text("cursor", cursor)
        match state:
            case "waiting":
                found = await self._waiting(limit + 1, _parse_cursor(cursor, *_WAITING_AREAS))
            case "delayed":
                found = await self._delayed(limit + 1, _parse_cursor(cursor, "later", "behind"))
            case "running":
                found = await self._held("running", limit + 1, _parse_cursor(cursor, "running"))
            case "dead":
                found = await self._dead(limit + 1, cursor)
            case _:
                assert_never(state)
        records = await read_jobs(self._kv, self._keys, [one.job for one in found[:limit]])
        page = self._page_of(zip(found, records, strict=False))
        if len(records) == len(found):
            return page
        last = found[len(records) - 1]
        return replace(page, cursor=str(last.place or last.job))

    async def search_dead(self, text: str, limit: int, cursor: str | None) -> JobPage[T]:
        """Return a page of the dead jobs that contain the text, the newest first.

        The cursor is the revision at which the last job that was read has died, and its ID.
        """
        text, limit = check_text("text", text).casefold(), min(limit, _MAX_PAGE_JOBS)
        most = _SEARCHED_JOBS if text else limit
        ahead = await self._deaths_after(cursor, most + 1)
        deaths = ahead.deaths
        jobs: list[JobInfo[T]] = []
        damaged_keys: list[str] = []
        done = size = 0
        while done < min(most, len(deaths)) and len(jobs) < limit and size < _SEARCHED_BYTES:
            ids = [job for _, job in deaths[done : min(done + _SEARCH_WINDOW, most)]]
            records = await read_jobs(self._kv, self._keys, ids)
            reading = self._kv.atomic()
            for job in ids:
                reading.get(self._keys.dead + job, type="bytes")
            marks = (await reading.commit()).results
            for job, entry, mark in zip(ids, records, marks, strict=False):
                if len(jobs) == limit:
                    break
                if entry is not None and mark is not None and mark.revision == deaths[done][0]:
                    page = self._page_of([(_Found(job, "dead", mark=mark), entry)])
                    jobs += [one for one in page.jobs if not text or _contains(one, text)]
                    damaged_keys += page.damaged
                    size += len(entry.value)
                done += 1
        following = None if done == len(deaths) else "{}:{}".format(*deaths[done - 1])
        self._ahead = replace(ahead, cursor=following, deaths=deaths[done:]) if following else None
        return JobPage(tuple(jobs), following, tuple(damaged_keys))

    async def _deaths_after(self, cursor: str | None, count: int) -> _Deaths:
        """Return at least `count` deaths, or all that follow."""
        if (ahead := self._ahead) is not None and ahead.cursor == cursor:
            if ahead.is_complete or len(ahead.deaths) >= count:
                return ahead
            count = max(count, ahead.wanted * _READ_AHEAD)
        before = None if cursor is None else _parse_death(cursor)
        newest: list[_Death] = []
        async for mark in self._kv.scan(self._keys.dead, keys_only=True):
            death = mark.revision, mark.key.removeprefix(self._keys.dead)
            if before is None or death < before:
                heapq.heappush(newest, death)
                if len(newest) > count:
                    heapq.heappop(newest)
        return _Deaths(cursor, sorted(newest, reverse=True), count, len(newest) < count)

    def _page_of(self, records: Iterable[tuple[_Found, Entry[bytes] | None]]) -> JobPage[T]:
        jobs, damaged_keys = [], []
        for found, entry in records:
            try:
                jobs += [] if entry is None else [self._describe(found, entry)]
            except DecodeError as error:
                damaged_keys.append(error.key)
        return JobPage(tuple(jobs), None, tuple(damaged_keys))

    async def _waiting(self, limit: int, after: JobPlace | None) -> list[_Found]:
        """Find the places without a hold: first those of plain jobs, and then those of groups."""
        found: list[_Found] = []
        if after is None or not after.group:
            found, after = await self._free(self._keys, _WAITING_AREAS[:-1], limit, after), None
        if len(found) < limit and await self._keys.has_groups(self._kv):
            found += await self._free(self._keys.grouped, _WAITING_AREAS, limit - len(found), after)
        return found

    async def _free(
        self, queue_keys: QueueKeys, areas: Sequence[Area], limit: int, after: JobPlace | None
    ) -> list[_Found]:
        found: list[JobPlace] = []
        for area in areas[areas.index(after.area) if after else 0 :]:
            while len(found) < limit:
                free, after = await queue_keys.read_area(self._kv, area, _PLACE_WINDOW, after)
                found += free
                if after is None:
                    break
                # Delayed jobs are ordered by their time, so the following ones are not due either.
                if area == "later" and not free:
                    if after.time > BEFORE_PARKED.time:
                        break
                    after = BEFORE_PARKED
            after = None
        return [_Found(place.job, "waiting", place) for place in found[:limit]]

    async def _delayed(self, limit: int, after: JobPlace | None) -> list[_Found]:
        found: list[_Found] = []
        if after is None or after.area == "later":
            found, after = await self._held("later", limit, after), None
        if len(found) < limit:
            found += await self._held("behind", limit - len(found), after)
        return found

    async def _held(self, area: Area, limit: int, after: JobPlace | None) -> list[_Found]:
        start = f"{area}:" if after is None else f"{after}\0"
        prefixes, reading = (self._keys.holds, self._keys.grouped.holds), self._kv.atomic()
        for prefix in prefixes:
            reading.list(start=prefix + start, end=f"{prefix}{area};", limit=limit, type="bytes")
        pages = zip(prefixes, (await reading.commit()).results, strict=True)
        places = [(JobPlace.of_key(one.key, prefix), one) for prefix, page in pages for one in page]
        places.sort(key=lambda found: str(found[0]))
        state: JobState = "running" if area == "running" else "delayed"
        return [_Found(place.job, state, place, hold) for place, hold in places[:limit]]

    async def _dead(self, limit: int, cursor: str | None) -> list[_Found]:
        prefix = self._keys.dead
        start = prefix if cursor is None else f"{prefix}{cursor}\0"
        page = await self._kv.list(start=start, end=_end_of(prefix), limit=limit, type="bytes")
        return [_Found(mark.key.removeprefix(prefix), "dead", mark=mark) for mark in page]

    def _describe(self, found: _Found, entry: Entry[bytes]) -> JobInfo[T]:
        job = JobRecord.read(entry)
        place = found.place or job.place
        hold = found.mark if found.state == "running" else None
        dead = found.mark if found.state == "dead" else None
        key = None if dead is None else text_in(dead)
        worker = None if hold is None else text_in(hold, "owner")
        try:
            return JobInfo(
                id=found.job,
                run_id=job.run_id,
                revision=entry.revision,
                state=found.state,
                attempts=place.attempts,
                errors=job.errors,
                traceback=job.traceback,
                group=place.group_name,
                priority=-keys.parse_integer(place.urgency),
                key=job.key if dead is None else key,
                schedule=None if job.schedule is None else str(job.schedule),
                due_at=keys.parse_time(place.due),
                worker=worker,
                started_at=None if hold is None else hold.updated_at,
                died_at=None if dead is None else dead.updated_at,
                data=job.value,
                _codec=self._codec,
            )
        except DAMAGE:
            raise damaged(entry.key) from None


async def read_jobs(kv: KV, queue_keys: QueueKeys, ids: Sequence[str]) -> list[Entry[bytes] | None]:
    """Read the records of jobs. If they are large, read only the first ones, but at least one."""
    if not ids:
        return []
    reading = kv.atomic()
    for job in ids:
        reading.get(queue_keys.jobs + job, type="bytes")
    try:
        return list((await reading.commit()).results)
    except ResultTooLarge:
        records: list[Entry[bytes] | None] = []
    size = 0
    for job in ids:
        records.append(entry := await kv.get(queue_keys.jobs + job, type="bytes"))
        size += 0 if entry is None else len(entry.value)
        if size >= limits.MAX_RESULT_BYTES // 2:
            break
    return records


def text_in(mark: Entry[bytes], field: str | None = None) -> str | None:
    """Return the key in the record that marks a dead job, or a field of a hold."""
    try:
        value = json.loads(mark.value)
        text = value if field is None else value[field]
        return None if text is None else check_key(text)
    except DAMAGE:
        raise damaged(mark.key) from None


def _contains(job: JobInfo[Any], text: str) -> bool:
    parts = job.id, job.key, job.traceback, *job.errors, job.data.decode(errors="replace")
    return any(text in part.casefold() for part in parts if part)


def _parse_death(cursor: str) -> _Death:
    if match := re.fullmatch("([0-9]{1,19}):(.*)", check_text("cursor", cursor), re.DOTALL):
        return int(match[1]), match[2]
    raise InvalidCursor("the cursor was altered, or does not belong to a search in dead jobs")


def _parse_cursor(cursor: str | None, *areas: Area) -> JobPlace | None:
    if cursor is None:
        return None
    with suppress(ValueError):
        if (place := JobPlace.parse(cursor)).area in areas:
            return place
    raise InvalidCursor("the cursor was altered, or belongs to the jobs in another state")
