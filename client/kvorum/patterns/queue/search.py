"""How a worker finds the jobs that it can take in one queue.

While there are many jobs, a worker reads the first places now and then, and takes one after the
other. Workers of other processes are its rivals. A job that a rival has taken costs a round trip,
so a worker takes one of the first jobs at random: the more rivals, the more jobs it chooses from.

When there are no jobs, it watches the places, and takes only the jobs that are its turn
(idle_workers.py). The first idle worker also looks at the groups that have changed. A worker keeps
its watch until many jobs are free: the leader learns of a new watch at a follower only with a
heartbeat, and until then changes come late.
"""

import asyncio
import heapq
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from random import SystemRandom
from typing import Final

from kvorum.atomic import Atomic, SyncAtomic
from kvorum.errors import Compacted, DecodeError, KvorumError, QuotaExceeded
from kvorum.kv import KV
from kvorum.patterns.queue.damage import bury_place
from kvorum.patterns.queue.delays import Delays
from kvorum.patterns.queue.groups import Groups
from kvorum.patterns.queue.idle_workers import IdleWorkers
from kvorum.patterns.queue.layout import JobPlace, QueueKeys, Window
from kvorum.patterns.queue.scheduled_jobs import ScheduledJobs
from kvorum.patterns.queue.successors import Successors
from kvorum.patterns.queue.taken_job import TakenJob
from kvorum.toolkit import Deadline, check_open, clean_up
from kvorum.watching import Changes

_logger: Final = logging.getLogger("kvorum.patterns")

_FRESH_SECONDS: Final = 1.0
"""After this time, a worker without a watch reads the places again, to find more urgent jobs."""
_ADMITTED_SECONDS: Final = 0.25
"""For so long after a read, a worker takes the jobs that it has admitted without another read."""
_IDLE_SECONDS: Final = 60.0
"""After this time or a third of its lease, a worker that watches reads the places again. It finds
a delayed job that was behind those of a client with a wrong clock, and notices an outage."""
_RETURN_SECONDS: Final = 5.0
"""After an outage, the other workers have this time to renew their leases or report their jobs."""
_PARKED_SECONDS: Final = 5.0
"""How often a worker tries to take a parked job while the store is full."""
_MAX_MOVES: Final = 1_000
"""How often a worker moves delayed jobs before it takes one, even if more of them become due."""
_MAX_FAILED_MOVES: Final = 10
"""After so many conflicts, a worker leaves the moving to its rivals."""
_MANY_JOBS: Final = 32
"""With so many free jobs or changed groups, reads cost less than a watch."""
_ADVANCE_ROUND_TRIPS: Final = 3
"""To handle a changed group takes so many times longer than to take a job."""
_MAX_RIVALS: Final = 64


@dataclass(frozen=True, slots=True)
class Choice:
    """A place that is probably free."""

    place: JobPlace
    revision: int
    """The revision of the last read."""
    passed: Sequence[str] = ()
    """The records of the idle workers that have not taken this job in time."""


