"""Commits the transaction of `Job.finish`.

The work of the job is done, and an error would repeat it. So the commit waits for a store whose
headroom is full, as it waits during an outage.
"""

import asyncio
import logging
import time
from typing import Final

from kvorum.atomic import Atomic, SyncAtomic
from kvorum.errors import QuotaExceeded
from kvorum.model import AtomicResult
from kvorum.patterns.queue.taken_job import FINISH_SECONDS, FULL_RETRY_SECONDS
from kvorum.toolkit import Deadline

_logger: Final = logging.getLogger("kvorum.patterns")


async def commit_results(job_id: str, atomic: Atomic, timeout: float | None) -> AtomicResult:
    retries = _Retries(job_id, timeout)
    while True:
        try:
            return await atomic.commit(timeout=retries.timeout)
        except QuotaExceeded as refusal:
            await asyncio.sleep(retries.pause_after(refusal))


def commit_results_sync(job_id: str, atomic: SyncAtomic, timeout: float | None) -> AtomicResult:
    retries = _Retries(job_id, timeout)
    while True:
        try:
            return atomic.commit(timeout=retries.timeout)
        except QuotaExceeded as refusal:
            time.sleep(retries.pause_after(refusal))


class _Retries:
    def __init__(self, job_id: str, timeout: float | None) -> None:
        self.timeout = FINISH_SECONDS if timeout is None else timeout
        """The timeout of the next commit."""
        self._job_id = job_id
        self._deadline = Deadline(self.timeout)

    def pause_after(self, refusal: QuotaExceeded) -> float:
        """Return the seconds until the next commit. Raise the refusal if little time remains."""
        self.timeout = self._deadline.seconds_left - FULL_RETRY_SECONDS
        if self.timeout < FULL_RETRY_SECONDS:
            raise refusal
        _logger.warning("the job %s waits for the store: %s", self._job_id, refusal)
        return FULL_RETRY_SECONDS
