"""A job as the program sees it: while it runs, and when an attempt is over."""

from datetime import datetime
from types import TracebackType
from typing import Final, Self

from kvorum.atomic import Atomic
from kvorum.codecs import Codec
from kvorum.kv import KV
from kvorum.model import AtomicResult
from kvorum.patterns.queue.attempt import Attempt, State
from kvorum.patterns.queue.results import commit_results
from kvorum.patterns.queue.taken_job import TakenJob
from kvorum.patterns.shared.arguments import check_atomic
from kvorum.toolkit import enter_event_loop


class Job[T]:
    """A job that a worker has taken.

    A job of `Queue.consume` is for one `async with`. A handler of `Queue.run` is inside this block.
    """

    def __init__(
        self, taken: TakenJob, codec: Codec[T], max_attempts: int, backoff_seconds: float
    ) -> None:
        self._attempt = Attempt(taken, codec, max_attempts, backoff_seconds)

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
    def kv(self) -> KV:
        """The store of the queue, with its namespace and credentials. Do not close it."""
        return self._attempt.kv

    async def finish(self, atomic: Atomic, *, timeout: float | None = None) -> AtomicResult:
        """Commit a transaction with the results of the job, and finish the job with it.

        Raises like `Atomic.commit`: `Conflict` also if another worker has taken the job. Then
        nothing is written, so the results are written exactly once. The default `timeout` is an
        hour, so that an outage or a full store does not cause the work to be repeated.
        """
        await enter_event_loop()
        with self._attempt.finishing(check_atomic(atomic)):
            return await commit_results(self.id, atomic, timeout)

    async def __aenter__(self) -> Self:
        await self._attempt.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        return await self._attempt.__aexit__(kind, error, traceback)

    def __repr__(self) -> str:
        return repr(self._attempt)


def job_of[T](attempt: Attempt[T]) -> Job[T]:
    """Create the `Job` for an existing attempt.

    This bypasses the constructor, whose parameters are public and must not change.
    """
    job: Job[T] = Job.__new__(Job)
    job._attempt = attempt  # noqa: SLF001 - a second constructor
    return job


class Outcome[T]:
    """How an attempt of a job has ended. `Queue.run` passes it to `on_outcome`."""

    def __init__(self, queue: str, attempt: Attempt[T], seconds: float) -> None:
        self.queue: Final = queue
        """The name of the queue."""
        self.id: Final = attempt.id
        self.run_id: Final = attempt.run_id
        self.attempt: Final = attempt.number
        self.state: Final[State] = attempt.state or "unconfirmed"
        """One of "finished"; "failed" and to be retried, or replaced by `debounce`; "dead";
        "released" by a worker that stops, by `Postpone` or because the store is full; or
        "unconfirmed" by the store, so that the job may run again."""
        self.error: Final = attempt.error
        """Why the attempt has failed, or None."""
        self.seconds: Final = seconds
        """From the start of the attempt until its outcome was written."""
        self._attempt = attempt

    @property
    def value(self) -> T:
        """The value given to `Queue.put`. Raises `DecodeError` if it has another type."""
        return self._attempt.value

    def __repr__(self) -> str:
        return f"<Outcome of {self.id} attempt {self.attempt}: {self.state}>"