class Search:
    """Finds the jobs of one queue for an `Intake`.

    `is_available` says whether the worker could take a job now. `on_change` is called when
    `refresh` or `choose` may have something new to do.
    """

    def __init__(
        self,
        kv: KV,
        queue_keys: QueueKeys,
        group_concurrency: int,
        *,
        is_available: Callable[[], bool],
        on_change: Callable[[], None],
    ) -> None:
        self.own_places: Final = set[str]()
        """The places of the jobs that the worker is taking or running. They can seem to be free."""
        self.successors: Final = Successors(kv, queue_keys)
        self._kv = kv
        self._keys = queue_keys
        self._is_available = is_available
        self._on_change = on_change
        self._groups = Groups(kv, queue_keys, group_concurrency)
        self._idle = IdleWorkers(kv, queue_keys)
        self._delays = Delays(queue_keys)
        self._free: dict[str, JobPlace] = {}
        """The places that are probably free."""
        self._free_since: dict[str, float] = {}
        """When a worker that watches has first considered each of them."""
        self._tried: set[str] = set()
        """Those that it has chosen. They stay free until the watch reports more, because the other
        workers count them too."""
        self._window: Window | None = None
        """The last read."""
        self._read_at = -math.inf
        self._reading = asyncio.Lock()
        self._watching: asyncio.Task[None] | None = None
        self._leaving: asyncio.Task[None] | None = None
        self._heard: list[Changes[None]] | None = None
        """During a read: what the watch has reported since the read began."""
        self._error: KvorumError | None = None
        """What has ended the watch."""
        self._rivals = 1
        """An estimate of the number of rivals, from how often one has taken a job first."""
        self._lease_seconds = math.inf
        self._parked_until = -math.inf
        """Until this time, the worker takes no parked jobs."""
        self._was_refused = False
        """Whether even the headroom was full, so that other workers could not renew leases."""

    async def refresh(self, lease_seconds: float, *, will_wait: bool) -> None:
        """Make the calls that are due before `choose`. A worker that `will_wait` may watch."""
        self._lease_seconds = lease_seconds
        async with self._reading:
            try:
                error, self._error = self._error, None
                if error is not None and will_wait:
                    raise error
                await (self._prepare_to_wait() if will_wait else self._read_if_needed())
            except KvorumError as error:
                self._fail(error)
                raise

    async def _read_if_needed(self) -> None:
        while not any(self._untried()) or _now() > self._read_at + _FRESH_SECONDS:
            window = await self._read()
            if self._free or not window.has_changed_groups:
                return

    async def _prepare_to_wait(self) -> None:
        if _now() >= self._next_read():
            # A watch reports the changed groups, and the first idle worker handles them.
            admits = self._watching is None
            window = await self._read(admits=admits)
            if window.has_changed_groups:
                self._stop_watching()
            elif admits and not self._free:
                self._rivals = max(self._rivals // 2, 1)  # They may have ended.
                self._watching = asyncio.create_task(self._watch(window.revision))
            if self._watching is not None:
                await self._delays.add_listed(self._kv, window.delays)
        if self._watching is None:
            return
        has_job = self._next_job() <= _now()
        # While there are jobs, the changed groups gather for a larger batch.
        if _now() >= self._next_advance() + (_FRESH_SECONDS if has_job else 0):
            await self._groups.advance_reported()
        elif not has_job and _now() >= self._idle.join_at():
            await self._idle.join()

    def next_look(self) -> float:
        """When to call `refresh` and `choose` again without a change, on the event loop's clock."""
        if self._watching is None:
            return -math.inf
        return min(self._next_read(), self._next_job(), self._next_advance(), self._idle.join_at())

    def _next_read(self) -> float:
        if self._watching is None:
            return self._read_at + _FRESH_SECONDS if self._free else -math.inf
        parked = self._parked_until if self._read_at < self._parked_until else math.inf
        return min(self._read_at + self._idle_seconds(), self._delays.next_read(), parked)

    def _next_job(self) -> float:
        return min((at for at, _, _ in self._turns()), default=math.inf)

    def _next_advance(self) -> float:
        return self._groups.reported_since + _ADVANCE_ROUND_TRIPS * self._idle.patience(0)

    def _untried(self) -> Iterator[JobPlace]:
        return (place for text, place in self._free.items() if text not in self._tried)

    def _turns(self) -> Iterator[tuple[float, int, JobPlace]]:
        """For each untried place: when it is the turn of this worker, and its position.

        Jobs with a lower priority are left out, because the worker of an urgent job may be gone.
        """
        urgency = min((place.urgency for place in self._untried()), default=None)
        order = sorted(self._free.items(), key=lambda item: (item[1].turn, item[0]))
        for position, (text, place) in enumerate(order):
            if text not in self._tried and place.urgency == urgency:
                since = self._free_since.setdefault(text, _now())
                yield since + self._idle.patience(position), position, place
                if self._idle.may_be_alone:
                    return

    def choose(self, *, will_wait: bool) -> Choice | None:
        """Return the place that the worker should take now. The caller must call `take`."""
        if self._watching is not None and will_wait:
            due = [(position, place) for at, position, place in self._turns() if at <= _now()]
            if not due:
                return None
            is_assigned = self._idle.is_listed and not self._idle.patience(due[0][0])
            position, place = SystemRandom().choice(due[: 1 if is_assigned else self._rivals])
            passed = self._idle.passed(position)
        elif first := heapq.nsmallest(self._rivals, self._untried(), lambda place: place.turn):
            place, passed = SystemRandom().choice(first), ()
        else:
            return None
        if self._watching is None:
            del self._free[str(place)]
        else:
            self._tried.add(str(place))
        return Choice(place, self._revision, passed)

    async def take(self, choice: Choice, lease_seconds: float) -> TakenJob | None:
        """Take the chosen job. None if it cannot run, usually because a rival has taken it."""

        def update_idle_workers(taking: Atomic) -> None:
            for record in choice.passed:
                taking.delete(record)
            if not self._idle.has_record:
                return
            if self._watching is None or not self._is_available():
                self._idle.leave_in(taking)
            elif self._idle.has_others:
                self._idle.join_in(taking)

        place, several = choice.place, self._groups.concurrency
        self.own_places.add(origin := str(place))
        try:
            check_open(self._kv)
            taken = await TakenJob.take(
                self._kv, self._keys, place, lease_seconds, several, update_idle_workers
            )
        except BaseException as error:
            self._idle.stay()
            if isinstance(error, QuotaExceeded) and place.is_parked:
                self._skip_parked(error)
                return None
            self._fail(error)  # Nobody may have taken the job, so the worker has to read again.
            raise
        finally:
            self.own_places.discard(origin)
        if taken is None:
            self._lose(choice)
            return None
        self._rivals = max(self._rivals * 7 // 8, 1)
        taken.worker = self
        if several == 1 and len(self._free) < _MANY_JOBS:  # Batches serve many groups better.
            self.successors.read_ahead(taken.job)
        return taken

    def _lose(self, choice: Choice) -> None:
        self._idle.stay()
        self._idle.meet_rival()
        self._rivals = min(self._rivals * 2, _MAX_RIVALS)
        if self._watching is None and choice.revision == self._revision:
            self._free.clear()
        elif (origin := str(choice.place)) in self._tried:
            self._free.pop(origin, None)
            self._drop_unavailable()

    def _fail(self, error: BaseException) -> None:
        self._was_refused |= isinstance(error, QuotaExceeded)
        self._stop_watching()
        self._free.clear()

    def give_way(self) -> None:
        """Leave the idle workers if there is work, but this worker is busy with another queue."""
        is_leaving = self._leaving is not None and not self._leaving.done()
        if self._idle.has_record and self._has_work() and not (is_leaving or self._is_available()):
            self._leaving = asyncio.create_task(self._idle.leave())

    def become_idle_in(self, atomic: Atomic | SyncAtomic) -> None:
        """Join the idle workers in the transaction that ends a job, unless more jobs are free."""
        if self._watching is None or self._idle.has_record or not self._idle.needs_record:
            return
        if len(self._free) <= len(self._idle) + 1:
            self._idle.join_in(atomic)

    def add_admitted(self, place: JobPlace) -> None:
        """Remember a job that this worker has admitted, unless others may come before it."""
        window, is_fresh = self._window, _now() < self._read_at + _ADMITTED_SECONDS
        if self._watching is not None or self._idle.has_others or window is None:
            return
        if is_fresh and window.last_ready is None and not window.has_changed_groups:
            self._free[str(place)] = place

    async def is_empty(self) -> bool:
        """Whether no job can be taken now."""
        window = await self._read_free()
        return not window.has_changed_groups and all(map(self._waits_for_space, window.free))

    async def close(self) -> None:
        """End the watch, and leave the idle workers. The search can be used again."""
        tasks = [task for task in (self._watching, self._leaving) if task and not task.done()]
        self._stop_watching()
        self.successors.forget()
        if tasks or self._idle.has_record:
            await clean_up(self._kv, self._leave(tasks))

    async def _leave(self, tasks: Sequence[asyncio.Task[None]]) -> None:
        await self._idle.leave()
        if tasks:
            await asyncio.wait(tasks)

    # Reading

    @property
    def _revision(self) -> int:
        return 0 if self._window is None else self._window.revision

    async def _read(self, *, admits: bool = True) -> Window:
        self._heard = heard = list[Changes[None]]()
        try:
            window = await self._read_in_order(admits=admits)
            for job in window.replaced:
                deadline = Deadline(self._kv.timeout)
                await ScheduledJobs(self._kv, self._keys, deadline).apply_replacement(job)
            if await self._wait_after_outage(window) or window.replaced:
                window = await self._read_in_order(admits=admits)
        finally:
            self._heard = None
        self._window, self._read_at, self._free = window, _now(), window.first()
        self._tried.clear()
        self._idle.reset(window.idle)
        self._delays = Delays(self._keys)
        self._drop_unavailable()
        try:
            for changes in heard:
                self._apply(changes)
        except DecodeError:  # The next read buries the place.
            self._stop_watching()
        return window

    async def _wait_after_outage(self, window: Window) -> bool:
        """Wait if leases may have expired in an outage, because their workers may be alive."""
        unread_seconds = _now() - self._read_at
        was_refused, self._was_refused = self._was_refused, False
        if not (was_refused or 1.5 * self._idle_seconds() < unread_seconds < math.inf):
            return False
        if all(place.area != "running" or str(place) in self.own_places for place in window.free):
            return False
        if was_refused:  # This changes no key, and raises the error while renewals still fail.
            await self._kv.atomic().touch(self._keys.holds, 1).use_headroom().commit()
        await asyncio.sleep(min(_RETURN_SECONDS, self._lease_seconds))
        return True

    def _idle_seconds(self) -> float:
        return min(_IDLE_SECONDS, max(self._lease_seconds / 3, _FRESH_SECONDS))

    def _drop_unavailable(self) -> None:
        for place in self.own_places - self._tried:
            self._free.pop(place, None)
        if _now() < self._parked_until:
            self._free = {text: one for text, one in self._free.items() if not one.is_parked}
        self._tried.intersection_update(self._free)
        self._free_since = {text: at for text, at in self._free_since.items() if text in self._free}

    def _waits_for_space(self, place: JobPlace) -> bool:
        return place.is_parked and _now() < self._parked_until

    def _skip_parked(self, error: QuotaExceeded) -> None:
        if _now() >= self._parked_until:
            _logger.warning("jobs in %r wait for space in the store: %s", self._keys.prefix, error)
        self._parked_until = _now() + _PARKED_SECONDS
        self._drop_unavailable()
        self._on_change()

    async def _read_in_order(self, *, admits: bool) -> Window:
        """Read the places. If many delayed jobs are due, first order them by priority."""
        window, failures = await self._read_free(admits=admits), 0
        for _ in range(_MAX_MOVES):
            if not window.backlog or failures == _MAX_FAILED_MOVES:
                break
            failures += not await self._keys.make_ready(self._kv, window.backlog)
            window = await self._read_free(admits=admits)
        return window

    async def _read_free(self, *, admits: bool = True) -> Window:
        while True:
            try:
                # A worker that watches does not admit. Its reads only look for what it has missed,
                # so they need no round of heartbeats.
                window = await self._keys.read_free(self._kv, "linearizable" if admits else "lease")
                if not window.has_groups:
                    return window
                is_settled = not admits or await self._groups.advance()
                window = window.joined(await self._keys.grouped.read_free(self._kv))
                return replace(window, has_changed_groups=not is_settled)
            except DecodeError as error:
                await bury_place(self._kv, self._keys, error)

    # Watching

    async def _watch(self, since: int) -> None:
        """Follow the changes until reads are the better way. This task ends with the store."""
        try:
            async with self._kv.watch(self._keys.prefix, since=since, keys_only=True) as watch:
                async for changes in watch.revisions():
                    self._hear(changes)
                    self.give_way()
                    if self._is_watch_useless():
                        return
        except Compacted, DecodeError:  # The worker was slow, or has to bury a place.
            pass
        except KvorumError as error:
            self._error = error if self._watching is asyncio.current_task() else self._error
        finally:
            if self._watching is asyncio.current_task():
                self._forget_watch()

    def _hear(self, changes: Changes[None]) -> None:
        if self._heard is not None:
            self._heard.append(changes)
        self._groups.apply(changes)
        self._apply(changes)
        self._on_change()

    def _apply(self, changes: Changes[None]) -> None:
        if changes.revision > self._revision:
            self._keys.apply(changes, self._free)
            self._idle.apply(changes)
            self._delays.apply(changes)
            self._drop_unavailable()

    def _has_work(self) -> bool:
        return bool(self._groups.reported) or any(self._untried())

    def _is_watch_useless(self) -> bool:
        """Whether there are many jobs, or the worker has not asked for one for a long time."""
        if max(len(self._free), self._groups.reported) > len(self._idle) + _MANY_JOBS:
            return True
        return not self._is_available() and _now() > self._read_at + 2 * self._idle_seconds()

    def _stop_watching(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
            self._forget_watch()

    def _forget_watch(self) -> None:
        self._watching = None
        self._free.clear()
        self._tried.clear()
        self._groups.forget_reported()
        self._on_change()


def _now() -> float:
    return asyncio.get_running_loop().time()
