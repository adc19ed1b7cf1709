"""`Worker`: the loop that takes jobs and starts their handlers."""

import asyncio
import itertools
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Final

from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.patterns.queue.attempt import Attempt
from kvorum.patterns.queue.failures import AttemptFailed, Failure
from kvorum.patterns.queue.intake import Intake, Terms
from kvorum.patterns.queue.job import Outcome
from kvorum.patterns.queue.worker.handler import is_async
from kvorum.patterns.queue.worker.reporter import Reporter
from kvorum.patterns.queue.worker.runners import Runner
from kvorum.patterns.shared.arguments import check_function, check_type
from kvorum.patterns.shared.stopping import POLL_SECONDS, StopFlag
from kvorum.toolkit import clean_up, keep_open
from kvorum.toolkit._inner import gather_to_end

_logger: Final = logging.getLogger("kvorum.patterns")

_CANCELLING_SECONDS: Final = 5.0
"""How long the worker waits for jobs that it has cancelled. A handler can ignore this."""
_START_ERRORS: Final = (InvalidArgument, OSError)
"""The handler cannot be loaded, or the system refuses another process."""
_RESTART_SECONDS: Final = (0.25, 1, 2, 5, 10)
"""The pauses after a child has failed to start. The last one is repeated."""


class Worker:
    """One call of `Queue.run`, which describes the parameters."""

    def __init__(
        self,
        kv: KV,
        intake: Intake,
        terms: Terms[Any],
        new_runner: Callable[[], Runner],
        *,
        concurrency: int,
        time_limit: Duration | Callable[[Any], Duration | None] | None,
        grace: Duration,
        on_outcome: Callable[[Outcome[Any]], object] | None,
    ) -> None:
        if check_type("concurrency", concurrency, int, "an int") < 1:
            raise InvalidArgument(f"concurrency is an int from 1, not {concurrency}")
        self._kv = kv
        self._intake = intake
        self._terms = terms
        self._time_limit = time_limit if callable(time_limit) else _limit_seconds(time_limit)
        self._grace_seconds = _seconds("grace", grace) if grace else 0.0
        self._on_outcome = None if on_outcome is None else check_function("on_outcome", on_outcome)
        intake.set_limit(concurrency)
        self._runners = [new_runner() for _ in range(concurrency)]
        self._idle = list(self._runners)
        """The runners without a job. There is one for each free slot."""
        self._taking: set[asyncio.Task[None]] = set()
        """The tasks that end at once when the worker stops."""
        self._running: set[asyncio.Task[None]] = set()
        """One task for each job, until its outcome is written and reported."""
        self._reporter = Reporter()
        self._until_empty = False
        self._is_stopping = False
        self._error: BaseException | None = None
        """The first error that the worker cannot recover from."""

    async def run(self, stop: StopFlag, *, until_empty: bool) -> None:
        self._until_empty = until_empty
        async with self._reporter:
            await self._work(stop)

    async def _work(self, stop: StopFlag) -> None:
        try:
            self._start(self._taking, self._begin(stop))
            while not self._must_stop(stop):  # noqa: ASYNC110 - see stopping.py
                await asyncio.sleep(POLL_SECONDS)
            if stop.is_set():  # systemd also signals the children, which ends those that start.
                self._error = None
            await self._finish_jobs()
        finally:
            self._is_stopping = True
            await clean_up(self._kv, self._shut_down())
        if self._error is not None:
            raise self._error

    async def _shut_down(self) -> None:
        """Release all jobs, and end the runners."""
        async with keep_open(self._kv):
            try:
                await _cancel(self._taking | self._running)
            finally:
                closings = [runner.close() for runner in self._runners]
                await gather_to_end([*closings, self._intake.end()])

    def _must_stop(self, stop: StopFlag) -> bool:
        return self._is_stopping or stop.is_set()

    async def _finish_jobs(self) -> None:
        """Take no more jobs, and give the running ones the grace period."""
        self._is_stopping = True
        for task in self._taking:
            task.cancel()
        loop = asyncio.get_running_loop()
        end = loop.time() + self._grace_seconds
        if self._running:
            _logger.info(
                "stopping: running jobs have %g s to finish; a second signal ends the worker now",
                self._grace_seconds,
            )
            await asyncio.wait(self._running, timeout=self._grace_seconds)
        await self._reporter.flush(end - loop.time())

    def _start(self, tasks: set[asyncio.Task[None]], work: Coroutine[Any, Any, None]) -> None:
        def end(task: asyncio.Task[None]) -> None:
            tasks.discard(task)
            if not task.cancelled() and task.exception() is not None:
                self._error = self._error or task.exception()
                self._is_stopping = True

        task = asyncio.create_task(work)
        tasks.add(task)
        task.add_done_callback(end)

    async def _begin(self, stop: StopFlag) -> None:
        """Prepare the runners first: a handler that cannot be imported must not cost attempts."""
        await gather_to_end(runner.prepare() for runner in self._runners)
        for _ in self._runners:
            self._start(self._taking, self._take_jobs(stop))
        if self._until_empty:
            await self._wait_until_empty()
            self._is_stopping = True

    async def _wait_until_empty(self) -> None:
        """Return when no job runs and none can be taken. A running job may still put others."""
        while True:
            uses = self._intake.uses
            await asyncio.sleep(POLL_SECONDS)
            if self._running or self._intake.used or uses != self._intake.uses:
                continue
            await self._reporter.flush(None)  # `on_outcome` can put further jobs.
            if await self._intake.is_empty() and uses == self._intake.uses:
                return

    async def _take_jobs(self, stop: StopFlag) -> None:
        while not self._must_stop(stop):
            if self._reporter.is_behind:
                await asyncio.sleep(POLL_SECONDS)
                continue
            if (attempt := await self._intake.take(self._terms)) is None:
                return
            if attempt.state is None and self._must_stop(stop):
                releasing = asyncio.create_task(attempt.release())
                try:
                    await asyncio.shield(releasing)
                finally:  # The stop is about to cancel this task.
                    await releasing
            else:
                self._start(self._running, self._run_job(attempt))

    async def _run_job(self, attempt: Attempt[Any]) -> None:
        """Run the job in the slot that was occupied for it."""
        loop, runner = asyncio.get_running_loop(), self._idle.pop()
        began, has_slot = loop.time(), True

        def free_slot() -> None:
            nonlocal has_slot
            has_slot = False
            self._idle.append(runner)
            self._intake.free()

        try:
            if attempt.state is None:
                attempt.is_in_thread = runner.is_thread
                async with attempt:
                    try:
                        await self._call_handler(runner, attempt)
                    finally:
                        if runner.is_ready:
                            free_slot()
        finally:
            await self._report(Outcome(attempt.queue, attempt, loop.time() - began))
        if has_slot and not self._is_stopping:
            self._start(self._taking, self._replace(runner, free_slot))

    async def _call_handler(self, runner: Runner, attempt: Attempt[Any]) -> None:
        try:
            await runner.prepare()  # An idle child may have been killed.
        except _START_ERRORS as error:
            raise AttemptFailed(Failure(str(error), pause_seconds=0, counts=False)) from None
        given = self._time_limit
        seconds = _limit_seconds(given(attempt.value)) if callable(given) else given
        async with attempt.time_limit(seconds):
            await runner.run(attempt)

    async def _replace(self, runner: Runner, free_slot: Callable[[], None]) -> None:
        """Give the runner a new thread or child process, and then free its slot.

        A failed start is retried: the handler has been loaded before, so the error is probably
        temporary.
        """
        for failures in itertools.count():
            try:
                await runner.prepare()
                break
            except _START_ERRORS as error:
                if self._until_empty and failures == len(_RESTART_SECONDS):
                    raise  # A script waits for the end of this worker.
                seconds = _RESTART_SECONDS[min(failures, len(_RESTART_SECONDS) - 1)]
                _logger.warning("%s; the worker tries again in %g s", error, seconds)
            await asyncio.sleep(seconds)
        free_slot()

    async def _report(self, outcome: Outcome[Any]) -> None:
        report: Any = self._on_outcome

        def call() -> None:
            with _logging_errors(outcome):
                report(outcome)

        if is_async(report):
            with _logging_errors(outcome):
                await report(outcome)
        elif report is not None:
            self._reporter.post(call)


@contextmanager
def _logging_errors(outcome: Outcome[Any]) -> Iterator[None]:
    try:
        yield
    except Exception:
        _logger.exception("on_outcome has failed for %r", outcome)


def _limit_seconds(time_limit: Duration | None) -> float | None:
    return None if time_limit is None else _seconds("time_limit", time_limit)


def _seconds(name: str, duration: Duration) -> float:
    return to_seconds(to_milliseconds(name, duration))


async def _cancel(tasks: set[asyncio.Task[None]]) -> None:
    for task in tasks:
        if not task.cancelling():  # Another cancellation would interrupt the release of a job.
            task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=_CANCELLING_SECONDS)
