"""The side of a handler that runs outside of the event loop, in a thread or a child process.

The worker and this side take turns:

    worker                    handler
                    <-  Ready
    Start           ->
                    <-  Finishing       only if the handler calls `finish`
    RecordedCalls   ->                  the checks and writes that finish the job
                    <-  Committed
                    <-  Ended

The handler's side repeats these calls on the handler's transaction, and commits it with the
handler's store. It checks the attempt, so it fails after the job was retried or released.
"""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, Protocol

from kvorum.atomic import Atomic, SyncAtomic
from kvorum.errors import Conflict
from kvorum.kv import KV
from kvorum.model import AtomicResult
from kvorum.patterns.queue.failures import Failure
from kvorum.patterns.queue.results import commit_results, commit_results_sync
from kvorum.patterns.queue.running_job import running
from kvorum.patterns.shared.arguments import check_type
from kvorum.sync import SyncKV


@dataclass(frozen=True, slots=True)
class Ready:
    error: str | None = None
    """Why the handler could not be loaded."""


@dataclass(frozen=True, slots=True)
class Start:
    id: str
    value: Any
    attempt: int
    errors: tuple[str, ...]
    run_id: str
    due_at: datetime
    store: Any
    """The value from which `WorkerConnection.store` gets the store of the job."""
    group: str | None = None


class Finishing:
    pass


class RecordedCalls:
    """Records calls of the methods of a transaction, to repeat them on another one."""

    def __init__(self) -> None:
        self._calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []

    def __getattr__(self, name: str) -> Callable[..., RecordedCalls]:
        if name.startswith("_"):
            raise AttributeError(name)

        def record(*args: Any, **kwargs: Any) -> RecordedCalls:
            self._calls.append((name, args, kwargs))
            return self

        return record

    def add_to(self, atomic: Atomic | SyncAtomic) -> None:
        for name, args, kwargs in self._calls:
            getattr(atomic, name)(*args, **kwargs)


@dataclass(frozen=True, slots=True)
class Committed:
    succeeded: bool


@dataclass(frozen=True, slots=True)
class Ended:
    failure: Failure | None = None
    cause: BaseException | None = None
    """The exception of the handler. It stays in a child, because many cannot be pickled."""


class WorkerConnection(Protocol):
    """The handler's end of the connection to the worker."""

    def send(self, message: Ready | Finishing | Committed | Ended) -> None: ...

    def receive(self) -> Start | RecordedCalls | None:
        """Wait for the next message. Return None if the worker has closed the connection."""

    def store(self, sent: Any, *, is_blocking: bool) -> Any:
        """Return the store of a job, for its `Start.store`."""


class _OffLoopJob[T]:
    def __init__(self, start: Start, line: WorkerConnection) -> None:
        # The name `line` is part of the released signature of `BlockingJob`.
        self.id: Final = start.id
        """The ID of the job, which `Queue.put` has returned."""
        self.run_id: Final = start.run_id
        """The ID that all attempts of a run share. It equals `id` unless the job is scheduled."""
        self.group: Final = start.group
        """The group that was given to `Queue.put`, as text."""
        self.due_at: Final = start.due_at
        """When the first attempt of this run was due, in UTC."""
        self.value: Final[T] = start.value
        """The value that was given to `Queue.put`."""
        self.attempt: Final = start.attempt
        """The number of this attempt, from 1. Attempts of workers that have died count too."""
        self.errors: Final = start.errors
        """The errors of earlier attempts, from the oldest to the newest."""
        self._store = partial(line.store, start.store)
        self._connection: WorkerConnection | None = line
        """None when the handler has returned: the connection then belongs to the next job."""

    @contextmanager
    def _finishing(self, atomic: Atomic | SyncAtomic) -> Iterator[None]:
        connection, steps, succeeded = self._connection, None, False
        if connection is not None:
            connection.send(Finishing())
            steps = connection.receive()
        if connection is None or not isinstance(steps, RecordedCalls):
            raise Conflict(f"{self!r} is over, and nothing was written", check=0, key=self.id)
        try:
            steps.add_to(atomic)
            yield
            succeeded = True
        finally:
            connection.send(Committed(succeeded))

    def __repr__(self) -> str:
        return f"<Job {self.id} attempt {self.attempt}>"


class BlockingJob[T](_OffLoopJob[T]):
    """What `Queue.run` gives to a blocking handler.

    It has `id`, `run_id`, `due_at`, `value`, `attempt` and `errors`, like `Job`.
    """

    @property
    def kv(self) -> SyncKV:
        """The store of the queue, with its namespace and credentials. Do not close it.

        A child process opens it at the first use. This raises `InvalidArgument` if the store is in
        memory or exclusive, or if its `token` or `type` cannot be pickled.
        """
        kv: SyncKV = self._store(is_blocking=True)
        return kv

    def finish(self, atomic: SyncAtomic, *, timeout: float | None = None) -> AtomicResult:
        """Commit a transaction with the results of the job, and finish the job with it.

        The transaction comes from `kv`, or from another store with the same target and namespace.

        Raises like `Atomic.commit`: `Conflict` also if another worker has taken the job. Then
        nothing is written, so the results are written exactly once. The default `timeout` is an
        hour, so that an outage or a full store does not cause the work to be repeated.
        """
        check_type("the transaction", atomic, SyncAtomic, "from a store of kvorum.open_sync")
        with self._finishing(atomic):
            return commit_results_sync(self.id, atomic, timeout)


class _AsyncJob[T](_OffLoopJob[T]):
    """Stands for the `Job` of an async handler in a child process."""

    @property
    def kv(self) -> KV:
        kv: KV = self._store(is_blocking=False)
        return kv

    async def finish(self, atomic: Atomic, *, timeout: float | None = None) -> AtomicResult:
        check_type("the transaction", atomic, Atomic, "from a store of kvorum.open")
        with self._finishing(atomic):
            return await commit_results(self.id, atomic, timeout)


def is_async(function: object) -> bool:
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))


def serve(handler: Callable[[Any], Any], connection: WorkerConnection) -> None:
    """Run jobs until the worker hangs up."""
    loop = asyncio.Runner()  # It creates its event loop for the first async job.
    kind = _AsyncJob if is_async(handler) else BlockingJob

    def call(job: _OffLoopJob[Any]) -> None:
        if kind is _AsyncJob:
            loop.run(handler(job), context=copy_context())
        elif inspect.iscoroutine(result := handler(job)):
            result.close()
            raise TypeError("the handler has returned a coroutine: define it with async def")

    connection.send(Ready())
    while isinstance(start := connection.receive(), Start):
        job: _OffLoopJob[Any] = kind(start, connection)
        ended = Ended()
        try:
            with running(job.id, job.attempt):
                call(job)
        except BaseException as error:  # noqa: BLE001 - only the worker decides when to stop
            ended = Ended(Failure.of(error), error)
        job._connection = None  # noqa: SLF001 - not for handlers
        connection.send(ended)
    loop.close()
