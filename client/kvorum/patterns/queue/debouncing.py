"""Replaces the job that has a key, for `Queue.debounce`.

A job that waits is deleted. A running job passes its key to the new job, which *follows* it: a
worker that takes the new job too early puts it back. So the worker of the running job needs to know
nothing, and can have any version.

A job that is about to be put back has not begun, so it is deleted like one that waits. Otherwise,
frequent calls would pile up jobs behind a slow one.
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
        if job.follows is None or not await is_too_early(kv, queue_keys, job, deadline.left()):
            drop_key(atomic, entry)
            return job.place.job
        atomic.check(queue_keys.jobs + job.follows, exists=True)
        atomic.check(queue_keys.dead + job.follows, exists=False)
    delete_job(atomic, queue_keys, entry)
    return job.follows


async def is_too_early(
    kv: KV, queue_keys: QueueKeys, job: JobRecord, timeout: float | None = None
) -> bool:
    """Whether a taken job follows one that is neither finished nor dead, or was replaced since."""
    if job.follows is None:
        return False
    reading = kv.atomic().get(queue_keys.dead + job.follows, type="bytes")
    for one in (job.follows, job.place.job):
        reading.list(queue_keys.jobs + one, limit=1, keys_only=True)
    dead, followed, own = (await reading.commit(timeout=timeout)).results
    return not own.entries or (bool(followed.entries) and dead is None)


def pause_after(waited: timedelta) -> timedelta:
    """How long a job is put back. The pause grows, so that a long wait needs few writes."""
    return min(max(waited / 4, _MIN_PAUSE), _MAX_PAUSE)
