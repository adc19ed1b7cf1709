"""How a queue writes its jobs. The keys are in layout.py.

The place of a small job has a copy of it, which is returned when a worker takes the job and deletes
the place. So this takes one round trip, and no transaction of a worker has to read: a node carries
out only a few of those at a time.
"""

import hashlib
import json
import math
import re
import secrets
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Self

from kvorum import keys, limits
from kvorum.atomic import Atomic, SyncAtomic
from kvorum.durations import Duration, to_milliseconds
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import Conflict, InvalidArgument, UniqueViolation
from kvorum.kv import KV
from kvorum.patterns.queue.failures import Failure
from kvorum.patterns.queue.layout import DAMAGE, JobPlace, QueueKeys, damaged
from kvorum.patterns.queue.schedules import Cron, Every, Schedule
from kvorum.patterns.shared.arguments import Id, check_id, check_type
from kvorum.toolkit import Deadline
from kvorum.transaction import Transaction

MAX_COPY_BYTES: Final = 3 * limits.KIB
"""The store remembers results up to `limits.MAX_REMEMBERED_RESULT_BYTES` for a call whose reply was
lost. With its framing, a copy has to be smaller."""
_MAX_GROUP_BYTES: Final = 128
"""A place contains the escaped name, which can be three times as long."""
_MAX_ERROR_CHARACTERS: Final = 500
_NEVER_MS: Final = limits.MAX_TTL_MS
"""The interval in the record of a cron job, because other clients recognize a schedule by it."""
_DEBOUNCE_NOTES: Final = ("follows", "first_call", "last_call", "passed_key")
_MILLISECOND: Final = timedelta(milliseconds=1)
_CLOCK_STEP: Final = timedelta(milliseconds=16)
_last_time = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True, slots=True)
class JobRecord:
    """A job as the store has it."""

    value: bytes
    place: JobPlace
    """Where it waits. While it is running: where it has waited."""
    key: str | None = None
    """The optional key that was given to the job. It is unique in the queue."""
    schedule: Schedule | None = None
    errors: tuple[str, ...] = ()
    """The newest errors of earlier attempts, as many as fit into the metadata."""
    traceback: str | None = None
    """The traceback of the last error."""
    first_due: str | None = None
    """The time of the first place of this run, if the job has been moved to another time since."""
    refusals: int = 0
    """How many attempts in a row a full store has refused."""
    full_namespace: str | None = None
    """The namespace or partition whose quota has refused the last attempt."""
    follows: str | None = None
    """The ID of a job that must be finished or dead before this one begins (debouncing.py)."""
    first_call: str | None = None
    """The time of the first call of `debounce` that this job stands for."""
    last_call: str | None = None
    """A random name of the last such call. An attempt that ends removes both fields."""
    passed_key: str | None = None
    """The key that `debounce` has taken away from the running job."""

    @classmethod
    def read(cls, entry: Entry[bytes]) -> Self:
        """Decode the record of a job. Raise `DecodeError` if it is damaged."""
        name = "place"
        try:
            notes: dict[str, Any] = json.loads(entry.metadata)
            place = JobPlace.parse(notes["place"])
            for name, value in notes.items():
                _check_note(name, value)
            schedule: Schedule | None = None
            if "cron" in notes:
                name = "timezone"
                schedule = Cron(notes["cron"], notes["timezone"])
            elif "every_ms" in notes:
                schedule = Every(notes["every_ms"] * _MILLISECOND)
        except DAMAGE:
            raise damaged(entry.key, f"its metadata must be JSON with a valid {name!r}") from None
        if not entry.key.endswith(f":{place.job}"):
            raise damaged(entry.key, "the place in its metadata has another ID")
        return cls(
            entry.value,
            place,
            notes.get("key"),
            schedule,
            tuple(notes.get("errors", ())),
            notes.get("traceback"),
            notes.get("first_due"),
            notes.get("refusals", 0),
            notes.get("full_namespace"),
            *map(notes.get, _DEBOUNCE_NOTES),
        )

    @property
    def due(self) -> str:
        """When this run was due. It is the same in all of its attempts."""
        return self.first_due or self.place.due

    @property
    def run_id(self) -> str:
        """The ID of the current run.

        It has the form of a job ID, because a scheduled run that dies is stored under it.
        """
        if self.schedule is None:
            return self.place.job
        return hashlib.blake2b(f"{self.place.job}:{self.due}".encode(), digest_size=8).hexdigest()

    def without_refusals(self) -> Self:
        return replace(self, refusals=0, full_namespace=None)

    def after(self, failure: Failure) -> Self:
        job = replace(self, first_call=None, last_call=None, passed_key=None)
        if failure.needs_space:
            return replace(job, refusals=self.refusals + 1, full_namespace=failure.full_namespace)
        if not failure.counts:
            return job.without_refusals()
        errors = (*self.errors, failure.reason[:_MAX_ERROR_CHARACTERS])
        return replace(job.without_refusals(), errors=errors, traceback=failure.short_traceback())

    def metadata(self) -> bytes:
        notes: dict[str, Any] = {"place": str(self.place)}
        if self.key is not None:
            notes["key"] = self.key
        match self.schedule:
            case Every(interval):
                notes["every_ms"] = interval // _MILLISECOND
            case Cron(expression, timezone):
                notes.update(every_ms=_NEVER_MS, cron=expression, timezone=timezone)
            case None:
                pass
        if self.first_due is not None:
            notes["first_due"] = self.first_due
        notes |= {name: text for name in _DEBOUNCE_NOTES if (text := getattr(self, name))}
        if self.refusals:
            notes.update(refusals=self.refusals, full_namespace=self.full_namespace)
        if self.errors:
            notes["errors"] = self.errors
        if self.traceback is not None:
            notes["traceback"] = self.traceback
        while True:
            encoded = json.dumps(notes, ensure_ascii=False).encode()
            if len(encoded) <= limits.MAX_METADATA_BYTES or not notes.get("errors"):
                return encoded
            # The traceback is worth more than the earlier errors, and less than the last one.
            if len(notes["errors"]) > 1 or notes.pop("traceback", None) is None:
                notes["errors"] = notes["errors"][1:]


