"""Deletes the waiting and the delayed jobs of a queue, in transactions of many jobs.

Each area is visited once, from its end. So the call ends even if jobs are added, and it meets the
workers, which begin at the other end, only with its last jobs.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final

from kvorum import limits
from kvorum.entry import Entry
from kvorum.errors import DecodeError
from kvorum.kv import KV
from kvorum.patterns.queue.groups import first_place_in
from kvorum.patterns.queue.layout import JobPlace, QueueKeys, skipping_damage
from kvorum.patterns.queue.listing import read_jobs
from kvorum.patterns.queue.records import JobRecord, leave_line

_BATCH_JOBS: Final = limits.MAX_TRANSACTION_OPERATIONS // 4
"""A plain job needs a check and three deletions."""
_BATCH_GROUP_JOBS: Final = limits.MAX_TRANSACTION_OPERATIONS // 6
_BATCH_ENTRIES: Final = limits.MAX_TRANSACTION_OPERATIONS // 2

type _Waiting = tuple[JobPlace, Entry[bytes]]
"""A place, and its record."""


async def purge(kv: KV, queue_keys: QueueKeys) -> int:
    count, grouped = 0, queue_keys.grouped
    # Workers move jobs from each of these areas to the following ones.
    for area in "later", "ready":
        async for jobs in _places(kv, queue_keys, area, _BATCH_JOBS):
            count += len(await _delete(kv, queue_keys, await _unscheduled(kv, queue_keys, jobs)))
    if not await queue_keys.has_groups(kv):
        return count
    deleted = set[str]()
    for area in "behind", "later", "ready":
        async for jobs in _places(kv, grouped, area, _BATCH_GROUP_JOBS):
            deleted.update(await _delete(kv, grouped, jobs))
    await _trim_lines(kv, grouped, deleted)
    return count + len(deleted)


async def _pages(kv: KV, prefix: str, limit: int) -> AsyncIterator[Sequence[Entry[bytes]]]:
    end = f"{prefix[:-1]};"  # A semicolon follows the colon.
    while True:
        page = await kv.list(start=prefix, end=end, limit=limit, reverse=True, type="bytes")
        yield page.entries
        if page.complete:
            return
        end = page.entries[-1].key


async def _places(
    kv: KV, queue_keys: QueueKeys, area: str, limit: int
) -> AsyncIterator[list[_Waiting]]:
    async for entries in _pages(kv, f"{queue_keys.places}{area}:", limit):
        jobs = []
        for entry in entries:
            with skipping_damage():
                jobs.append((JobPlace.of_key(entry.key, queue_keys.places), entry))
        yield jobs


async def _unscheduled(kv: KV, queue_keys: QueueKeys, jobs: list[_Waiting]) -> list[_Waiting]:
    """Leave out the scheduled jobs. The records are read only for places without a copy."""
    scheduled = {place.job for place, entry in jobs if _has_schedule(entry)}
    unknown = [place.job for place, entry in jobs if not entry.metadata]
    while unknown:
        records = await read_jobs(kv, queue_keys, unknown)
        scheduled |= {job for job, one in zip(unknown, records, strict=False) if _has_schedule(one)}
        unknown = unknown[len(records) :]
    return [(place, entry) for place, entry in jobs if place.job not in scheduled]


def _has_schedule(entry: Entry[bytes] | None) -> bool:
    with suppress(DecodeError):
        return entry is not None and JobRecord.read(entry).schedule is not None
    return False


async def _delete(kv: KV, queue_keys: QueueKeys, jobs: Sequence[_Waiting]) -> list[str]:
    """Delete the jobs together, and return their IDs. If one has moved, delete each half."""
    if not jobs:
        return []
    deleting = kv.atomic().use_headroom()
    for place, entry in jobs:
        deleting.check(entry.key, exists=True).delete(entry.key)
        deleting.delete(f"{queue_keys.holds}{place}").delete(queue_keys.jobs + place.job)
        leave_line(deleting, queue_keys, place)
    if (await deleting.otherwise().commit()).succeeded:
        return [place.job for place, _ in jobs]
    if not (half := len(jobs) // 2):
        return []
    return await _delete(kv, queue_keys, jobs[half:]) + await _delete(kv, queue_keys, jobs[:half])


async def _trim_lines(kv: KV, queue_keys: QueueKeys, deleted: set[str]) -> None:
    """Delete the entries of deleted jobs. Workers would do it too, but only few at a time."""
    async for entries in _pages(kv, f"{queue_keys.groups}line:", _BATCH_ENTRIES):
        if gone := [one for one in entries if (at := first_place_in(one)) and at.job in deleted]:
            trimming = kv.atomic().use_headroom()
            for entry in gone:
                trimming.check(entry.key, revision=entry.revision).delete(entry.key)
            await trimming.otherwise().commit()
