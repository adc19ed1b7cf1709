"""A job that a worker has taken, and every way in which it leaves the worker.

Each of them is one transaction, which has no effect if another worker has taken the job. This is
its first check (job_lease.py). The keys are in layout.py.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final, Protocol, Self

from kvorum import keys
from kvorum.atomic import Atomic, SyncAtomic
from kvorum.entry import Entry
from kvorum.errors import (
    DecodeError,
    InvalidArgument,
    KvorumError,
    OutcomeUnknown,
    QuotaExceeded,
    UniqueViolation,
)
from kvorum.kv import KV
from kvorum.model import AtomicResult
from kvorum.patterns.queue.damage import bury_record
from kvorum.patterns.queue.debouncing import follows, is_too_early, pause_after
from kvorum.patterns.queue.failures import Failure
from kvorum.patterns.queue.full_store import refusal_of
from kvorum.patterns.queue.job_lease import JobLease
from kvorum.patterns.queue.layout import DAMAGE, JobPlace, QueueKeys, damaged
from kvorum.patterns.queue.records import (
    JobRecord,
    distinct,
    hold_ttl,
    leave_line,
    mark_changed,
    write_job,
)
from kvorum.patterns.queue.scheduled_jobs import ScheduledJobs
from kvorum.patterns.queue.successors import Successor, Successors
from kvorum.patterns.shared.releasing import NO_ANSWER, give_back
from kvorum.patterns.shared.stopping import StopFlag
from kvorum.toolkit import Deadline, check_open, clean_up
from kvorum.toolkit._moved_time import moved_time

_logger: Final = logging.getLogger("kvorum.patterns")

FINISH_SECONDS: Final = 3600.0
"""How long `Job.finish` waits for the store by default. If it gives up, the work is repeated."""
_WAIT_SECONDS: Final = 10.0
"""How often a worker that waits for a commit logs this, and checks whether it has to stop."""
_RETRY_SECONDS: Final = 0.2
FULL_RETRY_SECONDS: Final = 1.0
"""Must be shorter than the time for which other workers leave the job alone (search.py)."""
_LATE: Final = timedelta(seconds=1)
_POSTPONEMENT: Final = timedelta(seconds=10)
"""After this time, workers try again to take a job whose schedule one of them could not follow."""
_CHECK_OF_PAUSE: Final = 2
"""The position of this check in the transaction that takes a job."""
_RELEASE_SECONDS: Final = 2.0
"""How long a worker that ends waits for the store. Without an answer, the hold expires."""


class Taker(Protocol):
    """The search that has found a job."""

    @property
    def own_places(self) -> set[str]: ...

    @property
    def successors(self) -> Successors: ...

    def become_idle_in(self, atomic: Atomic | SyncAtomic) -> None: ...

    def add_admitted(self, place: JobPlace) -> None: ...


class TakenJob:
    """A job, until its worker has written the outcome, or another worker has taken it."""

    def __init__(
        self,
        kv: KV,
        queue_keys: QueueKeys,
        place: JobPlace,
        *,
        lease: JobLease,
        job: JobRecord,
        at: datetime,
    ) -> None:
        self.job: Final = job
        self.record_key: Final = queue_keys.jobs + place.job
        self.lease: Final = lease
        self.began: Final = at
        """When the job was taken, by the store's clock."""
        self.stop: StopFlag | None = None
        """Once this flag is set, the worker stops waiting for an unreachable store."""
        self.worker: Taker | None = None
        self.queue: Final = queue_keys.name
        self.refusal: QuotaExceeded | None = None
        """Why the job must not run yet: the namespace that it writes to is still full."""
        self.kv: Final = kv
        self._keys = queue_keys
        self._place = place
        """Where the job was taken from."""
        self._loop = asyncio.get_running_loop()
        self._epoch = at - self._elapsed()
        """What the store's clock said when `_elapsed` was 0."""
        self._planned: tuple[JobPlace, datetime] | None = None
        """The delayed place in the last transaction, and when the TTL of its hold was computed."""

    @classmethod
    async def take(  # noqa: PLR0917 - it has one caller
        cls,
        kv: KV,
        queue_keys: QueueKeys,
        place: JobPlace,
        seconds: float,
        group_concurrency: int = 1,
        also: Callable[[Atomic], None] = lambda _: None,
    ) -> Self | None:
        """Take the job at this place; None if it is not there any more, held or paused.

        `also` adds further writes to the transaction.
        """
        queue_keys = queue_keys.of(place)
        origin = f"{queue_keys.places}{place}"
        lease = JobLease(kv, queue_keys, place.running, seconds)

        async def move(*, is_paused: bool) -> AtomicResult:
            taking = kv.atomic().check(origin, exists=True)
            taking.check(f"{queue_keys.holds}{place}", exists=False)
            taking.get_and_delete(origin, type="bytes")
            lease.enter(taking if place.is_parked else taking.use_headroom())
            if place.group:
                taking.check(queue_keys.paused + place.group, exists=is_paused)
                if group_concurrency > 1:
                    mark_changed(taking, queue_keys, place.group)
            if not is_paused:
                also(taking)
            return await taking.otherwise().commit()

        result = None
        try:
            result = await move(is_paused=False)
            if is_paused := result.failed_check == _CHECK_OF_PAUSE:
                result = await move(is_paused=True)
            if not result.succeeded:
                return None
            entry: Entry[bytes] | None = result.results[0]
            if entry is None or not entry.metadata:  # There is no copy of the job.
                entry = await kv.get(queue_keys.jobs + place.job, type="bytes")
            job, replacement = await _read_job(kv, queue_keys, place, lease, entry), None
            if job is not None and job.schedule is not None:
                replacement = await kv.get(queue_keys.replacements + place.job, type="bytes")
            refusal = None if job is None else await refusal_of(kv, job.full_namespace)
            is_early = job is not None and await is_too_early(kv, queue_keys, job)
        except (asyncio.CancelledError, KvorumError) as failure:
            if result is not None or not isinstance(failure, KvorumError) or failure.maybe_applied:
                await _release(kv, queue_keys, place, lease)
            raise
        if job is None or entry is None:
            return None
        if not lease.seconds_left:  # The store has answered too late.
            await _release(kv, queue_keys, place, lease)
            return None
        taken = cls(kv, queue_keys, place, lease=lease, job=job, at=result.at)
        if is_paused:
            await taken._step_back()
            return None
        taken.refusal = refusal
        try:
            return taken if await taken._can_begin(replacement, is_early=is_early) else None
        except (*DAMAGE, UniqueViolation) as cause:
            error = damaged(entry.key, f"its next run cannot be planned: {cause}")
            await bury_record(
                _dropping(kv, queue_keys, place, lease), queue_keys, entry, place.job, error
            )
            return None

    async def _can_begin(self, replacement: Entry[bytes] | None, *, is_early: bool) -> bool:
        """Return whether the job can run now.

        A scheduled job is put back instead if it has a replacement, or if this machine cannot
        compute its next run. So is a job that `is_early`, because it follows an unfinished one.
        """
        if is_early:
            await self._put_back(self.job, pause_after(self.began - keys.parse_time(self.job.due)))
            return False
        try:
            self._next_run(self.began)
            with suppress(DecodeError):  # `tidy_up` buries such a replacement.
                if replacement is not None and (schedule := JobRecord.read(replacement).schedule):
                    schedule.next_run(self.began)
        except InvalidArgument as error:  # This machine lacks the time zone.
            message = "the scheduled job %r cannot run here: %s (see %r)"
            _logger.error(message, self.job.key, error, self.record_key)
            job = replace(self.job, errors=(str(error),), traceback=None)
            await self._put_back(job, _POSTPONEMENT)
            return False
        if replacement is not None:
            await self._put_back(self.job, timedelta())
        return replacement is None

    @property
    def attempt(self) -> int:
        return self._place.attempts + 1

    @property
    def was_abandoned(self) -> bool:
        """Whether the worker of the previous attempt has written no outcome."""
        return self._place.area == "running"

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """In the block, this worker does not take the job again, even if the lease expires."""
        own_places = set[str]() if self.worker is None else self.worker.own_places
        own_places.add(place := str(self._place.running))
        try:
            yield
        finally:
            own_places.discard(place)

    def finish_in[A: (Atomic, SyncAtomic)](self, atomic: A) -> None:
        """Add the writes that finish the job to a transaction.

        The transaction fails if another worker has taken the job. Call `tidy_up` after the commit.
        """
        self._write_done(self._leave_in(atomic))

    async def finish(self) -> bool:
        """Finish the job. Return False if another worker has taken it."""
        worker, admitted = self.worker, list[JobPlace]()

        def hand_over(successor: Successor, atomic: Atomic) -> None:
            atomic.delete(self.record_key).delete(self._keys.line_entry(self._place))
            admitted.append(successor.admit_in(self.kv, atomic, self._keys))

        if worker is not None and (successor := worker.successors.pop(self._place)):
            result = await self._leave(partial(hand_over, successor))
            if result.succeeded:
                worker.add_admitted(admitted[-1])
            if not result.failed_check:
                return result.succeeded
            worker.successors.forget(self._place.group)
        return await self._end(self._write_done)

    async def tidy_up(self) -> None:
        """Update the job after the transaction that has ended its attempt.

        This corrects the delay of the next run if the commit was late, and applies a pending
        replacement.
        """
        with suppress(KvorumError):  # The next run is late, or another worker applies it.
            if self._planned is not None and self._now() - self._planned[1] > _LATE:
                place = self._planned[0]  # The TTL has only counted from the commit.
                ttl = hold_ttl(keys.parse_time(place.due) - self._now())
                correcting = self.kv.atomic().touch(f"{self._keys.holds}{place}", ttl)
                await correcting.use_headroom().commit(timeout=_RELEASE_SECONDS)
            if self.job.schedule is not None:
                scheduled = ScheduledJobs(self.kv, self._keys, Deadline(_RELEASE_SECONDS))
                await scheduled.apply_replacement(self._place.job)

    async def release(self) -> None:
        """Let another worker take the job at once. This attempt does not count."""
        await _release(self.kv, self._keys, self._place, self.lease)

    async def retry(self, failure: Failure, seconds: float) -> bool:
        """Let a worker take the job again after this time. False if another one has taken it.

        If the next run of a scheduled job comes earlier, that run is the next attempt. A job that
        `debounce` has given a successor is deleted instead, because its value is outdated.
        """
        now = self._now()
        due, shift = now + timedelta(seconds=seconds), distinct(now) - now
        key = self.job.key or self.job.passed_key
        job = replace(self.job.after(failure), key=key, first_due=self.job.due)
        attempts = self.attempt if failure.counts else self._place.attempts
        if (next_run := self._next_run(self.began)) is not None and next_run <= due:
            job, due, shift = replace(job, first_due=None), next_run, timedelta()
        return await self._end_with_delay(job, due, attempts, shift)

    async def _end_with_delay(
        self, job: JobRecord, due: datetime, attempts: int, shift: timedelta = timedelta()
    ) -> bool:
        return await self._end_with_job(
            job, lambda kept, atomic: self._delay(atomic, kept, due, attempts, shift)
        )

    async def _end_with_job(
        self, job: JobRecord, write: Callable[[JobRecord, Atomic], None]
    ) -> bool:
        try:
            return await self._end(partial(write, job))
        except UniqueViolation as error:  # The job has passed its key to a newer one.
            if job.schedule is not None:
                raise
            if await follows(self.kv, error.owner, self._place.job):
                return await self._end(self._write_done)
            return await self._end(partial(write, replace(job, key=None)))

    async def bury(self, failure: Failure) -> bool:
        """Move the job to the dead ones. False if another worker has taken it.

        Of a scheduled job, this is a copy without the key, whose ID is that of the run.
        """
        return await self._end(lambda atomic: self._write_dead(atomic, failure))

    async def _put_back(self, job: JobRecord, pause: timedelta) -> None:
        """Let the job wait again before it has begun. This attempt does not count."""
        job, due = replace(job, first_due=job.due), self._now() + pause
        await self._end_with_delay(job, due, self._place.attempts)

    async def _step_back(self) -> None:
        """Let a job of a paused group wait where it hides no others. It keeps its turn."""
        behind = replace(self._place, area="behind", time=self._place.due)

        def write(job: JobRecord, atomic: Atomic) -> None:
            atomic.check(self.record_key, exists=True)
            write_job(atomic, self._keys, job)

        await self._end_with_job(replace(self.job, place=behind, first_due=self.job.due), write)

    def _next_run(self, after: datetime) -> datetime | None:
        """Return the time of the next run, or None if the job has no schedule."""
        if self.job.schedule is None:
            return None
        planned = keys.parse_time(max(self._place.due, self.job.due))
        following = self.job.schedule.next_run(max(after, planned))  # A damaged time raises here.
        if planned > after and planned > self.job.schedule.next_run(after + _LATE):
            # A restore has set the store's clock back by more than one run.
            return self.job.schedule.next_run(after)
        return following

    def _write_done(self, atomic: Atomic | SyncAtomic, *, has_failed: bool = False) -> None:
        """Delete the job. A scheduled one waits for its next run."""
        # A run that becomes due during another one is left out, unless a failure is the reason.
        due = self._next_run(self.began if has_failed or self.attempt > 1 else self._now())
        if due is None:
            atomic.delete(self.record_key)
            leave_line(atomic, self._keys, self._place)
        else:
            job = replace(self.job.without_refusals(), errors=(), traceback=None, first_due=None)
            self._delay(atomic, job, due, 0)

    def _write_dead(self, atomic: Atomic, failure: Failure) -> None:
        job, key = self._place.job, self.job.key
        if self.job.schedule is None:
            atomic.check(self._keys.jobs + job, exists=True)
            leave_line(atomic, self._keys, self._place)
        else:
            job, key = self.job.run_id, None
            self._write_done(atomic, has_failed=True)
        place = replace(self._place, time=self._place.due, attempts=self.attempt, job=job, number=0)
        dead = replace(self.job.after(failure), place=place, key=None, schedule=None)
        dead = replace(dead, first_due=self.job.due, follows=None)
        atomic.put(self._keys.jobs + job, dead.value, metadata=dead.metadata(), type="bytes")
        atomic.put(self._keys.dead + job, key, type="json")

    def _now(self) -> datetime:
        """Estimate the current time of the store's clock."""
        return self._epoch + self._elapsed()

    def _elapsed(self) -> timedelta:
        return timedelta(seconds=self._loop.time() + moved_time(self.kv).seconds)

    def _delay(
        self,
        atomic: Atomic | SyncAtomic,
        job: JobRecord,
        due: datetime,
        attempts: int,
        shift: timedelta = timedelta(),
    ) -> None:
        """Let the job wait for this time, unless it was deleted. `shift` only changes its turn."""
        atomic.check(self.record_key, exists=True)
        later = replace(self._place, area="later", time=keys.time(due + shift), attempts=attempts)
        if job.refusals:
            # `first_due` keeps the time of the run, because the place gets the parked time.
            job, later = replace(job, first_due=job.first_due or later.time), later.parked
        self._planned = later, self._now()
        write_job(atomic, self._keys, replace(job, place=later), delay=due - self._now())

    async def _end(self, write: Callable[[Atomic], None]) -> bool:
        """Remove the job from its running place, and write its outcome."""
        result = await self._leave(write)
        if result.failed_check:  # The job was deleted.
            result = await self._leave(lambda atomic: leave_line(atomic, self._keys, self._place))
        elif result.succeeded:
            await self.tidy_up()
        return result.succeeded

    def _leave_in[A: (Atomic, SyncAtomic)](self, atomic: A) -> A:
        if self.worker is not None:
            self.worker.become_idle_in(atomic)
        return self.lease.leave(atomic)

    async def _leave(self, write: Callable[[Atomic], None]) -> AtomicResult:
        """Commit the writes and leave the running place, retrying until the store accepts them.

        A retry is safe because the transaction first checks that this worker still has the job. The
        retries end when `stop` is set. If an earlier commit may have been applied, a failure of
        this check proves nothing, so the error of that commit is raised.
        """
        doubt: KvorumError | None = None
        while True:
            write(leaving := self._leave_in(self.kv.atomic()))
            try:
                result = await self._commit(leaving)
            except NO_ANSWER as error:
                doubt = error if error.maybe_applied else doubt
                self._keep_waiting(error)
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            except QuotaExceeded as error:  # Without its outcome, the attempt would count.
                self._keep_waiting(error)
                await asyncio.sleep(FULL_RETRY_SECONDS)
                continue
            if doubt is not None and result.failed_check == 0:
                raise doubt
            return result

    async def _commit(self, atomic: Atomic) -> AtomicResult:
        """Commit even if the worker is cancelled meanwhile: what is done should not be repeated.

        One call lasts for the whole outage, because only its own retries get its result.
        """
        committing = asyncio.create_task(atomic.otherwise().commit(timeout=FINISH_SECONDS))
        try:
            while True:
                await asyncio.wait([committing], timeout=_WAIT_SECONDS)
                if committing.done():
                    return committing.result()
                self._keep_waiting(OutcomeUnknown("the commit has no answer yet"))
        except asyncio.CancelledError:
            await clean_up(self.kv, _end_soon(committing))
            raise
        except BaseException:
            committing.cancel()
            raise

    def _keep_waiting(self, error: KvorumError) -> None:
        """Log the error, or raise it if the worker has to stop."""
        check_open(self.kv)
        if self.stop is not None and self.stop.is_set():
            raise error
        _logger.warning("the job %s waits for the store: %s", self._place.job, error)