def _check_note(name: str, value: Any) -> None:
    """Raise one of `DAMAGE` unless a worker can use this field, and can write it again."""
    match name:
        case "cron" | "timezone":
            str.encode(value)
        case "key" | "traceback" | "first_due" | "full_namespace" if value is not None:
            str.encode(value)
        case _ if name in _DEBOUNCE_NOTES and value is not None:
            str.encode(value)
        case "errors":
            "".join(value).encode()
        case "every_ms" if not 1 <= value <= limits.MAX_TTL_MS:
            raise ValueError(name)
        case "refusals" if value < 0:
            raise ValueError(name)
        case _:
            pass


def check_key(key: object) -> str:
    """Return the key of a job. Raise `InvalidArgument` if it is not text that can be stored."""
    if not isinstance(key, str):
        raise InvalidArgument(f"the key of a job must be str, not {key.__class__.__name__}")
    try:
        key.encode()
    except UnicodeEncodeError:
        raise InvalidArgument("the key of a job cannot contain a lone surrogate") from None
    return key


def check_group(group: Id) -> str:
    """Return the name of a group as a part of a key."""
    name = check_id("group", group)
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        raise InvalidArgument("the name of a group cannot contain a lone surrogate") from None
    if not 0 < size <= _MAX_GROUP_BYTES:
        raise InvalidArgument(f"the name of a group has 1 to {_MAX_GROUP_BYTES} bytes, not {size}")
    return keys.escape(name)


def refuse_schedule(job: JobRecord) -> None:
    if job.schedule is not None:
        raise InvalidArgument(
            f"the job {job.place.job} has a schedule: use unschedule with its key {job.key!r}"
        )


