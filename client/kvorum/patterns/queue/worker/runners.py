"""Where a handler runs: in the event loop, in a thread, or in a child process.

A worker has one runner for each slot. A runner whose job is cancelled gives up its thread or kills
its child, and gets another one.
"""

import asyncio
import inspect
import math
from annotationlib import Format
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, cast

from kvorum.atomic import Atomic
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.patterns.queue.attempt import Attempt
from kvorum.patterns.queue.failures import AttemptFailed
from kvorum.patterns.queue.job import Job, job_of
from kvorum.patterns.queue.worker import child
from kvorum.patterns.queue.worker.handler import (
    BlockingJob,
    Ended,
    RecordedCalls,
    Start,
    is_async,
    serve,
)
from kvorum.patterns.shared.arguments import check_function, check_type
from kvorum.toolkit import OSThread, SimpleQueue, sync_store

type Handler[T] = (
    Callable[[Job[T]], Coroutine[Any, Any, object]] | Callable[[BlockingJob[T]], object]
)


class Runner(Protocol):
    @property
    def is_ready(self) -> bool:
        """Whether it can run a job at once."""

    @property
    def is_thread(self) -> bool:
        """Whether its handler goes on after a cancellation."""

    async def prepare(self) -> None:
        """Become ready. Raises `InvalidArgument` if the handler cannot be loaded."""

    async def run(self, attempt: Attempt[Any]) -> None:
        """Call the handler, and raise if it has failed."""

    async def close(self) -> None: ...


def runner_factory(
    handler: Callable[[Any], Any],
    *,
    processes: bool,
    initializer: Callable[[], object] | None,
    max_jobs: int | None,
) -> Callable[[], Runner]:
    _check_handler(handler)
    if initializer is not None:
        check_function("initializer", initializer)
        if not processes:
            raise InvalidArgument(
                "only child processes call the initializer: add `processes`, or call the function "
                "yourself before `run`"
            )
    if max_jobs is not None:
        if check_type("max_jobs_per_child", max_jobs, int, "an int") < 1:
            raise InvalidArgument(f"max_jobs_per_child is an int from 1, not {max_jobs}")
        if not processes:
            raise InvalidArgument(
                "a limit of jobs per child needs child processes: add `processes`"
            )
    if processes:
        start = partial(child.Child, child.program(handler, initializer))
        return partial(_OffLoopRunner, start, max_jobs or math.inf)
    if is_async(handler):
        return partial(_LoopRunner, handler)
    return partial(_OffLoopRunner, partial(_Thread, handler))


def _check_handler(handler: Callable[[Any], Any]) -> None:
    """Refuse a handler that would finish all jobs without running, or fail in all of them."""
    check_function("handler", handler)
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise InvalidArgument("the handler must not contain yield: a call would not run its code")
    try:
        # An annotation can name a type that only type checkers import.
        signature = inspect.signature(
            handler, follow_wrapped=False, annotation_format=Format.FORWARDREF
        )
        signature.bind(None)
    except TypeError as error:
        raise InvalidArgument(
            f"the handler gets one argument, the job with its `value`: {error}"
        ) from None
    except ValueError:  # Some built-in functions have no signature.
        pass


class _LoopRunner:
    is_ready = True
    is_thread = False

    def __init__(self, handler: Callable[[Job[Any]], Any]) -> None:
        self._handler = handler

    async def prepare(self) -> None:
        pass

    async def run(self, attempt: Attempt[Any]) -> None:
        # A handler that cancels its own task has failed. It must not look like a worker that stops.
        await asyncio.create_task(self._call(job_of(attempt)))

    async def _call(self, job: Job[Any]) -> None:
        try:
            await self._handler(job)
        except SystemExit as error:  # It would end the event loop, with all other jobs.
            raise RuntimeError(f"the handler has called sys.exit({error.code!r})") from error

    async def close(self) -> None:
        pass


