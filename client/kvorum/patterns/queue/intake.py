"""Takes jobs from one or several queues, also during an outage.

`Queue.consume`, `Queue.run` and `Consumer` all get their jobs here. Rules of this file:

- A job is taken only for a caller of `take`, never ahead.
- One caller at a time looks for a job. The transactions that take the jobs overlap.
- The queues take turns.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvorum.codecs import Codec, decode_value
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument, KvorumError, QuotaExceeded
from kvorum.kv import KV
from kvorum.patterns.queue.attempt import Attempt
from kvorum.patterns.queue.groups import check_concurrency
from kvorum.patterns.queue.layout import QueueKeys
from kvorum.patterns.queue.search import Choice, Search
from kvorum.patterns.queue.taken_job import TakenJob
from kvorum.patterns.shared.arguments import check_type
from kvorum.patterns.shared.releasing import NO_ANSWER
from kvorum.patterns.shared.stopping import StopFlag
from kvorum.toolkit._inner import gather_to_end

_logger: Final = logging.getLogger("kvorum.patterns")

_TRANSIENT: Final = (*NO_ANSWER, QuotaExceeded)
_RETRY_SECONDS: Final = 1.0
"""The pause after the store could not be reached, or was full."""
_FALLBACK: Final = (10, 10.0)
"""`max_attempts` and `backoff` of a job for which their function has raised an exception."""


@dataclass(frozen=True, slots=True, eq=False)
class Source[T]:
    """What a worker needs of a `Queue`."""

    keys: QueueKeys
    kv: KV
    given_kv: KV
    """The store as the program has given it. Handlers get this one, because they may also use other
    partitions and weaker reads."""
    codec: Codec[T]


class Terms[T]:
    """The options with which a worker takes its jobs."""

    def __init__(
        self,
        lease: Duration,
        max_attempts: int | Callable[[T], int],
        backoff: Duration | Callable[[T], Duration],
    ) -> None:
        self.lease_seconds: Final = to_seconds(to_milliseconds("lease", lease))
        self._backoff = backoff if callable(backoff) else _check_backoff(backoff)
        self._max_attempts = max_attempts if callable(max_attempts) else _check_max(max_attempts)

    async def begin(self, source: Source[T], taken: TakenJob) -> Attempt[T]:
        """Return the attempt for a job. It has a `state` if the job must not run."""
        try:
            max_attempts, backoff_seconds = self._limits(source, taken)
        except Exception as error:  # noqa: BLE001 - it runs functions of the user
            attempt = Attempt(taken, source.codec, *_FALLBACK, source.given_kv)
            await attempt.refuse(error)
            return attempt
        attempt = Attempt(taken, source.codec, max_attempts, backoff_seconds, source.given_kv)
        # A job that was promised a retry under a higher `max_attempts` gets a last attempt.
        if taken.attempt > max_attempts and taken.was_abandoned:
            await attempt.give_up()
        elif taken.refusal is not None:
            await attempt.refuse(taken.refusal)
        return attempt

    def _limits(self, source: Source[T], taken: TakenJob) -> tuple[int, float]:
        def value() -> T:
            return decode_value(taken.job.value, source.codec, taken.record_key)

        most, backoff = self._max_attempts, self._backoff
        return (
            _check_max(most(value())) if callable(most) else most,
            _check_backoff(backoff(value())) if callable(backoff) else backoff,
        )


@dataclass(slots=True, eq=False)
class _Lane:
    source: Source[Any]
    search: Search
    retry_at: float = -math.inf
    """After an error, the queue is left alone until this time."""


class Intake:
    """Takes jobs for the callers of one event loop. Each job uses a place until `free`.

    With `takes_more`, the caller of `take` comes back at once while there are free places.
    """

    def __init__(
        self,
        sources: Sequence[Source[Any]],
        group_concurrency: int,
        limit: int | None = None,
        *,
        takes_more: bool = False,
    ) -> None:
        self.used = 0
        self.uses = 0
        """How often a place was used. While it does not change, no job is taken."""
        self._limit = limit
        self._takes_more = takes_more
        self._group_concurrency = check_concurrency(group_concurrency)
        self._lanes = [self._new_lane(source) for source in sources]
        """The queues, in the order of their next turns."""
        self._callers = 0
        """How many callers wait for a job."""
        self._turn = asyncio.Lock()
        self._changed = asyncio.Event()
        self._is_ended = False

    def _new_lane(self, source: Source[Any]) -> _Lane:
        search = Search(
            source.kv,
            source.keys,
            self._group_concurrency,
            is_available=lambda: self._has_room() and (self._takes_more or self._callers > 0),
            on_change=lambda: self._changed.set(),  # noqa: PLW0108 - the event does not exist yet
        )
        return _Lane(source, search)

    def _has_room(self) -> bool:
        return self._limit is None or self.used < self._limit

    def set_limit(self, limit: int | None) -> None:
        self._limit = limit
        self._changed.set()

    async def set_sources(self, sources: Sequence[Source[Any]]) -> None:
        old = {lane.source: lane for lane in self._lanes}
        self._lanes = [
            old.pop(one) if one in old else self._new_lane(one) for one in dict.fromkeys(sources)
        ]
        self._changed.set()
        await gather_to_end(lane.search.close() for lane in old.values())

    def free(self) -> None:
        """Give back the place of a job that `take` has returned."""
        self.used -= 1
        self._changed.set()

    async def take[T](
        self, terms: Terms[T], *, until: float = math.inf, stop: StopFlag | None = None
    ) -> Attempt[T] | None:
        """Wait for a place and a job. None at the time `until` of the event loop, or after `end`.

        If this time has passed already, the call reads the queues, and raises their errors.

        The result has a `state` if the job must not run, for example because workers have died in
        all of its attempts. The end of the attempt waits for the store until `stop` is set.
        """
        will_wait = until > asyncio.get_running_loop().time()
        while True:
            found = await (self._wait(terms, until) if will_wait else self._look(terms, False))
            if found is None:
                return None
            lane, choice = found
            for other in self._lanes:
                if other is not lane:
                    other.search.give_way()
            attempt = None
            try:
                if taken := await lane.search.take(choice, terms.lease_seconds):
                    taken.stop = stop
                    attempt = await terms.begin(lane.source, taken)
                    return attempt
            except _TRANSIENT as error:
                if not will_wait:
                    raise
                self._pause(lane, error)
            finally:
                if attempt is None:
                    self.free()

    async def _wait(self, terms: Terms[Any], until: float) -> tuple[_Lane, Choice] | None:
        self._callers += 1
        try:
            if not await _within(until, self._turn.acquire):
                return None
            try:
                while not self._is_ended:
                    self._changed.clear()
                    if found := await self._look(terms, True):
                        return found
                    if asyncio.get_running_loop().time() >= until:
                        break
                    await _within(min(until, self._next_look()), self._changed.wait)
                return None
            finally:
                self._turn.release()
        finally:
            self._callers -= 1

    async def _look(self, terms: Terms[Any], will_wait: bool, /) -> tuple[_Lane, Choice] | None:
        """Choose a job in the first queue that has one, and use a place for it."""
        for lane in self._lanes.copy():
            is_paused = will_wait and asyncio.get_running_loop().time() < lane.retry_at
            if is_paused or not self._has_room() or lane not in self._lanes:
                continue
            try:
                await lane.search.refresh(terms.lease_seconds, will_wait=will_wait)
            except _TRANSIENT as error:
                if not will_wait:
                    raise
                self._pause(lane, error)
                continue
            if lane not in self._lanes:  # It was removed during the call.
                await lane.search.close()
            elif self._has_room() and (choice := lane.search.choose(will_wait=will_wait)):
                self._lanes.remove(lane)
                self._lanes.append(lane)
                self.used += 1
                self.uses += 1
                return lane, choice
        return None

    def _next_look(self) -> float:
        lanes = self._lanes if self._has_room() else ()
        return min((max(one.retry_at, one.search.next_look()) for one in lanes), default=math.inf)

    def _pause(self, lane: _Lane, error: KvorumError) -> None:
        is_full = isinstance(error, QuotaExceeded)
        problem = "waits for space in the store" if is_full else "cannot reach the store"
        _logger.warning("the queue %r %s: %s", lane.source.keys.name, problem, error)
        lane.retry_at = asyncio.get_running_loop().time() + _RETRY_SECONDS

    async def is_empty(self) -> bool:
        """Whether no job can be taken now. False if the store does not answer."""
        for lane in self._lanes.copy():
            try:
                if not await lane.search.is_empty():
                    return False
            except _TRANSIENT as error:
                self._pause(lane, error)
                await asyncio.sleep(_RETRY_SECONDS)
                return False
        return True

    async def rest(self) -> None:
        """End the watches, unless a caller still waits for a job."""
        for lane in self._lanes.copy():
            if not self._callers:
                await lane.search.close()

    async def end(self) -> None:
        """End the watches, and let all calls of `take` return None."""
        self._is_ended = True
        await self.set_sources([])


async def _within(until: float, wait: Callable[[], Any]) -> bool:
    """Return whether the wait has ended before this time of the event loop."""
    try:
        async with asyncio.timeout_at(None if until == math.inf else max(until, 0)):
            await wait()
    except TimeoutError:
        return False
    return True


def _check_max(max_attempts: int) -> int:
    if not check_type("max_attempts", max_attempts, (int, float), "an int") >= 1:
        raise InvalidArgument(f"max_attempts is an int from 1, not {max_attempts!r}")
    return max_attempts


def _check_backoff(backoff: Duration) -> float:
    return to_seconds(to_milliseconds("backoff", backoff))
