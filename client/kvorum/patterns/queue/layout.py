"""Where the jobs of a queue are.

    queue:NAME:job:ID        a job. The metadata has its place, its errors and its schedule
    queue:NAME:place:PLACE   the place of a job that is not dead. Each job has one
    queue:NAME:hold:PLACE    while it exists, nobody may take the job. It expires by itself
    queue:NAME:dead:ID       a job that has failed too often. The value is its key, or null
    queue:NAME:next:ID       the new value and schedule of a job that is running (scheduled_jobs.py)
    queue:NAME:idle:TOKEN    a worker that waits for jobs (idle_workers.py)

A PLACE is one of

    ready:PRIORITY:TIME:ATTEMPTS:ID      the job waits for a worker
    later:TIME:PRIORITY:ATTEMPTS:ID      the job is delayed, until its hold has expired
    running:TIME:PRIORITY:ATTEMPTS:ID    a worker renews the hold. If the worker dies, it expires

The jobs of groups have their places and holds below `queue:NAME:group:`, where workers without
groups do not look. There are three more records (groups.py):

    queue:NAME:group:line:GROUP:      a stream with the first PLACE of each job of the group
    queue:NAME:group:changed:GROUP:   an empty stream. It asks a worker to look at the line
    queue:NAME:group:paused:GROUP     exists while the group is paused

Their PLACE has GROUP:NUMBER before the ID. NUMBER is the job's entry in the line, or 0 before a
worker has read it. A job waits for the earlier ones of its group at a fourth kind of place:

    behind:GROUP:TIME:PRIORITY:ATTEMPTS:NUMBER:ID

Rules of this file:

- A job can be taken if its place has no hold, and is not behind. Whoever takes it moves it to a
  running place, whose value says which attempt has the job (job_lease.py).
- Only the store decides when a hold expires. TIME, from which on the job can be taken, comes from
  the clock of a client: it affects the order of the jobs, and nothing else.
- Each range is in the order in which its jobs are taken. So a worker finds jobs among the first
  keys, however many there are. There are two exceptions. Any running job can lose its worker, so a
  worker reads all running places. Delayed jobs are not ordered by priority, so a worker moves them
  to ready places if more of them are due than it reads.
- A job that a full store has refused is *parked*: 4,000 years are added to its TIME. Parked jobs
  thus have their own range, and hide no other jobs however long they wait. Workers take them only
  if the store has space (full_store.py). In the data of version 0.8.0, a ready place can have such
  a time. Its job is not parked, because it would hide others.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Literal, Self

from kvorum import keys, limits
from kvorum.atomic import Atomic
from kvorum.entry import Entry, Page
from kvorum.errors import DecodeError
from kvorum.kv import KV
from kvorum.watching import Changes

type Area = Literal["ready", "later", "running", "behind"]
_AREAS: Final = ("ready", "later", "running")
"""The areas from which workers take jobs."""

_logger: Final = logging.getLogger("kvorum.patterns")

_WINDOW: Final = 100
"""How many ready places and delayed places a worker reads."""
_RUNNING_PAGE: Final = 1_000
_MAX_IDLE_WORKERS: Final = 1_000
_MAX_PLACE_BYTES: Final = limits.MAX_METADATA_BYTES // 8
"""A place must fit into the metadata of its job, even if JSON escapes all its characters."""

_PARKED_MILLENNIA: Final = {"1": "5", "2": "6"}
"""The first digit of a TIME, and that of a parked job. Leap years are the same in both."""
_TRUE_MILLENNIA: Final = {parked: true for true, parked in _PARKED_MILLENNIA.items()}

DAMAGE: Final = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""What decoding can raise for a key or a record that was not written by a queue."""


def damaged(key: str, reason: str = "restore the record, or delete it") -> DecodeError:
    return DecodeError(
        f"{key!r} is damaged, or was not written by a queue: {reason}",
        key=key,
        type="record of a queue",
    )


@contextmanager
def skipping_damage() -> Iterator[None]:
    """Log a damaged record, so that a loop can continue with the other jobs."""
    try:
        yield
    except DecodeError as error:
        _logger.warning("a job is left out: %s", error)