def require_revision(entry: Entry[bytes], revision: int | None) -> None:
    """Raise `Conflict` if the caller has seen another version of the record of a job."""
    if revision not in (None, entry.revision):
        raise Conflict(
            f"{entry.key!r} has the revision {entry.revision}, not {revision}",
            check=0,
            key=entry.key,
        )


def key_in_use(queue_keys: QueueKeys, key: str, record: str, consequence: str) -> UniqueViolation:
    owner = record.removeprefix(queue_keys.jobs)
    return UniqueViolation(
        f"the job {owner} has the key {key!r}, so {consequence}: wait until it is finished, "
        "or delete it",
        index=queue_keys.index,
        value=key,
        owner=owner,
        operation=0,
    )


def new_id() -> str:
    return secrets.token_hex(8)


def is_id(text: str) -> bool:
    """Whether `new_id` can return the text."""
    return re.fullmatch("[0-9a-f]{16}", text) is not None


def distinct(now: datetime) -> datetime:
    """Return a time that is later than the last result, unless the clock was set back.

    The time orders the jobs. A coarse clock can give two of them the same time.
    """
    global _last_time  # noqa: PLW0603 - the clock belongs to the process
    if now <= _last_time < now + _CLOCK_STEP:
        now = _last_time + timedelta.resolution
    _last_time = now
    return now


def delay_of(now: datetime, delay: Duration | None, at: datetime | None) -> timedelta | None:
    """Check the arguments of `Queue.put`. None if the job can be taken at once."""
    if at is None:
        return to_milliseconds("delay", delay) * _MILLISECOND if delay else None
    if delay is not None:
        raise InvalidArgument("a job has either a delay or a time (at), not both")
    if check_type("at", at, datetime, "a datetime").utcoffset() is None:
        raise InvalidArgument(
            f"at needs a time zone, but {at} has none: add tzinfo, or call astimezone() if it is "
            "in the local time of this machine"
        )
    if at <= now:
        return None
    to_milliseconds("the time until at", max(at - now, _MILLISECOND))  # checks the limit
    return at - now


def write_job(
    atomic: Atomic | SyncAtomic | Transaction,
    queue_keys: QueueKeys,
    job: JobRecord,
    *,
    delay: timedelta | None = None,
) -> None:
    """Write a job and its place. A new job of a group also joins the end of its line."""
    metadata, queue_keys = job.metadata(), queue_keys.of(job.place)
    if is_behind := job.place.area == "behind":
        if not job.place.number:
            atomic.append(queue_keys.line(job.place.group), str(job.place), type="json")
        mark_changed(atomic, queue_keys, job.place.group)
    unique = None if job.key is None else [IndexEntry(queue_keys.index, job.key, unique=True)]
    record = queue_keys.jobs + job.place.job
    atomic.put(record, job.value, metadata=metadata, index_entries=unique, type="bytes")
    place = f"{queue_keys.places}{job.place}"
    if not is_behind and len(job.value) + len(metadata) <= MAX_COPY_BYTES:
        atomic.put(place, job.value, metadata=metadata, type="bytes")
    else:
        atomic.put(place, None, type="json")
    if delay is not None:
        atomic.put(f"{queue_keys.holds}{job.place}", None, ttl=hold_ttl(delay), type="json")


def mark_changed(
    atomic: Atomic | SyncAtomic | Transaction, queue_keys: QueueKeys, group: str
) -> None:
    """Ask the workers to look at a group. Unlike a put, a transaction may repeat an append."""
    atomic.append(f"{queue_keys.changed}{group}:")


def leave_line(atomic: Atomic | SyncAtomic, queue_keys: QueueKeys, place: JobPlace) -> None:
    """Let the group of a job go on without it. Workers delete an entry whose number is unknown."""
    if place.number:
        atomic.delete(queue_keys.line_entry(place))
    if place.group:
        mark_changed(atomic, queue_keys, place.group)