class _HandlerConnection(Protocol):
    """The worker's end of the connection to a thread or a child. handler.py has the messages."""

    @property
    def is_alive(self) -> bool: ...

    def share(self, kv: KV) -> object:
        """Return `Start.store` for this store."""

    async def send(self, message: Start | RecordedCalls) -> None: ...

    async def receive(self) -> Any:
        """Wait for the next message. Raise `AttemptFailed` if the other side has died."""

    def abandon(self) -> None:
        """Begin to end the other side, as far as this is possible. `close` waits for it."""

    async def close(self) -> None: ...


class _NotCommittedError(Exception):
    pass


class _OffLoopRunner:
    def __init__(self, start: Callable[[], _HandlerConnection], max_jobs: float = math.inf) -> None:
        self._start = start
        self._max_jobs = max_jobs
        self._jobs: float = 0
        """How many jobs the host has begun."""
        self._host: _HandlerConnection | None = None
        self._stores: dict[KV, object] = {}
        """The results of `share`."""

    @property
    def is_ready(self) -> bool:
        return self._host is not None and self._host.is_alive and self._jobs < self._max_jobs

    @property
    def is_thread(self) -> bool:
        return isinstance(self._host, _Thread)

    async def prepare(self) -> None:
        if self.is_ready:
            return
        await self.close()
        self._host = host = self._start()
        self._jobs = 0
        try:
            error = (await host.receive()).error
        except AttemptFailed as failure:
            error = str(failure)
        except BaseException:
            host.abandon()
            raise
        if error is not None:
            self._jobs = self._max_jobs  # It is not ready, although it may not have exited yet.
            raise InvalidArgument(f"a child process cannot load the handler: {error}")

    async def run(self, attempt: Attempt[Any]) -> None:
        host = self._host
        assert host is not None  # noqa: S101 - it was prepared
        self._jobs += 1
        if attempt.kv not in self._stores:
            self._stores[attempt.kv] = host.share(attempt.kv)
        start = Start(
            attempt.id,
            attempt.value,
            attempt.number,
            attempt.errors,
            attempt.run_id,
            attempt.due_at,
            self._stores[attempt.kv],
            attempt.group,
        )
        try:
            await host.send(start)
            while not isinstance(message := await host.receive(), Ended):
                await _let_finish(host, attempt)
        except BaseException:
            host.abandon()
            await self.close()  # The next attempt must not overlap with programs of this one.
            raise
        if message.failure is not None:
            raise AttemptFailed(message.failure, message.cause)

    async def close(self) -> None:
        if self._host is not None:
            await self._host.close()
            self._host = None


async def _let_finish(host: _HandlerConnection, attempt: Attempt[Any]) -> None:
    """Answer the handler's call of `finish`."""
    steps = RecordedCalls()
    with suppress(_NotCommittedError), attempt.finishing(cast("Atomic", steps)):
        await host.send(steps)
        if not (await host.receive()).succeeded:
            raise _NotCommittedError


class _Thread:
    """Runs a handler in a daemon thread, so that a stuck handler cannot keep the process alive."""

    def __init__(self, handler: Callable[[Any], Any]) -> None:
        self.is_alive = True
        self._connection = _ThreadConnection()
        OSThread(partial(serve, handler, self._connection), "kvorum handler").start()

    def share(self, kv: KV) -> object:
        return sync_store(kv)

    async def send(self, message: Start | RecordedCalls) -> None:
        self._connection.to_handler.put(message)

    async def receive(self) -> Any:
        return await self._connection.to_worker.get()

    def abandon(self) -> None:
        self.is_alive = False
        self._connection.to_handler.put(None)

    async def close(self) -> None:
        self.abandon()


class _ThreadConnection:
    def __init__(self) -> None:
        self.to_handler: SimpleQueue[Start | RecordedCalls | None] = SimpleQueue()
        self.to_worker: asyncio.Queue[object] = asyncio.Queue()
        self._loop = asyncio.get_running_loop()

    def send(self, message: object) -> None:
        with suppress(RuntimeError):  # The event loop was closed.
            self._loop.call_soon_threadsafe(self.to_worker.put_nowait, message)

    def receive(self) -> Start | RecordedCalls | None:
        message = self.to_handler.get()
        if message is None:  # It is also the answer to later calls.
            self.to_handler.put(None)
        return message

    def store(self, sent: Any, *, is_blocking: bool) -> Any:
        return sent