@dataclass(frozen=True, slots=True)
class JobPlace:
    """The state of a job and its position in the queue: the PLACE in its keys."""

    area: Area
    urgency: str
    """The priority as a part of a key: the most urgent one comes first."""
    time: str
    attempts: int
    """How often the job was taken."""
    job: str
    """Its ID."""
    group: str = ""
    """The escaped name of its group. Empty if it has none."""
    number: int = 0
    """Its entry in the line of the group. 0 if it is dead, or has never left its first place."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a PLACE. Raise `ValueError` unless a worker can find and move this place."""
        if text.startswith("behind:"):
            _, group, time, rank, attempts, number, job = text.split(":")
            place = cls("behind", rank, time, int(attempts), job, group, int(number))
        else:
            area, first, second, attempts, *in_group, job = text.split(":")
            group, number = in_group or ("", "0")
            rest = int(attempts), job, group, int(number)
            if area == "ready":
                place = cls("ready", first, second, *rest)
            else:
                place = cls("later" if area == "later" else "running", second, first, *rest)
        if str(place) != text or place.attempts < 0 or len(text.encode()) > _MAX_PLACE_BYTES:
            raise ValueError(text)
        return place

    @classmethod
    def of_key(cls, key: str, prefix: str) -> Self:
        """Parse the key of a place or a hold. Raises `DecodeError` if it is damaged."""
        try:
            place = cls.parse(key.removeprefix(prefix))
            if bool(place.group) != prefix.split(":", 2)[2].startswith("group:"):
                raise ValueError(key)  # noqa: TRY301 - the same damage
        except ValueError:
            reason = "the key must end like ready:PRIORITY:TIME:ATTEMPTS:ID"
            raise damaged(key, reason) from None
        return place

    def __str__(self) -> str:
        order = (self.urgency, self.time) if self.area == "ready" else (self.time, self.urgency)
        if not self.group:
            return ":".join((self.area, *order, str(self.attempts), self.job))
        rest = *order, str(self.attempts)
        middle = (self.group, *rest) if self.area == "behind" else (*rest, self.group)
        return ":".join((self.area, *middle, str(self.number), self.job))

    @property
    def group_name(self) -> str | None:
        return keys.unescape(self.group) if self.group else None

    @property
    def turn(self) -> tuple[str, str]:
        """Sorts places in the order in which their jobs are taken."""
        return self.urgency, self.due

    @property
    def due(self) -> str:
        """The time from which on the job can be taken, also if it is parked."""
        return _TRUE_MILLENNIA.get(self.time[:1], self.time[:1]) + self.time[1:]

    @property
    def is_parked(self) -> bool:
        return self.area == "later" and self.time[:1] in _TRUE_MILLENNIA

    @property
    def parked(self) -> JobPlace:
        """Where a delayed job also waits for space in the store."""
        return replace(self, time=_PARKED_MILLENNIA.get(self.time[0], self.time[0]) + self.time[1:])

    @property
    def running(self) -> JobPlace:
        """Where a worker moves the job when it takes it."""
        rest = self.attempts + 1, self.job, self.group, self.number
        return JobPlace("running", self.urgency, self.time, *rest)

    @property
    def ready(self) -> JobPlace:
        """Where a delayed job is moved to when it is due."""
        return replace(self, area="ready")


BEFORE_PARKED: Final = JobPlace("later", "", "50000", 0, "")
"""Sorts between the delayed places and the parked ones."""


@dataclass(frozen=True, slots=True)
class Window:
    """What a worker has read of the places."""

    free: list[JobPlace]
    """The places without a hold."""
    revision: int
    """Each place was read at this revision or a later one."""
    last_ready: JobPlace | None
    """The last ready place that was read, if more follow."""
    backlog: list[JobPlace]
    """The delayed places that are free, if there are probably more of them. Otherwise empty."""
    replaced: list[str]
    """The IDs of the scheduled jobs that have a replacement."""
    delays: tuple[Entry[None], ...]
    """The holds of the first delayed places."""
    idle: tuple[Entry[None], ...]
    """The records of the idle workers."""
    has_groups: bool
    """Whether the queue has any key of a group."""
    has_changed_groups: bool = False
    """Whether groups may have further jobs that no worker has admitted yet."""

    def joined(self, other: Window) -> Window:
        """Add the places of groups, which were read later."""
        lasts = filter(None, (self.last_ready, other.last_ready))
        return replace(
            self,
            free=self.free + other.free,
            last_ready=min(lasts, key=lambda place: place.turn, default=None),
            backlog=self.backlog + other.backlog,
            delays=self.delays + other.delays,
        )

    def first(self) -> dict[str, JobPlace]:
        """The free places whose turn comes before that of the ready places that were not read."""
        last = self.last_ready
        return {str(place): place for place in self.free if last is None or place.turn <= last.turn}


def urgency(priority: int) -> str:
    return keys.integer(-priority)


