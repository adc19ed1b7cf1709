"""Replaces the job that has a key, for `Queue.debounce`.

A job that waits is deleted. A running job passes its key to the new job, which *follows* it: a
worker that takes the new job too early puts it back. So the worker of the running job needs to know
nothing, and can have any version.
"""

from datetime import timedelta
from typing import Final

from kvorum.atomic import Atomic
from kvorum.entry import Entry
from kvorum.kv import KV
from kvorum.patterns.queue.layout import QueueKeys
from kvorum.patterns.queue.records import JobRecord, delete_job, drop_key, locate, refuse_schedule
from kvorum.toolkit import Deadline

_MIN_PAUSE: Final = timedelta(seconds=0.2)
_MAX_PAUSE: Final = timedelta(seconds=10)


async def supersede(
    kv: KV, queue_keys: QueueKeys, atomic: Atomic, entry: Entry[bytes], deadline: Deadline
) -> str | None:
    """Free the key of a job in a transaction. Return the ID of the job that the new one follows."""
    refuse_schedule(job := JobRecord.read(entry))
    found = await locate(kv, queue_keys, entry, deadline.left())
    found.check(atomic, queue_keys)
    if found.place is None:
        drop_key(atomic, entry)
        return job.place.job
    delete_job(atomic, queue_keys, entry)
    return job.follows


async def is_unfinished(kv: KV, queue_keys: QueueKeys, job: str | None) -> bool:
    """Whether there is a job with this ID, and it is not dead."""
    if job is None:
        return False
    reading = kv.atomic().list(queue_keys.jobs + job, limit=1, keys_only=True)
    records, dead = (await reading.get(queue_keys.dead + job, type="bytes").commit()).results
    return bool(records.entries) and dead is None


def pause_after(waited: timedelta) -> timedelta:
    """How long a job is put back. The pause grows, so that a long wait needs few writes."""
    return min(max(waited / 4, _MIN_PAUSE), _MAX_PAUSE)
