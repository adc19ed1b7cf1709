"""The part of each worker that keeps the schedules equal to the settings, and enqueues their runs.

    queue:PREFIX._schedules:...  one scheduled job for each periodic task
    PREFIX::worker:ID            the deployment of a running worker. It expires with the lease

A scheduled job does not run its task. It enqueues the task in the transaction that finishes the
job. So each run is enqueued exactly once, and has its own ID, result and attempts.

Aliases of the setting TASKS with the same prefix share these keys. So a worker declares the
schedules of all these aliases, whichever it serves.

Workers that declare the same schedules are one *deployment*. A worker joins the rank of its
deployment. If no worker of that deployment is running, it takes a rank above all others. Only the
running deployment with the highest rank changes the schedules:

    running workers       the schedules are those of
    old                   old
    old, new              new, also if one of several old workers restarts
    old (new has ended)   old again

This deployment repeats its comparison as long as it runs. So the late write of a worker that was
paused is undone, and no step needs a lock.
"""

import asyncio
import hashlib
import json
import logging
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from threading import Event
from typing import Any, Final

from kvorum.durations import to_milliseconds, to_seconds
from kvorum.errors import KvorumError, PermissionDenied
from kvorum.integrations.django.project import get_store
from kvorum.integrations.django.tasks.backend import KvorumBackend
from kvorum.integrations.django.tasks.framework import task_backends
from kvorum.integrations.django.tasks.schedules import PeriodicTask
from kvorum.integrations.django.tasks.worker import enqueue_run
from kvorum.kv import KV
from kvorum.patterns import Queue
from kvorum.patterns.queue.layout import DAMAGE
from kvorum.patterns.shared.stopping import unless_stopped
from kvorum.patterns.sync import BlockingJob
from kvorum.toolkit._inner import gather_or_cancel

_logger: Final = logging.getLogger("kvorum.patterns")

_ROUNDS_PER_LEASE: Final = 3
_LEAVING_SECONDS: Final = 2.0
"""How long a worker that ends waits for the store. Without an answer, its record expires."""


@dataclass(frozen=True, slots=True, order=True)
class _Deployment:
    rank: int
    digest: str
    """The hash of the schedules. It breaks ties between deployments that began at the same time."""


@contextmanager
def scheduling(backend: KvorumBackend, *, lease: float, once: bool) -> Iterator[None]:
    """Run the scheduler during the block. With `once`, only enqueue the runs that are due now."""
    scheduler, stop = Scheduler(backend, lease), Event()
    running = get_store().submit(partial(scheduler.run, stop=stop, once=once))
    try:
        if once:
            running.result()
        yield
    finally:
        stop.set()
        running.result()


def _schedules_of_prefix(own: KvorumBackend) -> dict[str, PeriodicTask]:
    """Return the schedules of all backends that have the same prefix as this one.

    If aliases use one name for different schedules, the later ones are called ALIAS:NAME.
    """
    declared: dict[str, PeriodicTask] = {}
    for alias in task_backends:
        backend = own if alias == own.alias else task_backends[alias]
        if isinstance(backend, KvorumBackend) and backend.settings.prefix == own.settings.prefix:
            for name, task in backend.schedules.items():
                if declared.setdefault(name, task).value != task.value:
                    declared[f"{alias}:{name}"] = task
    return declared


class Scheduler:
    def __init__(self, backend: KvorumBackend, lease_seconds: float) -> None:
        self._alias = backend.alias
        self._declared = _schedules_of_prefix(backend)
        self._queue_name = f"{backend.settings.prefix}._schedules"
        self._workers = f"{backend.settings.prefix}::worker:"
        self._key = self._workers + secrets.token_hex(8)
        self._lease_seconds = to_seconds(to_milliseconds("lease", lease_seconds))
        self._deployment: _Deployment | None = None
        """The deployment of this worker. It is chosen only once, so that the ranks outlast an
        outage in which all records expire."""

    async def run(self, kv: KV, *, stop: Event, once: bool) -> None:
        try:
            # The first update comes first, so that no run of a removed schedule is enqueued.
            with self._logging_errors():
                await unless_stopped(self.update(kv), stop)
            if once:
                await self._enqueue_runs(kv, stop, until_empty=True)
            else:
                updating = unless_stopped(self._keep_updating(kv), stop)
                await gather_or_cancel([updating, self._enqueue_runs(kv, stop, until_empty=False)])
        finally:
            with suppress(KvorumError):
                await kv.delete(self._key, timeout=_LEAVING_SECONDS)

    async def update(self, kv: KV) -> None:
        """Renew the record of this worker. If its deployment decides, correct the schedules."""
        others = []
        async for entry in kv.scan(self._workers, type="bytes"):
            try:
                record = json.loads(entry.value)
                others.append(_Deployment(int(record["rank"]), str(record["digest"])))
            except DAMAGE:
                _logger.warning("%r is ignored, because it does not describe a worker", entry.key)
        own = self._deployment = self._deployment or self._join(others)
        await kv.put(self._key, asdict(own), ttl=self._lease_seconds, type="json")
        if all(other <= own for other in others):
            await self._correct_schedules(Queue(kv, self._queue_name))

    def _join(self, running: list[_Deployment]) -> _Deployment:
        values = {name: task.value for name, task in self._declared.items()}
        digest = hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:16]
        new = _Deployment(max((one.rank for one in running), default=0) + 1, digest)
        return max((one for one in running if one.digest == digest), default=new)

    async def _correct_schedules(self, queue: Queue[Any]) -> None:
        try:
            stored = {str(job.key): job.value for job in await queue.schedules()}
        except PermissionDenied:
            if self._declared:
                raise
            return  # The role of a project without schedules may name only the queues of its tasks.
        for name, task in self._declared.items():
            if stored.get(name) != task.value:
                await queue.schedule(name, task.value, **task.times)
        for name in stored.keys() - self._declared.keys():
            if await queue.unschedule(name):
                _logger.info("the schedule %r has ended, because the settings do not have it", name)

    async def _keep_updating(self, kv: KV) -> None:
        while True:
            await asyncio.sleep(self._lease_seconds / _ROUNDS_PER_LEASE)
            with self._logging_errors():
                await self.update(kv)

    async def _enqueue_runs(self, kv: KV, stop: Event, *, until_empty: bool) -> None:
        """Enqueue the runs of the schedules as they become due.

        This has its own thread, so that a run is enqueued also while all slots are busy.
        """
        while self._declared and not stop.is_set():
            with self._logging_errors():
                await Queue(kv, self._queue_name).run(
                    self._enqueue_run,
                    grace=_LEAVING_SECONDS,
                    until_empty=until_empty,
                    lease=self._lease_seconds,
                    backoff=1,
                    stop=stop,
                )
            if until_empty:
                return
            await unless_stopped(asyncio.sleep(self._lease_seconds / _ROUNDS_PER_LEASE), stop)

    def _enqueue_run(self, job: BlockingJob[Any]) -> None:
        aliases = (task.alias for task in self._declared.values() if task.value == job.value)
        enqueue_run(next(aliases, self._alias), job)

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        """Log and suppress errors of the store, so that the worker continues with its tasks."""
        try:
            yield
        except KvorumError as error:
            _logger.warning("the worker cannot use the schedules: %s", error)
