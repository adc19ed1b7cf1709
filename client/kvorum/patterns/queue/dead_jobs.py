"""Retries and deletes dead jobs: one, or all of them in transactions of many jobs.

The dead jobs are visited once, in the order of their IDs. So a call ends even if the jobs die again
at once. The IDs are random, so jobs of groups are retried last, in the order of their deaths.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from itertools import batched
from typing import Final

from kvorum import keys, limits
from kvorum.atomic import Atomic
from kvorum.entry import Entry
from kvorum.errors import DecodeError, LimitExceeded, RangeTooLarge, UniqueViolation
from kvorum.kv import KV
from kvorum.patterns.queue.layout import QueueKeys, skipping_damage
from kvorum.patterns.queue.listing import read_jobs, text_in
from kvorum.patterns.queue.records import JobRecord, distinct, write_job
from kvorum.patterns.queue.reports import RetriedJobs
from kvorum.patterns.shared.arguments import check_function
from kvorum.toolkit import check_count
from kvorum.toolkit._moved_time import moved_time

type OnJobs = Callable[[int], Awaitable[object]]

_BATCH_JOBS: Final = limits.MAX_TRANSACTION_OPERATIONS // 4
"""The number of jobs in one transaction. Retrying a plain job needs a check and three writes."""


def revive(
    kv: KV, atomic: Atomic, queue_keys: QueueKeys, entry: Entry[bytes], mark: Entry[bytes]
) -> Atomic:
    """Let a dead job wait again, with its key, if it is still dead. `mark` is its dead record."""
    now = moved_time(kv).ahead() + datetime.now(UTC)
    job, time = JobRecord.read(entry), keys.time(distinct(now))
    place = replace(job.place, area="behind" if job.place.group else "ready", time=time, attempts=0)
    atomic.check(mark.key, revision=mark.revision).delete(mark.key)
    write_job(atomic, queue_keys, replace(job, place=place, key=text_in(mark)))
    return atomic


async def retry_all(
    kv: KV, queue_keys: QueueKeys, until: int | None, on_progress: OnJobs | None
) -> RetriedJobs:
    refused = 0

    async def retry(jobs: Sequence[tuple[Entry[bytes], Entry[bytes]]]) -> int:
        """Retry the jobs together. If this fails, retry each half."""
        nonlocal refused
        try:
            retrying = kv.atomic()
            for entry, mark in jobs:
                revive(kv, retrying, queue_keys, entry, mark)
            if (await retrying.otherwise().commit()).succeeded:
                return len(jobs)
        except UniqueViolation:
            refused += len(jobs) == 1
        except DecodeError:
            if len(jobs) == 1:
                with skipping_damage():
                    raise
        except LimitExceeded:
            if len(jobs) == 1:
                raise
        half = len(jobs) // 2
        return await retry(jobs[:half]) + await retry(jobs[half:]) if half else 0

    retried, in_groups = 0, list[Entry[bytes]]()
    async for marks in _batches(kv, queue_keys, until, on_progress):
        async for jobs in _with_records(kv, queue_keys, marks):
            plain = []
            for entry, mark in jobs:
                if _has_group(entry):
                    in_groups.append(mark)
                else:
                    plain.append((entry, mark))
            retried += await retry(plain) if plain else 0
    in_groups.sort(key=lambda mark: mark.revision)
    for marks in batched(in_groups, _BATCH_JOBS, strict=False):
        async for jobs in _with_records(kv, queue_keys, marks):
            retried += await retry(jobs)
    return RetriedJobs(retried, refused)


async def _with_records(
    kv: KV, queue_keys: QueueKeys, marks: Sequence[Entry[bytes]]
) -> AsyncIterator[list[tuple[Entry[bytes], Entry[bytes]]]]:
    """Iterate over the records of the jobs with their marks, as many as one read returns."""
    while marks:
        ids = [mark.key.removeprefix(queue_keys.dead) for mark in marks]
        entries = await read_jobs(kv, queue_keys, ids)
        pairs = zip(entries, marks, strict=False)
        if jobs := [(entry, mark) for entry, mark in pairs if entry is not None]:
            yield jobs
        marks = marks[len(entries) :]


def _has_group(entry: Entry[bytes]) -> bool:
    try:
        return bool(JobRecord.read(entry).place.group)
    except DecodeError:  # The retry reports it.
        return False


async def delete_all(
    kv: KV, queue_keys: QueueKeys, until: int | None, on_progress: OnJobs | None
) -> int:
    async def delete(marks: Sequence[Entry[bytes]]) -> int:
        """Delete the jobs together, without reading them. If this fails, delete each half."""
        deleting = kv.atomic()
        for mark in marks:
            deleting.check(mark.key, revision=mark.revision).delete(mark.key)
            deleting.delete(queue_keys.jobs + mark.key.removeprefix(queue_keys.dead))
        try:
            if (await deleting.otherwise().commit()).succeeded:
                return len(marks)
        except RangeTooLarge:
            if len(marks) == 1:
                raise
        half = len(marks) // 2
        return await delete(marks[:half]) + await delete(marks[half:]) if half else 0

    return sum(
        [await delete(marks) async for marks in _batches(kv, queue_keys, until, on_progress)]
    )


async def _batches(
    kv: KV, queue_keys: QueueKeys, until: int | None, on_progress: OnJobs | None
) -> AsyncIterator[Sequence[Entry[bytes]]]:
    """Iterate over the records that mark jobs as dead, and were written up to a revision."""
    if until is not None:
        check_count("until", until)
    if on_progress is not None:
        check_function("on_progress", on_progress)
    cursor, visited = None, 0
    while True:
        page = await kv.list(queue_keys.dead, limit=_BATCH_JOBS, cursor=cursor, type="bytes")
        if marks := [mark for mark in page if until is None or mark.revision <= until]:
            yield marks
            visited += len(marks)
            if on_progress is not None:
                await on_progress(visited)
        if (cursor := page.cursor) is None:
            return