async def _end_soon(committing: asyncio.Task[AtomicResult]) -> None:
    with suppress(TimeoutError, KvorumError):
        await asyncio.wait_for(committing, _RELEASE_SECONDS)


async def _read_job(
    kv: KV, queue_keys: QueueKeys, place: JobPlace, lease: JobLease, entry: Entry[bytes] | None
) -> JobRecord | None:
    """Decode the job that was taken. If it is deleted or damaged, end the lease and return None."""
    if entry is None:
        if place.area != "running":  # `Queue.delete` leaves only a running place behind.
            _logger.warning("%r is dropped, because it has no job", f"{queue_keys.places}{place}")
        await _dropping(kv, queue_keys, place, lease).otherwise().commit()
        return None
    try:
        return JobRecord.read(entry)
    except DecodeError as error:
        record = await kv.get(queue_keys.jobs + place.job, type="bytes") or entry
        with suppress(DecodeError):  # Only the copy in the place may be wrong.
            job = JobRecord.read(record)
            _logger.warning("the copy of a job is ignored, because %s", error)
            return job
        await bury_record(
            _dropping(kv, queue_keys, place, lease), queue_keys, record, place.job, error
        )
        return None


def _dropping(kv: KV, queue_keys: QueueKeys, place: JobPlace, lease: JobLease) -> Atomic:
    """Begin the transaction that ends the lease of a job which cannot run."""
    leave_line(atomic := lease.leave(kv.atomic()), queue_keys, place)
    return atomic


async def _release(kv: KV, queue_keys: QueueKeys, place: JobPlace, lease: JobLease) -> None:
    """Move a job back to its previous place, if this worker has taken it."""
    origin = f"{queue_keys.places}{place}"
    await give_back(
        kv, lambda: lease.leave(kv.atomic()).put(origin, None, type="json"), lease.seconds
    )
