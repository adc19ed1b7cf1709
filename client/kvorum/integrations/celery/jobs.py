"""Takes the jobs of task queues for one channel. It runs in the event loop of the store.

A worker that dies uses an attempt of each job that it holds, also of those that it has only
prefetched. Such jobs return together, and would all become dead because of one of them. A worker
therefore holds only one *suspect* at a time: a job that has used half of its attempts.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from kombu.utils import json

from kvorum import limits
from kvorum.durations import Duration
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.celery.revocations import is_revoked
from kvorum.integrations.celery.settings import Settings
from kvorum.kv import KV
from kvorum.patterns import Consumer, FinalError, HeldJob, Postpone, Queue, RetryLater

type Ending = Literal["finish", "release", "requeue", "reject"]

_logger: Final = logging.getLogger("kvorum.integrations.celery")

_REJECTED: Final = "the worker has rejected the task: see its log"
_CONCURRENT_TAKES: Final = 4
"""Their writes overlap, so the rate of a worker does not depend on the latency of one write."""
_SUSPECT_SECONDS: Final = 1.0
"""For how long a suspect waits before it runs, so that the worker can return the other ones."""
_MAX_PAUSE_SECONDS: Final = 3600


@dataclass(frozen=True, slots=True)
class Delivery:
    """A message, and its job until the program acknowledges or rejects it."""

    queue: str
    message: dict[str, Any]
    job: HeldJob[str]
    is_revoked: bool


class Jobs:
    def __init__(self, settings: Settings, lease: Duration, max_attempts: int) -> None:
        self._settings = settings
        self._lease = lease
        self._max_attempts = max_attempts
        self._consumers: dict[str | None, Consumer[str]] = {}
        """The consumer of `feed` has the key None. Those of `take` have the name of their queue."""
        self._queues: dict[str, Queue[str]] = {}
        self._names: dict[str, str] = {}
        """Celery's name for each `Queue`."""
        self._endings: set[asyncio.Future[None]] = set()
        self._suspect: HeldJob[str] | None = None

    async def configure(self, kv: KV, queues: Sequence[str], limit: int | None) -> None:
        """Say from which queues `feed` takes jobs, and how many it may hold."""
        if queues or None in self._consumers:
            chosen = [self._queue(kv, name) for name in queues]
            if None not in self._consumers:
                self._consumers[None] = self._consumer(chosen[0])
            await self._consumers[None].set_limit(limit)
            await self._consumers[None].set_queues(chosen)

    async def feed(self, kv: KV, deliver: Callable[[Delivery], Awaitable[None]]) -> None:
        """Take jobs until `close`."""
        await asyncio.gather(*(self._feed(kv, deliver) for _ in range(_CONCURRENT_TAKES)))

    async def _feed(self, kv: KV, deliver: Callable[[Delivery], Awaitable[None]]) -> None:
        while job := await self._consumers[None].take():
            is_suspect = job.attempt > max(1, self._max_attempts // 2)
            if is_suspect and self._suspect is not None:
                await job.fail(Postpone(10 * _SUSPECT_SECONDS))
                continue
            if is_suspect:
                self._suspect = job
                await asyncio.sleep(_SUSPECT_SECONDS)
            if delivery := await self._open(kv, job):
                await deliver(delivery)
            else:
                self._forget(job)

    async def take(self, kv: KV, queue: str) -> Delivery | None:
        """Take a job if one is waiting. It can be one that the program has just returned."""
        if self._endings:
            await asyncio.wait(self._endings, timeout=limits.DEFAULT_TIMEOUT_SECONDS)
        if queue not in self._consumers:
            self._consumers[queue] = self._consumer(self._queue(kv, queue))
        while job := await self._consumers[queue].take(timeout=0):
            if delivery := await self._open(kv, job):
                return delivery
        return None

    async def end(self, job: HeldJob[str], ending: Ending) -> None:
        """End an attempt. Nobody waits for this call, so it logs its errors."""
        self._forget(job)
        self._endings.add(ended := asyncio.get_running_loop().create_future())
        try:
            match ending:
                case "finish":
                    await job.finish()
                case "release":
                    await job.release()
                case "requeue":  # Celery also requeues a task that has killed its process.
                    pause = min(2 ** (job.attempt - 1) - 1, _MAX_PAUSE_SECONDS)
                    await job.fail(RetryLater(pause, _REJECTED))
                case "reject":
                    await job.fail(FinalError(_REJECTED))
        except Exception:
            _logger.exception("the job %s of the queue %s may run again", job.id, job.queue)
        finally:
            self._endings.remove(ended)
            ended.set_result(None)

    async def close(self) -> None:
        """Return all held jobs."""
        await asyncio.gather(*(consumer.close() for consumer in self._consumers.values()))

    def _queue(self, kv: KV, name: str) -> Queue[str]:
        """A consumer keeps the watch of a queue only if it gets the same object again."""
        if name not in self._queues:
            self._names[stored := self._settings.queue_name(name)] = name
            self._queues[name] = Queue(kv, stored, type="text")
        return self._queues[name]

    def _consumer(self, queue: Queue[str]) -> Consumer[str]:
        return queue.consumer(limit=None, lease=self._lease, max_attempts=self._max_attempts)

    def _forget(self, job: HeldJob[str]) -> None:
        if job is self._suspect:
            self._suspect = None

    async def _open(self, kv: KV, job: HeldJob[str]) -> Delivery | None:
        """Decode a job. If that fails, end its attempt and return None."""
        try:
            message = json.loads(job.value)
            message["properties"]["delivery_info"]["redelivered"] = job.attempt > 1
            headers = message["headers"]
            # Workers know the recent revocations. That of a delayed task can be much older.
            task = headers.get("id") if headers.get("eta") else None
            revoked = bool(task) and await is_revoked(self._settings, kv, str(task))
        except STORE_IS_AWAY:
            await job.release()
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            await job.fail(FinalError(f"the job is no message of Celery: {error!r}"))
        else:
            return Delivery(self._names[job.queue], message, job, revoked)
        return None
