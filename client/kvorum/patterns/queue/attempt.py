"""One attempt to do a job: the block in which the job runs, and the outcome that its end writes."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from datetime import datetime
from types import TracebackType
from typing import Final, Literal

from kvorum import keys
from kvorum.atomic import Atomic
from kvorum.codecs import Codec, decode_value
from kvorum.errors import InvalidArgument, KvorumError
from kvorum.kv import KV
from kvorum.patterns.queue.failures import AttemptFailed, Failure, escape_controls, escape_traceback
from kvorum.patterns.queue.layout import damaged
from kvorum.patterns.queue.running_job import running
from kvorum.patterns.queue.taken_job import TakenJob
from kvorum.toolkit import current_caller, keep_open

type State = Literal["finished", "failed", "dead", "released", "unconfirmed"]

_logger: Final = logging.getLogger("kvorum.patterns")
_logger.addFilter(escape_traceback)

_MAX_BACKOFF_SECONDS: Final = 3600.0
_LEASE_LOST: Final = (
    "the lease has expired during the job: the event loop was blocked, the process was paused, or "
    "the store was unreachable; run blocking code with asyncio.to_thread, or use a longer lease"
)


class Attempt[T]:
    """A job that a worker has taken, for one `async with`, or from `hold` until `end`."""

    def __init__(
        self,
        taken: TakenJob,
        codec: Codec[T],
        max_attempts: int,
        backoff_seconds: float,
        kv: KV | None = None,
    ) -> None:
        self.kv: Final = kv or taken.kv
        """The store as the program has given it to the queue."""
        self.queue: Final = taken.queue
        self.id: Final = taken.job.place.job
        self.run_id: Final = taken.job.run_id
        self.group: Final = taken.job.place.group_name
        self.number: Final = taken.attempt
        self.errors: Final = taken.job.errors
        self.state: State | None = None
        """What has become of the job. None until this is decided."""
        self.error: str | None = None
        """Why this attempt has failed."""
        self.is_in_thread = False
        """Whether the block only waits for a thread, which a lost lease cannot stop."""
        self._taken = taken
        self._codec = codec
        self._max_attempts = max_attempts
        self._backoff_seconds = backoff_seconds
        self._block: AbstractAsyncContextManager[None] | None = None
        self._limit: asyncio.Timeout | None = None
        self._contexts = AsyncExitStack()
        self._held = ExitStack()

    @property
    def value(self) -> T:
        return decode_value(self._taken.job.value, self._codec, self._taken.record_key)

    @property
    def due_at(self) -> datetime:
        try:
            return keys.parse_time(self._taken.job.due)
        except InvalidArgument as error:
            raise damaged(self._taken.record_key, str(error)) from None

    @property
    def has_lease(self) -> bool:
        return self._taken.lease.seconds_left > 0

    def hold(self) -> None:
        """Renew the lease without a block, until `end` or `release`."""
        self._held.enter_context(self._taken.in_use())
        self._taken.lease.keep()

    async def end(self, error: BaseException | None) -> None:
        """Write the outcome of a job without a block, as if a block had ended with this error."""
        with self._held:
            self._taken.lease.stop()
            await self._conclude(error, is_lost=False)

    @contextmanager
    def finishing(self, atomic: Atomic) -> Iterator[None]:
        """Finish the job in a transaction, which the block commits."""
        self._taken.finish_in(atomic)
        with self._taken.lease.ending(), self._outside_time_limit():
            yield
        self.state = "finished"

    @asynccontextmanager
    async def time_limit(self, seconds: float | None) -> AsyncIterator[None]:
        """Cancel the block after this time, and raise `AttemptFailed`."""
        self._limit = limit = asyncio.timeout(seconds)
        try:
            async with limit:
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            reason = f"the job has exceeded its time limit of {seconds:g} s"
            raise AttemptFailed(Failure(reason)) from None
        finally:
            self._limit = None

    @contextmanager
    def _outside_time_limit(self) -> Iterator[None]:
        """Pause the time limit of the job during the block.

        A job that waits for the store in `finish` has done its work, which must not be lost.
        """
        limit = self._limit
        if limit is None or limit.expired() or (end := limit.when()) is None:
            yield
            return
        loop = asyncio.get_running_loop()
        seconds_left = end - loop.time()
        limit.reschedule(None)
        try:
            yield
        finally:
            if self._limit is limit:
                limit.reschedule(loop.time() + seconds_left)

    async def release(self) -> None:
        """Let another worker take the job. This attempt does not count."""
        if self.state is None:
            self.state = "released"
            self._held.close()
            self._taken.lease.stop()
            await self._taken.release()

    async def give_up(self) -> None:
        """Mark a job as dead because its worker has died in its last attempt."""
        await self._confirm(self._fail(Failure("the worker has ended without a result")))

    async def refuse(self, error: Exception) -> None:
        """Let the attempt fail before its block has begun."""
        await self._confirm(self._fail(self._log(error)))

    async def __aenter__(self) -> None:
        await self._contexts.enter_async_context(keep_open(self._taken.kv))
        self._contexts.enter_context(running(self.id, self.number, current_caller()))
        self._contexts.enter_context(self._held)
        self.hold()
        if not self.is_in_thread and not isinstance(current_caller(), int):
            self._block = self._taken.lease.until_lost()
            await self._block.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        async with self._contexts:
            is_lost = False
            try:
                if self._block is not None:  # It suppresses the cancellation after a lost lease.
                    is_lost = bool(await self._block.__aexit__(kind, error, traceback))
            finally:
                self._taken.lease.stop()
            if not is_lost and _interrupts_worker(error):
                await self.release()
                return False
            await self._conclude(error, is_lost=is_lost)
        # SystemExit has to end the worker, because it can also come from a signal handler.
        return isinstance(error, Exception | asyncio.CancelledError | None)

    async def _conclude(self, error: BaseException | None, *, is_lost: bool) -> None:
        failure = None if error is None or is_lost else self._log(error)
        if self.state is None:
            await self._confirm(self._settle(failure, is_lost=is_lost))
        elif self.state == "finished":
            await self._taken.tidy_up()

    def _log(self, error: BaseException) -> Failure:
        failure = Failure.of(error)
        cause = error.cause if isinstance(error, AttemptFailed) else error
        reason = escape_controls(failure.reason)
        if failure.needs_space:
            _logger.warning("%r does not count, because the store is full: %s", self, reason)
        elif failure.pause_seconds is not None:
            _logger.debug("%r has asked for a later attempt: %s", self, reason)
        elif cause is not None:
            _logger.warning("%r has failed", self, exc_info=cause)
        elif failure.traceback:
            traceback = escape_controls("".join(failure.traceback).rstrip())
            _logger.warning("%r has failed\n%s", self, traceback)
        else:
            _logger.warning("%r has failed: %s", self, reason)
        return failure

    async def _confirm(self, writing: Awaitable[object]) -> None:
        self.state = "unconfirmed"
        try:
            await writing
        except KvorumError as failure:
            _logger.warning("%r may run again, as the store did not confirm: %s", self, failure)

    async def _settle(self, failure: Failure | None, *, is_lost: bool) -> None:
        """Write the outcome of the job. `is_lost` means that a lost lease cancelled its block."""
        was_late = not self._taken.lease.seconds_left
        if is_lost and (refusal := self._taken.lease.refusal):
            failure = self._log(refusal)
        elif is_lost:
            _logger.warning("%r has lost its lease, and was cancelled: %s", self, _LEASE_LOST)
            await self._fail(Failure(_LEASE_LOST, pause_seconds=0))
            return
        if failure is not None:
            await self._fail(failure)
        elif await self._taken.finish():
            self.state = "finished"
        if self.state == "unconfirmed":
            _logger.warning("%r has lost its lease, and may run again: %s", self, _LEASE_LOST)
        elif was_late:
            _logger.warning("%r could have been taken by another worker: %s", self, _LEASE_LOST)

    async def _fail(self, failure: Failure) -> None:
        self.error, seconds = failure.reason, failure.pause_seconds
        if seconds is None:
            earlier = self._taken.job.refusals if failure.needs_space else self.number - 1
            factor = 2.0 ** min(earlier, 32)
            seconds = min(self._backoff_seconds * factor, _MAX_BACKOFF_SECONDS)
        if failure.counts and (failure.is_final or self.number >= self._max_attempts):
            if await self._taken.bury(failure):
                self.state = "dead"
        elif await self._taken.retry(failure, seconds):
            self.state = "failed" if failure.counts else "released"

    def __repr__(self) -> str:
        return f"<Job {self.id} attempt {self.number}>"


def _interrupts_worker(error: BaseException | None) -> bool:
    """Whether the exception comes from outside, so that it is not a failure of the job."""
    if isinstance(error, asyncio.CancelledError):
        # A job also gets this exception if it awaits another task that was cancelled.
        worker = current_caller()
        return not isinstance(worker, int) and worker.cancelling() > 0
    return isinstance(error, KeyboardInterrupt | GeneratorExit)