def hold_ttl(delay: timedelta) -> timedelta:
    """Round a delay up to whole milliseconds, so that the job does not begin early."""
    return max(math.ceil(delay / _MILLISECOND), 1) * _MILLISECOND


async def free_key(kv: KV, record: str, deadline: Deadline) -> bool:
    """Take the key away from a running job. False if the job needs it for its schedule."""
    entry = await kv.get(record, type="bytes", timeout=deadline.left())
    if entry is None:
        return True
    job = JobRecord.read(entry)
    if job.schedule is not None:
        return False
    # The place of a running job has no copy that would have to change too.
    freeing = kv.atomic().check(record, revision=entry.revision)
    freeing.put(record, entry.value, metadata=replace(job, key=None).metadata(), type="bytes")
    await freeing.otherwise().commit(timeout=deadline.left())
    return True


def delete_job(
    atomic: Atomic, queue_keys: QueueKeys, entry: Entry[bytes], *, is_waiting: bool = True
) -> None:
    """Delete a job and its place. If it is running, its worker deletes the place.

    For a job of a group, the transaction must check `is_waiting` with `Located.check`.
    """
    place = JobRecord.read(entry).place
    queue_keys = queue_keys.of(place)
    if is_waiting:
        leave_line(atomic, queue_keys, place)
    elif place.number:  # The entry holds up the group until the worker deletes it.
        atomic.put(queue_keys.line_entry(place), None, type="json")
    atomic.check(entry.key, revision=entry.revision).delete(entry.key)
    for key in (
        f"{queue_keys.places}{place}",
        f"{queue_keys.holds}{place}",
        queue_keys.dead + place.job,
    ):
        atomic.delete(key)
    if place.area == "later":
        atomic.delete(f"{queue_keys.places}{place.ready}")


@dataclass(frozen=True, slots=True)
class Located:
    """Where a job is. Its record does not say this, because workers only move its place."""

    entry: Entry[bytes]
    place: JobPlace | None
    """None if the job is dead, or at a running place."""
    is_held: bool
    """Whether it is running in a worker that still has its hold."""
    replacement: Entry[bytes] | None
    at: datetime

    def check(self, atomic: Atomic, queue_keys: QueueKeys) -> None:
        """Let a transaction fail if the job has been changed, taken or released since."""
        written = JobRecord.read(self.entry).place
        atomic.check(self.entry.key, revision=self.entry.revision)
        revision = 0 if self.replacement is None else self.replacement.revision
        atomic.check(queue_keys.replacements + written.job, revision=revision)
        for place in (written, written.ready):
            atomic.check(f"{queue_keys.of(place).places}{place}", exists=place == self.place)


async def locate(
    kv: KV, queue_keys: QueueKeys, entry: Entry[bytes], timeout: float | None
) -> Located:
    """Find where a job currently is. Raise `Conflict` if its record has changed."""
    written = JobRecord.read(entry).place
    queue_keys = queue_keys.of(written)
    reading = kv.atomic().check(entry.key, revision=entry.revision)
    reading.get(queue_keys.replacements + written.job, type="bytes")
    for place in (written, written.ready):
        reading.get(f"{queue_keys.places}{place}", type="bytes")
    running = f"running:{written.time}:{written.urgency}:"
    for records in (queue_keys.places, queue_keys.holds):
        reading.list(records + running, limit=limits.MAX_RANGE_RECORDS // 2, type="bytes")
    result = await reading.commit(timeout=timeout)
    replacement, unmoved, ready, places, holds = result.results
    # In the format of version 0.2.0, a running place has null.
    tokens = [one.value for one in places if one.key.endswith(f":{written.job}")]
    return Located(
        entry,
        written if unmoved is not None else None if ready is None else written.ready,
        any(hold.value in tokens for hold in holds),
        replacement,
        result.at,
    )
