"""Takes the jobs of a queue for `Queue.consume` and `Queue.run`, also during an outage."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from kvorum.codecs import Codec, decode_value
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument, QuotaExceeded
from kvorum.kv import KV
from kvorum.patterns.queue.attempt import Attempt
from kvorum.patterns.queue.search import Search
from kvorum.patterns.queue.slots import Slots
from kvorum.patterns.queue.taken_job import TakenJob
from kvorum.patterns.shared.arguments import check_type
from kvorum.patterns.shared.releasing import NO_ANSWER
from kvorum.patterns.shared.stopping import StopFlag

_logger: Final = logging.getLogger("kvorum.patterns")

_TRANSIENT: Final = (*NO_ANSWER, QuotaExceeded)
_RETRY_SECONDS: Final = 1.0
"""The pause after the store could not be reached, or was full."""
_FALLBACK: Final = (10, 10.0)
"""`max_attempts` and `backoff` of a job for which their function has raised an exception."""


class Consumer[T]:
    """A queue, and the options with which a worker takes its jobs."""

    def __init__(
        self,
        name: str,
        kv: KV,
        search: Search,
        codec: Codec[T],
        *,
        lease: Duration,
        max_attempts: int | Callable[[T], int],
        backoff: Duration | Callable[[T], Duration],
    ) -> None:
        self.name: Final = name
        self._kv = kv
        self._search = search
        self._codec = codec
        self._lease_seconds = to_seconds(to_milliseconds("lease", lease))
        self._backoff = backoff if callable(backoff) else _check_backoff(backoff)
        self._max_attempts = max_attempts if callable(max_attempts) else _check_max(max_attempts)

    async def take(self, slots: Slots | None = None, stop: StopFlag | None = None) -> Attempt[T]:
        """Wait for a job, and for one of the slots. The caller has to free this slot.

        The result has a `state` if the job must not run, for example because workers have died in
        all of its attempts. The end of the attempt waits for the store until `stop` is set.
        """
        while True:
            try:
                taken = await self._search.take(self._lease_seconds, slots)
            except _TRANSIENT as error:
                await self._pause(error)
                continue
            taken.stop = stop
            try:
                max_attempts, backoff_seconds = self._limits(taken)
            except Exception as error:  # noqa: BLE001 - it runs functions of the user
                attempt = Attempt(taken, self._codec, *_FALLBACK, self._kv)
                await attempt.refuse(error)
                return attempt
            attempt = Attempt(taken, self._codec, max_attempts, backoff_seconds, self._kv)
            # A job that was promised a retry under a higher `max_attempts` gets a last attempt.
            if taken.attempt > max_attempts and taken.was_abandoned:
                await attempt.give_up()
            elif taken.refusal is not None:
                await attempt.refuse(taken.refusal)
            return attempt

    def _limits(self, taken: TakenJob) -> tuple[int, float]:
        def value() -> T:
            return decode_value(taken.job.value, self._codec, taken.record_key)

        most, backoff = self._max_attempts, self._backoff
        return (
            _check_max(most(value())) if callable(most) else most,
            _check_backoff(backoff(value())) if callable(backoff) else backoff,
        )

    async def is_empty(self) -> bool:
        """Whether no job can be taken now. False if the store does not answer."""
        try:
            return await self._search.is_empty()
        except _TRANSIENT as error:
            await self._pause(error)
            return False

    async def close(self) -> None:
        """Close the watch for new jobs, unless another worker still waits for one."""
        await self._search.close_if_unused()

    async def _pause(self, error: Exception) -> None:
        is_full = isinstance(error, QuotaExceeded)
        problem = "waits for space in the store" if is_full else "cannot reach the store"
        _logger.warning("the queue %r %s: %s", self.name, problem, error)
        await asyncio.sleep(_RETRY_SECONDS)


def _check_max(max_attempts: int) -> int:
    if not check_type("max_attempts", max_attempts, (int, float), "an int") >= 1:
        raise InvalidArgument(f"max_attempts is an int from 1, not {max_attempts!r}")
    return max_attempts


def _check_backoff(backoff: Duration) -> float:
    return to_seconds(to_milliseconds("backoff", backoff))
