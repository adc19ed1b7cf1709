"""`Queue`: puts jobs, takes them, and reports about them."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta, tzinfo
from functools import partial
from types import EllipsisType
from typing import Any, Literal, overload

from kvorum import keys, limits
from kvorum.atomic import Atomic
from kvorum.codecs import Codec, Typed, ValueType, codec_of, encode_value
from kvorum.durations import Duration, to_milliseconds
from kvorum.entry import Entry
from kvorum.errors import (
    Conflict,
    InvalidArgument,
    UniqueViolation,
)
from kvorum.kv import KV
from kvorum.patterns.queue.consumer import Consumer, check_limit
from kvorum.patterns.queue.dead_jobs import OnJobs, delete_all, retry_all, revive
from kvorum.patterns.queue.debouncing import Call, debounce
from kvorum.patterns.queue.groups import check_concurrency
from kvorum.patterns.queue.intake import Intake, Source, Terms
from kvorum.patterns.queue.job import Job, Outcome, job_of
from kvorum.patterns.queue.layout import (
    Area,
    JobPlace,
    QueueKeys,
    skipping_damage,
    urgency,
)
from kvorum.patterns.queue.listing import Listing, read_pages, text_in
from kvorum.patterns.queue.purging import purge
from kvorum.patterns.queue.records import (
    JobRecord,
    check_group,
    check_key,
    delay_of,
    delete_job,
    distinct,
    free_key,
    is_id,
    key_in_use,
    locate,
    mark_changed,
    new_id,
    refuse_schedule,
    require_revision,
    write_job,
)
from kvorum.patterns.queue.reports import (
    DeadJob,
    JobInfo,
    JobPage,
    JobState,
    QueueStatistics,
    RetriedJobs,
)
from kvorum.patterns.queue.running_job import is_caller
from kvorum.patterns.queue.scheduled_jobs import ScheduledJobs
from kvorum.patterns.queue.schedules import schedule_of
from kvorum.patterns.queue.statistics import read_statistics
from kvorum.patterns.queue.worker.runners import Handler, runner_factory
from kvorum.patterns.queue.worker.worker import Worker
from kvorum.patterns.shared.arguments import Id, check_id, check_text, check_type, check_writes
from kvorum.patterns.shared.stopping import StopFlag, check_stop, stop_or_signals, unless_stopped
from kvorum.toolkit import (
    Deadline,
    check_one_partition,
    check_partition_of_writes,
    enter_event_loop,
)
from kvorum.toolkit._moved_time import moved_time
from kvorum.transaction import Transaction


class Queue[T]:
    """Jobs for any number of workers, in all processes together.

        queue = Queue(kv, "emails")
        await queue.put({"to": "ann@example.org"})

        async for job in queue.consume():
            async with job:
                await send(job.value)

    Guarantee: a job that was put is taken by one worker at a time, until one has finished it. The
    effects that a worker writes with `Job.finish` happen exactly once. Other effects can happen
    again if a worker dies, or cannot reach the store for as long as its lease.

    Putting, taking and finishing a job cost one round trip each. Busy workers look for jobs once a
    second. Idle workers wait without polling, and only one of them tries to take a new job. Loops
    over `consume` of one `Queue` count as one worker.

    `type` says how values are written. Jobs with a higher `priority` come first, and then the
    oldest ones. Several workers can change this order slightly. An int or a UUID as `name`, or as
    the `key` or `group` of a job, means the same as its text.
    """

    @overload
    def __init__(self: Queue[str], kv: KV, name: Id, *, type: Literal["text"]) -> None: ...

    @overload
    def __init__(self: Queue[bytes], kv: KV, name: Id, *, type: Literal["bytes"]) -> None: ...

    @overload
    def __init__(self: Queue[T], kv: KV, name: Id, *, type: Typed[T]) -> None: ...

    @overload
    def __init__(self: Queue[Any], kv: KV, name: Id, *, type: ValueType | None = None) -> None: ...

    def __init__(self, kv: KV, name: Id, *, type: ValueType | None = None) -> None:
        name = check_id("name", name)
        self._kv = check_one_partition(kv, name, "the queue")
        self._name = name
        self._keys = QueueKeys(name)
        self._intakes: dict[int, tuple[asyncio.AbstractEventLoop, Intake]] = {}
        """For each `group_concurrency`, what the loops over `consume` of one event loop share."""
        self._codec: Codec[T] = codec_of(kv.value_type if type is None else type)
        self._source = Source(self._keys, self._kv, kv, self._codec)
        self._listing = Listing(self._kv, self._keys, self._codec)

    async def put(
        self,
        value: T,
        *,
        delay: Duration | None = None,
        at: datetime | None = None,
        priority: int = 0,
        key: Id | None = None,
        group: Id | None = None,
        timeout: float | None = None,
    ) -> str:
        """Add a job, and return its ID.

        It is taken after `delay` (seconds, or a timedelta) at the earliest, or `at` a time with a
        time zone. A time in the past means now.

        If there is a job with the same `key` that is neither finished nor dead, nothing is added:
        the ID is that of the other job. But a running job that puts its own key passes the key on
        to the new job, unless it is a scheduled job.

        The jobs of a `group` run one at a time, in the order of their commits. Groups take turns. A
        delay or a priority never changes this order: it applies when the job is first in its group.
        """
        put_to = partial(
            self.put_to, value=value, delay=delay, at=at, priority=priority, key=key, group=group
        )
        return (await self._put(put_to, timeout))[0]

    async def put_new(
        self,
        value: T,
        *,
        key: Id,
        delay: Duration | None = None,
        at: datetime | None = None,
        priority: int = 0,
        group: Id | None = None,
        timeout: float | None = None,
    ) -> str | None:
        """Like `put`, but return None if nothing was added, because another job has the `key`."""
        key = check_id("key", key)
        put_to = partial(
            self.put_to, value=value, delay=delay, at=at, priority=priority, key=key, group=group
        )
        job, is_added = await self._put(put_to, timeout)
        return job if is_added else None

    async def _put(
        self, put_to: Callable[[Atomic], str], timeout: float | None
    ) -> tuple[str, bool]:
        """Return the ID of the job, and whether it was added."""
        deadline = Deadline.of(self._kv, timeout)
        while True:
            atomic = self._kv.atomic()
            job = put_to(atomic)
            try:
                await atomic.commit(timeout=deadline.left())
            except UniqueViolation as error:
                job = error.owner.removeprefix(self._keys.jobs)
                await enter_event_loop()
                if is_caller(job) and await free_key(self._kv, error.owner, deadline):
                    continue
                return job, False
            return job, True

    def put_to(
        self,
        atomic: Atomic | Transaction,
        value: T,
        *,
        delay: Duration | None = None,
        at: datetime | None = None,
        priority: int = 0,
        key: Id | None = None,
        group: Id | None = None,
    ) -> str:
        """Add a job in a transaction, and return its ID. The parameters are those of `put`.

        The transaction fails with `UniqueViolation` if there is a job with the same `key`, unless
        it finishes this job (`Job.finish`).
        """
        check_partition_of_writes(self._kv, check_writes(atomic))
        check_type("priority", priority, int, "an int")
        key = None if key is None else check_key(check_id("key", key))
        time = distinct(datetime.now(UTC) + moved_time(self._kv).ahead())
        if wait := delay_of(time, delay, at):
            time += wait
        area: Area = "ready" if wait is None else "later"
        place = JobPlace(area, urgency(priority), keys.time(time), 0, new_id())
        data = encode_value(value, self._codec, self._keys.jobs + place.job)
        if group is not None:
            place = replace(place, area="behind", group=check_group(group))
        write_job(atomic, self._keys, JobRecord(data, place, key), delay=wait)
        return place.job

    async def debounce(
        self,
        value: T,
        *,
        key: Id,
        delay: Duration,
        max_delay: Duration | None = None,
        priority: int = 0,
        group: Id | None = None,
        timeout: float | None = None,
    ) -> str:
        """Add a job in place of the waiting one with this `key`, and return the ID of the job.

        The `delay` begins again with each call. With `max_delay`, the job is due at the latest this
        time after the first call, and further calls then only change its value. Without a `group`,
        the job stays in the group of the one that it replaces.

        If the job with the key is running, the new job begins after that one has ended, and that
        one is not retried. So a job always begins after the last call.

        Of concurrent calls with one store, the last one gives the value. Between processes, any of
        the concurrent calls can give it.

        Raises `InvalidArgument` if the job with the key has a schedule.
        """
        key, deadline = check_key(check_id("key", key)), Deadline.of(self._kv, timeout)
        call = Call(
            encode_value(value, self._codec, key),
            _span("delay", delay),
            None if max_delay is None else _span("max_delay", max_delay),
            urgency(check_type("priority", priority, int, "an int")),
            "" if group is None else check_group(group),
        )
        return await debounce(self._kv, self._keys, key, call, deadline)

    async def pause(self, group: Id, *, timeout: float | None = None) -> bool:
        """Let workers take no job of this group until `resume`. False if it was paused already.

        Running jobs go on, and new ones can be added. The group need not have any jobs.
        """
        key = self._keys.paused + check_group(group)
        pausing = self._kv.atomic().check(key, exists=False).put(key, None, type="json")
        return (await pausing.use_headroom().otherwise().commit(timeout=timeout)).succeeded

    async def resume(self, group: Id, *, timeout: float | None = None) -> bool:
        """Let the jobs of a paused group run again. False if it was not paused."""
        key = self._keys.paused + (part := check_group(group))
        mark_changed(resuming := self._kv.atomic().check(key, exists=True), self._keys, part)
        resuming.delete(key).use_headroom()
        return (await resuming.otherwise().commit(timeout=timeout)).succeeded

    async def schedule(
        self,
        key: Id,
        value: T,
        *,
        every: Duration | None = None,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        timeout: float | None = None,
    ) -> str:
        """Add a job that runs again and again, and return its ID. Any process may repeat the call.

        It runs at the times of the expression `cron`, such as "30 9 * * MON", in the `timezone`
        (a name such as "Europe/Berlin", or its `ZoneInfo`; by default UTC). Or it runs at the
        multiples of `every` (seconds, or a timedelta) since 1970 in UTC: at each full hour for an
        hour, at midnight for a day. The store's clock counts. Runs that were missed are not made up
        for. A call with another value or schedule replaces them at any moment. A run that is due
        still happens, with the new value. An attempt that is running ends with the old value.

        Raises `UniqueViolation` if a job of `put` has this `key`, and is neither finished nor dead.
        """
        key = check_key(check_id("key", key))
        schedule = schedule_of(every, cron, timezone)
        data = encode_value(value, self._codec, key)
        deadline = Deadline.of(self._kv, timeout)
        return await ScheduledJobs(self._kv, self._keys, deadline).put(key, data, schedule)

    async def unschedule(self, key: Id, *, timeout: float | None = None) -> bool:
        """End the schedule with this key, and return whether there was one.

        An attempt that is running can still finish. No further attempt begins.
        """
        deadline = Deadline.of(self._kv, timeout)
        scheduled = ScheduledJobs(self._kv, self._keys, deadline)
        while True:
            entry, _ = await scheduled.with_key(check_key(check_id("key", key)))
            if entry is None or JobRecord.read(entry).schedule is None:
                return False
            with suppress(Conflict):
                return await scheduled.end(entry)
            await deadline.back_off()

    async def schedules(self) -> list[JobInfo[T]]:
        """Return the scheduled jobs, sorted by their keys. It reads all jobs that have a key."""
        return await self._listing.schedules()

    async def consume(
        self,
        *,
        lease: Duration = 60,
        max_attempts: int | Callable[[T], int] = 10,
        backoff: Duration | Callable[[T], Duration] = 10,
        group_concurrency: int = 1,
        stop: StopFlag | None = None,
    ) -> AsyncIterator[Job[T]]:
        """Take one job after the other, and wait for more. Use each with `async with`.

        At the end of the block, the job is finished. If the block raises an exception, the job is
        tried again after `backoff`, then after twice that time, and so on, up to an hour; after
        `max_attempts` it is dead. `SystemExit` also counts as a failure, and then ends the worker.
        A worker that is cancelled, or interrupted by Ctrl-C, releases its job at once.

        An attempt that ends with `QuotaExceeded` does not count. The job runs again after its
        backoff, when the store has space.

        A job can decide this itself: see `FinalError`, `RetryLater` and `Postpone`. `max_attempts`
        and `backoff` can also be functions of the value of a job. They must not block. If they
        raise an exception, the attempt fails.

        The `lease` is renewed while the block runs. If the worker dies, another one gets the job
        after that time. If the lease is lost, the block is cancelled, and the loop goes on. Errors
        that can pass, such as an unreachable store, do not end the loop.

        `group_concurrency` jobs of a group may run at once, in all workers together. They begin in
        order, but a job that is delayed or waits for a retry only uses one of the places. Give all
        workers of a queue the same number.

        The loop ends when the event `stop` is set, also while it waits for a job.
        """
        check_stop(stop)
        loop, intake = self._intakes.get(check_concurrency(group_concurrency), (None, None))
        if intake is None or loop is not asyncio.get_running_loop():
            intake = Intake([self._source], group_concurrency)
            self._intakes[group_concurrency] = asyncio.get_running_loop(), intake
        terms = Terms(lease, max_attempts, backoff)
        try:
            while stop is None or not stop.is_set():
                attempt = await unless_stopped(intake.take(terms, stop=stop), stop)
                if attempt is None:
                    return
                intake.free()  # Each loop limits itself to one job.
                if stop is not None and stop.is_set():
                    await attempt.release()
                elif attempt.state is None:
                    yield job_of(attempt)
        finally:
            await intake.rest()

    def consumer(
        self,
        *,
        also: Sequence[Queue[T]] = (),
        limit: int | None = 1,
        lease: Duration = 60,
        max_attempts: int | Callable[[T], int] = 10,
        backoff: Duration | Callable[[T], Duration] = 10,
        group_concurrency: int = 1,
    ) -> Consumer[T]:
        """Return an object that takes jobs, which the program ends later. Close it in the end.

        It takes jobs from this queue and those in `also` in turn, and holds up to `limit` of them
        at a time. None is no limit. The other parameters are those of `consume`.
        """
        sources = [self._source, *_sources_of(also, "also")]
        intake = Intake(sources, group_concurrency, check_limit(limit), takes_more=True)
        return Consumer(intake, Terms(lease, max_attempts, backoff), _sources_of)

    async def run(
        self,
        handler: Handler[T],
        *,
        also: Sequence[Queue[T]] = (),
        concurrency: int = 1,
        group_concurrency: int = 1,
        processes: bool = False,
        initializer: Callable[[], object] | None = None,
        max_jobs_per_child: int | None = None,
        time_limit: Duration | Callable[[T], Duration | None] | None = None,
        grace: Duration = 25,
        until_empty: bool = False,
        lease: Duration = 60,
        max_attempts: int | Callable[[T], int] = 10,
        backoff: Duration | Callable[[T], Duration] = 10,
        stop: StopFlag | None = None,
        on_outcome: Callable[[Outcome[T]], object] | None = None,
    ) -> None:
        """Run a worker, which calls `handler(job)` for each job until it is stopped.

        A coroutine function gets a `Job`, and runs in the event loop. Any other function gets a
        `BlockingJob`, and runs in a thread. Failures are retried as described in `consume`.

        At SIGTERM or Ctrl-C, the worker takes no more jobs, waits for the running ones, and
        returns. A second signal ends the process. Only the main thread can handle signals.

        Args:
            also: more queues of the same store. All queues take turns, and share `concurrency`.
            concurrency: how many jobs run at a time.
            group_concurrency: how many jobs of a group run at a time, as in `consume`.
            processes: run the handler in child processes, which import it. It may then hold the
                GIL or crash.
            initializer: each child process calls it before it imports the handler.
            max_jobs_per_child: replace a child process after so many jobs, to free leaked memory.
            time_limit: a job that takes longer has failed. A coroutine is cancelled, and a child is
                killed. A thread goes on, but cannot finish the job any more. Like `max_attempts`,
                the limit can be a function of the value.
            grace: for how long a worker that stops waits for its jobs. It ends the others as at
                the time limit, and releases them without counting the attempt.
            until_empty: also stop when no job is waiting and none is running in this worker.
            stop: an event that stops the worker. With it, the worker does not handle signals.
            on_outcome: is called in this process after each attempt, in the event loop or a thread.
        """
        await enter_event_loop()
        worker = Worker(
            self._kv,
            Intake([self._source, *_sources_of(also, "also")], group_concurrency),
            Terms(lease, max_attempts, backoff),
            runner_factory(
                handler, processes=processes, initializer=initializer, max_jobs=max_jobs_per_child
            ),
            concurrency=concurrency,
            time_limit=time_limit,
            grace=grace,
            on_outcome=on_outcome,
        )
        with stop_or_signals(stop) as flag:
            await worker.run(flag, until_empty=until_empty)

    async def purge(self) -> int:
        """Delete the waiting and the delayed jobs, and return their number.

        Scheduled and dead jobs stay, and so do those that a worker has taken and not ended. Jobs
        that are added or retried during the call may stay too. Each 256 jobs cost two round trips,
        and jobs of groups about twice as many. After an error, some jobs may have been deleted.
        """
        return await purge(self._kv, self._keys)

    async def delete(
        self, id: str, *, revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Delete a job, dead or not, and return whether it was there.

        If it is running, its worker goes on, and can still finish it. With `revision`, this raises
        `Conflict` if the job has another `JobInfo.revision`, for example after a retry.
        """
        job = self._keys.jobs + check_text("the ID of a job", id)
        deadline = Deadline.of(self._kv, timeout)
        while True:
            entry = await self._kv.get(job, type="bytes", timeout=deadline.left())
            if entry is None:
                await self._refuse_key(id, deadline)
                return False
            require_revision(entry, revision)
            with suppress(Conflict):
                if (record := JobRecord.read(entry)).schedule is not None:
                    return await ScheduledJobs(self._kv, self._keys, deadline).end(entry)
                deleting, is_waiting = self._kv.atomic(), False
                if record.place.group:
                    found = await locate(self._kv, self._keys, entry, deadline.left())
                    found.check(deleting, self._keys)
                    is_waiting = found.place is not None
                delete_job(deleting, self._keys, entry, is_waiting=is_waiting)
                await deleting.use_headroom().commit(timeout=deadline.left())
                return True
            await deadline.back_off()

    async def cancel(
        self,
        id: str | None = None,
        *,
        key: Id | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Delete a job if it waits for a worker or for its time. True means that it will not run.

        Pass either the `id` that `put` has returned, or the `key` that it was given.

        False if the job is dead, is gone, or was taken by a worker that has not reported an
        outcome. Raises `InvalidArgument` for a scheduled job, and for an `id` that `put` cannot
        have returned. `revision` works as in `delete`.
        """
        deadline = Deadline.of(self._kv, timeout)
        while entry := await self._find(id, key, deadline):
            require_revision(entry, revision)
            refuse_schedule(JobRecord.read(entry))
            with suppress(Conflict):
                found = await locate(self._kv, self._keys, entry, deadline.left())
                if found.place is None:
                    break
                found.check(deleting := self._kv.atomic(), self._keys)
                delete_job(deleting, self._keys, entry)
                await deleting.use_headroom().commit(timeout=deadline.left())
                return True
            await deadline.back_off()
        if entry is None and id is not None and not is_id(id):
            raise InvalidArgument(
                f"cancel in the queue {self._name!r} got text that is not the ID of a job: for "
                "the key of a job, pass key="
            )
        return False

    async def _refuse_key(self, id: str, deadline: Deadline) -> None:
        """Raise `InvalidArgument` if text that names no job is the key of one.

        Other text is no mistake, because it can come from the URL of a request.
        """
        entry = None
        with suppress(UnicodeEncodeError):  # Only valid text can be the key of a job.
            if not is_id(id) and 0 < len(id.encode()) <= limits.MAX_INDEX_VALUE_BYTES:
                entry = await self._find(None, id, deadline)
        if entry:
            job = entry.key.removeprefix(self._keys.jobs)
            raise InvalidArgument(f"the given ID is the key of the job {job}: give this ID instead")

    async def _find(
        self, id: str | None, key: Id | None, deadline: Deadline
    ) -> Entry[bytes] | None:
        """Return the record of the job that the arguments of `cancel` name."""
        if id is not None and key is None:
            job = self._keys.jobs + check_text("the ID of a job", id)
            return await self._kv.get(job, type="bytes", timeout=deadline.left())
        if key is not None and id is None:
            scheduled = ScheduledJobs(self._kv, self._keys, deadline)
            return (await scheduled.with_key(check_key(check_id("key", key))))[0]
        raise InvalidArgument("cancel takes either the ID of a job, or key=")

    async def dead(self) -> AsyncIterator[DeadJob[T]]:
        """Iterate over the jobs that have failed too often."""
        async for dead in self._kv.scan(self._keys.dead, keys_only=True):
            job = self._keys.jobs + dead.key.removeprefix(self._keys.dead)
            entry = await self._kv.get(job, type="bytes")
            if entry is not None:
                with skipping_damage():
                    yield DeadJob(JobRecord.read(entry), self._codec)

    async def retry(
        self, id: str, *, revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Let workers take a dead job again. False if there is none with this ID.

        A job of a group becomes the last one of that group.

        The job has its `key` again. If another job has this key by now, this raises
        `UniqueViolation`, and the job stays dead. `revision` works as in `delete`.
        """
        job, dead = self._keys.jobs + check_text("the ID of a job", id), self._keys.dead + id
        reading = self._kv.atomic().get(job, type="bytes").get(dead, type="bytes")
        deadline = Deadline.of(self._kv, timeout)
        entry, mark = (await reading.commit(timeout=deadline.left())).results
        if entry is None or mark is None:
            await self._refuse_key(id, deadline)
            return False
        require_revision(entry, revision)
        retrying = revive(self._kv, self._kv.atomic(), self._keys, entry, mark)
        try:
            return (await retrying.otherwise().commit(timeout=deadline.left())).succeeded
        except UniqueViolation as error:
            raise key_in_use(
                self._keys, str(text_in(mark)), error.owner, f"the job {id} stays dead"
            ) from None

    async def retry_dead(
        self, *, until: int | None = None, on_progress: OnJobs | None = None
    ) -> RetriedJobs:
        """Like `retry` for all dead jobs. After an error, some of them may have been retried.

        The jobs of a group join its end in the order in which they have died.

        With `until`, jobs that have died after this revision stay dead. Pass
        `QueueStatistics.revision` to change only the jobs that were counted.

        `on_progress` gets the number of jobs so far, after each 256 jobs and after the last one.
        """
        return await retry_all(self._kv, self._keys, until, on_progress)

    async def delete_dead(
        self, *, until: int | None = None, on_progress: OnJobs | None = None
    ) -> int:
        """Delete all dead jobs, and return their number. Otherwise like `retry_dead`."""
        return await delete_all(self._kv, self._keys, until, on_progress)

    async def get(self, id: str, *, timeout: float | None = None) -> JobInfo[T] | None:
        """Return a job in any state, without taking it. None if it is finished or deleted."""
        deadline = Deadline.of(self._kv, timeout)
        job = await self._listing.job(check_text("the ID of a job", id), deadline.left())
        if job is None:
            await self._refuse_key(id, deadline)
        return job

    async def jobs(
        self, state: JobState, *, limit: int | None = None, cursor: str | EllipsisType | None = ...
    ) -> JobPage[T]:
        """Return the jobs in a state, without taking them.

        Waiting jobs whose lease or delay has expired come first, and then the others by priority
        and age. Delayed and running jobs are ordered by `due_at`, and dead jobs by their IDs.
        Waiting jobs of groups follow the plain ones. Jobs that wait for their group come last.

        With a `limit` or a `cursor` (None for the first page), the result is one page. It has
        `limit` jobs (100 by default), including the damaged ones, unless it is the last page.

        Raises:
            LimitExceeded: the jobs exceed `limits.MAX_LIST_BYTES`.
            InvalidCursor: the cursor belongs to another state.
        """
        return await read_pages(partial(self._listing.page, state), limit, cursor)

    async def search_dead(
        self, text: str = "", *, limit: int | None = None, cursor: str | EllipsisType | None = ...
    ) -> JobPage[T]:
        """Return the dead jobs that contain the text, the newest first.

        The text can be in the ID, the key, the stored value, the errors or the traceback, in upper
        or lower case. The call reads dead jobs until the page is full. Otherwise like `jobs`.

        The first page reads the keys of all dead jobs. Use the same `Queue` object for the
        following pages, so that only a few of them read these keys again.
        """
        return await read_pages(partial(self._listing.search_dead, text), limit, cursor)

    async def statistics(self) -> QueueStatistics:
        """Count the jobs, and find the largest and the paused groups.

        The store counts the keys of all jobs, but the call reads at most 20,000 of them.
        """
        return await read_statistics(self._kv, self._keys)

    def __repr__(self) -> str:
        return f"<Queue {self._keys.prefix}>"


def _span(name: str, duration: Duration) -> timedelta:
    return timedelta(milliseconds=to_milliseconds(name, duration) if duration else 0)


def _sources_of[T](queues: Sequence[Queue[T]], name: str = "queues") -> list[Source[T]]:
    for queue in check_type(name, queues, (list, tuple), "a list of queues"):
        check_type(f"each item of {name}", queue, Queue, "a Queue")
    return [queue._source for queue in queues]  # noqa: SLF001 - of this module
