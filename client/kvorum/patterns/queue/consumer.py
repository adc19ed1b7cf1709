"""`Consumer` and `HeldJob`: a program takes jobs, and ends each of them later."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any, Self

from kvorum.atomic import Atomic
from kvorum.errors import Conflict, InvalidArgument
from kvorum.patterns.queue.attempt import Attempt
from kvorum.patterns.queue.failures import AttemptFailed, Failure
from kvorum.patterns.queue.intake import Intake, Source, Terms
from kvorum.patterns.queue.results import commit_results
from kvorum.patterns.shared.arguments import check_atomic, check_type
from kvorum.toolkit import ProcessStamp, clean_up, enter_event_loop, keep_open
from kvorum.toolkit._inner import gather_to_end

if TYPE_CHECKING:
    from kvorum.patterns.queue.queue import Queue


class HeldJob[T]:
    """A job of `Consumer.take`. Its lease is renewed until `finish`, `fail` or `release`.

    These calls wait through an outage. Only the first of them has an effect.
    """

    def __init__(self, attempt: Attempt[T], on_end: Callable[[HeldJob[T]], None]) -> None:
        self._attempt = attempt
        self._on_end = on_end
        self._ending = asyncio.Lock()

    @property
    def queue(self) -> str:
        """The name of the queue."""
        return self._attempt.queue

    @property
    def id(self) -> str:
        """The ID of the job, which `Queue.put` has returned."""
        return self._attempt.id

    @property
    def run_id(self) -> str:
        """The ID that all attempts of a run share. It equals `id` unless the job is scheduled."""
        return self._attempt.run_id

    @property
    def group(self) -> str | None:
        """The group that was given to `Queue.put`, as text."""
        return self._attempt.group

    @property
    def due_at(self) -> datetime:
        """When the first attempt of this run was due, in UTC."""
        return self._attempt.due_at

    @property
    def value(self) -> T:
        """The value given to `Queue.put`. Raises `DecodeError` if it has another type."""
        return self._attempt.value

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1. Attempts of workers that have died count too."""
        return self._attempt.number

    @property
    def errors(self) -> tuple[str, ...]:
        """The errors of earlier attempts, from the oldest to the newest."""
        return self._attempt.errors

    @property
    def is_lost(self) -> bool:
        """Whether the lease has expired, so that another worker may have the job.

        If none has taken it, the lease returns when the store answers again.
        """
        return self._attempt.state is None and not self._attempt.has_lease

    async def finish(self, atomic: Atomic | None = None) -> bool:
        """Finish the job. False if it was ended before, or if another worker has taken it.

        With `atomic`, this commits the results of the job in the same transaction. It then raises
        `Conflict` instead of returning False, like `Job.finish`. After an error, the job is still
        held.
        """
        await enter_event_loop()
        if atomic is None:
            return await self._end(None)
        async with self._last_call() as is_held:
            if not is_held:
                raise Conflict(f"{self!r} is over, and nothing was written", check=0, key=self.id)
            with self._attempt.finishing(check_atomic(atomic)):
                await commit_results(self.id, atomic, None)
            self._on_end(self)
            await self._attempt.end(None)
            return True

    async def fail(self, error: str | BaseException) -> bool:
        """Let the attempt fail, as if a handler had raised this error. Returns like `finish`.

        The job runs again after its backoff, or is dead after its last attempt. `FinalError`,
        `RetryLater` and `Postpone` decide otherwise.
        """
        check_type("error", error, (str, BaseException), "a text or an exception")
        await enter_event_loop()
        return await self._end(
            AttemptFailed(Failure.of_text(error)) if isinstance(error, str) else error
        )

    async def release(self) -> None:
        """Return the job to its position in the queue at once. This attempt does not count."""
        await enter_event_loop()
        async with self._last_call() as is_held:
            if is_held:
                self._on_end(self)
                await self._attempt.release()

    async def _end(self, error: BaseException | None) -> bool:
        async with self._last_call() as is_held:
            if not is_held:
                return False
            self._on_end(self)
            await self._attempt.end(error)
            return self._attempt.state != "unconfirmed"

    @asynccontextmanager
    async def _last_call(self) -> AsyncIterator[bool]:
        """Wait for another call that ends the job. Yield whether the job is still held."""
        await enter_event_loop()
        async with self._ending, keep_open(self._attempt.kv):
            yield self._attempt.state is None

    def __repr__(self) -> str:
        return repr(self._attempt)


class Consumer[T]:
    """Takes jobs that the program ends later. `Queue.consumer` creates it.

        async with queue.consumer(limit=10) as consumer:
            job = await consumer.take()
            await job.finish()

    It serves libraries that run the jobs themselves. Several calls of `take` may wait at once.
    """

    def __init__(
        self, intake: Intake, terms: Terms[T], sources_of: Callable[[Any], list[Source[T]]]
    ) -> None:
        self._intake = intake
        self._terms = terms
        self._sources_of = sources_of
        self._held: set[HeldJob[T]] = set()
        self._is_closed = False
        self._process = ProcessStamp()

    async def take(self, timeout: float | None = None) -> HeldJob[T] | None:
        """Wait until fewer than `limit` jobs are held and a job is due, and take this job.

        Returns None after `timeout` seconds, and after `close`. A call of the store that has begun
        is completed, so the call can take longer. Errors that can pass, such as an unreachable
        store, only prolong the wait. A call that is cancelled loses no job.

        With `timeout=0`, None means that no job is due now, or that the limit is reached. If the
        store cannot tell, the call raises its error.
        """
        if timeout is not None and not check_type("timeout", timeout, (int, float), "seconds") >= 0:
            raise InvalidArgument(f"timeout is a number of seconds from 0, not {timeout}")
        await enter_event_loop()
        until = math.inf if timeout is None else asyncio.get_running_loop().time() + timeout
        while attempt := await self._intake.take(self._terms, until=until):
            if attempt.state is None and not self._is_closed:
                attempt.hold()
                self._held.add(job := HeldJob(attempt, self._forget))
                return job
            self._intake.free()
            await attempt.release()
        return None

    def _forget(self, job: HeldJob[T]) -> None:
        self._held.discard(job)
        self._intake.free()

    async def set_limit(self, limit: int | None) -> None:
        """Change how many jobs may be held at a time. The held jobs stay."""
        await enter_event_loop()
        self._intake.set_limit(check_limit(limit))

    async def set_queues(self, queues: "Sequence[Queue[T]]") -> None:  # noqa: UP037 - inspect evaluates it
        """Take jobs from these queues from now on. The list may be empty. Held jobs stay."""
        sources = self._sources_of(queues)
        await enter_event_loop()
        if not self._is_closed:
            await self._intake.set_sources(sources)

    async def close(self) -> None:
        """Take no more jobs, and release the held ones. A child of a fork leaves them alone."""
        if self._process.is_inherited():
            return
        await enter_event_loop()
        self._is_closed = True
        releases = (clean_up(job._attempt.kv, job.release()) for job in self._held)  # noqa: SLF001 - of this module
        await gather_to_end([self._intake.end(), *releases])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def check_limit(limit: int | None) -> int | None:
    if limit is not None and check_type("limit", limit, int, "an int or None") < 0:
        raise InvalidArgument(f"limit is an int from 0, or None, not {limit}")
    return limit
