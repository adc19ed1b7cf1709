"""Turns records that a worker cannot understand into dead jobs.

Such records usually come from a program in another language. If workers only skipped them, they
would fill the first places, which are all that a worker reads. As a dead job, a record keeps its
value, is counted and listed, and can be retried or deleted.
"""

import logging
from typing import Final

from kvorum import keys, limits
from kvorum.atomic import Atomic
from kvorum.entry import Entry
from kvorum.errors import DecodeError
from kvorum.kv import KV
from kvorum.patterns.queue.failures import Failure
from kvorum.patterns.queue.layout import JobPlace, QueueKeys, urgency
from kvorum.patterns.queue.records import JobRecord, new_id

_logger: Final = logging.getLogger("kvorum.patterns")


async def bury_record(
    atomic: Atomic, queue_keys: QueueKeys, entry: Entry[bytes], job: str, error: DecodeError
) -> None:
    """Add the entry to the transaction as the dead job with this ID, and commit."""
    place = JobPlace("ready", urgency(0), keys.time(entry.updated_at), 0, job)
    failure = Failure(str(error), (f"The metadata was {entry.metadata!r}",))
    metadata = JobRecord(entry.value, place).after(failure).metadata()
    atomic.put(queue_keys.jobs + job, entry.value, metadata=metadata, type="bytes")
    atomic.put(queue_keys.dead + job, None, type="json")
    if (await atomic.use_headroom().otherwise().commit()).succeeded:
        _logger.error("the job %r is dead, because %s", job, error)


async def bury_place(kv: KV, queue_keys: QueueKeys, error: DecodeError) -> None:
    """Replace a place that has a wrong key with a dead job."""
    if (entry := await kv.get(error.key, type="bytes")) is None:
        return
    lane = queue_keys.grouped if entry.key.startswith(queue_keys.groups) else queue_keys
    place = entry.key.removeprefix(lane.places)
    burying = kv.atomic().check(entry.key, revision=entry.revision)
    burying.delete(entry.key).delete(lane.holds + place)
    record = await kv.get(queue_keys.jobs + place.rpartition(":")[2], type="bytes")
    if record is not None:
        burying.check(record.key, revision=record.revision)
        if await _is_elsewhere(kv, queue_keys, record):
            if (await burying.otherwise().commit()).succeeded:
                _logger.error("a second place of a job is deleted, because %s", error)
            return
        burying.delete(record.key)
    await bury_record(burying, queue_keys, record or entry, new_id(), error)  # The ID may be wrong.


async def _is_elsewhere(kv: KV, queue_keys: QueueKeys, record: Entry[bytes]) -> bool:
    """Whether the job is valid, and is dead or has a correct place."""
    try:
        place = JobRecord.read(record).place
    except DecodeError:
        return False
    queue_keys = queue_keys.of(place)
    reading = kv.atomic().get(queue_keys.dead + place.job, type="bytes")
    for waiting in (place, place.ready):
        reading.get(f"{queue_keys.places}{waiting}", type="bytes")
    prefix = f"{queue_keys.places}running:{place.time}:{place.urgency}:"
    reading.list(prefix, limit=limits.MAX_RANGE_RECORDS // 2, keys_only=True)
    *others, running = (await reading.commit()).results
    return any(others) or any(one.key.endswith(f":{place.job}") for one in running)