class QueueKeys:
    """The keys of a queue. `places` and `holds` belong either to plain jobs or to groups."""

    def __init__(self, name: str, *, in_groups: bool = False) -> None:
        self.name: Final = name
        self.prefix: Final = keys.prefix("queue", keys.check_name(name, "a queue"))
        self.index: Final = f"queue.{name}"
        """The unique index of the keys that jobs were given."""
        self.jobs: Final = f"{self.prefix}job:"
        self.groups: Final = f"{self.prefix}group:"
        self.places: Final = f"{self.groups if in_groups else self.prefix}place:"
        self.holds: Final = f"{self.groups if in_groups else self.prefix}hold:"
        self.changed: Final = f"{self.groups}changed:"
        self.paused: Final = f"{self.groups}paused:"
        self.dead: Final = f"{self.prefix}dead:"
        self.replacements: Final = f"{self.prefix}next:"
        self.idle: Final = f"{self.prefix}idle:"

    @cached_property
    def grouped(self) -> QueueKeys:
        """The keys with the places and holds of groups."""
        return QueueKeys(self.name, in_groups=True)

    def of(self, place: JobPlace) -> QueueKeys:
        """Return the keys among which this place is."""
        return self.grouped if place.group else self

    def line(self, group: str) -> str:
        return f"{self.groups}line:{group}:"

    def line_entry(self, place: JobPlace) -> str:
        return f"{self.line(place.group)}{place.number:019}"

    async def has_groups(self, kv: KV) -> bool:
        return bool((await kv.list(self.groups, limit=1, keys_only=True)).entries)

    async def read_free(
        self, kv: KV, consistency: Literal["linearizable", "lease"] = "linearizable"
    ) -> Window:
        """Read the first ready, delayed and parked places, and all running ones."""
        reading = kv.atomic()
        self._list(reading, "ready:", "ready;", _WINDOW)  # A semicolon follows the colon.
        self._list(reading, "later:", str(BEFORE_PARKED), _WINDOW)
        self._list(reading, str(BEFORE_PARKED), "later;", _WINDOW)
        self._list(reading, "running:", "running;", _RUNNING_PAGE)
        reading.list(self.groups, limit=1, keys_only=True)
        reading.list(self.idle, limit=_MAX_IDLE_WORKERS, keys_only=True)
        reading.list(self.replacements, limit=_WINDOW, keys_only=True)
        result = await reading.commit(consistency=consistency)
        ready, ready_holds, later, later_holds, parked, parked_holds, *rest = result.results
        running, holds, groups, idle, replacements = rest
        due = self._free(later, later_holds)
        free = self._free(ready, ready_holds) + due + self._free(running, holds)
        free += self._free(parked, parked_holds)
        last = self._last(running)
        while last is not None:
            more, last = await self.read_area(kv, "running", _RUNNING_PAGE, last)
            free += more
        # The clocks of clients differ, so some held places can be among those that are due.
        has_backlog = not later.complete and len(due) > _WINDOW // 2
        replaced = [entry.key.removeprefix(self.replacements) for entry in replacements]
        return Window(
            free,
            result.revision,
            self._last(ready),
            due if has_backlog else [],
            replaced,
            later_holds.entries + parked_holds.entries,
            idle.entries,
            bool(groups.entries),
        )

    async def read_area(
        self, kv: KV, area: Area, limit: int, after: JobPlace | None
    ) -> tuple[list[JobPlace], JobPlace | None]:
        """Read `limit` places. Return the free ones, and the last place if more follow."""
        start = f"{area}:" if after is None else f"{after}\0"
        places, holds = (await self._list(kv.atomic(), start, f"{area};", limit).commit()).results
        return self._free(places, holds), self._last(places)

    async def make_ready(self, kv: KV, due: list[JobPlace]) -> bool:
        """Move delayed jobs that are due to ready places. False if one of them has gone."""
        moving = kv.atomic().use_headroom()
        for place in due:
            places = self.of(place).places
            moving.check(f"{places}{place}", exists=True).delete(f"{places}{place}")
            # Without a copy of the job, its worker notices if only the record was deleted.
            moving.put(f"{places}{place.ready}", None, type="json")
        return (await moving.otherwise().commit()).succeeded

    def _list(self, reading: Atomic, start: str, end: str, limit: int) -> Atomic:
        """Read places and holds. Each hold has a place, so no hold of these places is left out."""
        for records in (self.places, self.holds):
            reading.list(start=records + start, end=records + end, limit=limit, keys_only=True)
        return reading

    def _free(self, places: Page[None], holds: Page[None]) -> list[JobPlace]:
        held = {self.places + entry.key.removeprefix(self.holds) for entry in holds}
        return [JobPlace.of_key(one.key, self.places) for one in places if one.key not in held]

    def _last(self, places: Page[None]) -> JobPlace | None:
        """The last place of a page, if more follow."""
        if places.complete:
            return None
        return JobPlace.of_key(places.entries[-1].key, self.places)

    def apply(self, changes: Changes[None], free: dict[str, JobPlace]) -> None:
        """Add the places that have become free at a revision, and remove those that were taken."""
        freed, taken = dict[str, tuple[str, str]](), list[str]()
        for change in changes:
            prefix = self.groups if change.key.startswith(self.groups) else self.prefix
            record, _, text = change.key.removeprefix(prefix).partition(":")
            if record not in ("place", "hold") or text.startswith("behind:"):
                continue
            if text.partition(":")[0] not in _AREAS:  # No worker reads this key.
                if change.kind == "put":
                    _logger.warning("%s", damaged(change.key))
            elif (record == "place") == (change.kind == "put"):
                freed[text] = change.key, f"{prefix}{record}:"
            else:
                taken.append(text)
        for text in taken:
            free.pop(text, None)
            freed.pop(text, None)
        for text, (key, prefix) in freed.items():
            free[text] = JobPlace.of_key(key, prefix)
