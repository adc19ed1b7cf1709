"""Turns records that a worker cannot understand into dead jobs.

Such records usually come from a program in another language. If workers only skipped them, they
would fill the first places, which are all that a worker reads. As a dead job, a record keeps its
value, is counted and listed, and can be retried or deleted.
"""

import logging
from contextlib import suppress
from typing import Final

from kvorum import keys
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
    if (await atomic.otherwise().commit()).succeeded:
        _logger.error("the job %r is dead, because %s", job, error)


async def bury_place(kv: KV, queue_keys: QueueKeys, error: DecodeError) -> None:
    """Replace a place that has a wrong key with a dead job."""
    if (entry := await kv.get(error.key, type="bytes")) is None:
        return
    place = entry.key.removeprefix(queue_keys.places)
    burying = kv.atomic().check(entry.key, revision=entry.revision)
    burying.delete(entry.key).delete(queue_keys.holds + place)
    record = await kv.get(queue_keys.jobs + place.rpartition(":")[2], type="bytes")
    if record is not None and not _is_valid(record):  # A valid one belongs to another place.
        burying.check(record.key, revision=record.revision).delete(record.key)
        entry = record
    await bury_record(burying, queue_keys, entry, new_id(), error)  # The ID may be what is wrong.


def _is_valid(record: Entry[bytes]) -> bool:
    with suppress(DecodeError):
        JobRecord.read(record)
        return True
    return False
