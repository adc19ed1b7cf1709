"""How workers find the jobs that they can take.

While there are jobs, a worker reads the first places now and then, and takes one after the other.
When there are none, it watches the places. It keeps the watch while it keeps up with the jobs: the
leader learns of a new watch at a follower only with a heartbeat, and until then changes come late.

Workers of one process share what they know, and never want the same job. Those of other processes
are its rivals. A job that a rival has taken costs a round trip, so a worker takes one of the first
jobs at random: the more rivals there are, the more jobs it chooses from.
"""

import asyncio
import heapq
import logging
import math
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import datetime
from random import SystemRandom
from typing import Final

from kvorum.errors import Compacted, DecodeError, KvorumError, QuotaExceeded
from kvorum.kv import KV
from kvorum.patterns.queue.damage import bury_place
from kvorum.patterns.queue.delays import Delays
from kvorum.patterns.queue.groups import Groups
from kvorum.patterns.queue.layout import JobPlace, QueueKeys, Window
from kvorum.patterns.queue.scheduled_jobs import ScheduledJobs
from kvorum.patterns.queue.slots import Slots
from kvorum.patterns.queue.taken_job import TakenJob
from kvorum.toolkit import Deadline, check_open
from kvorum.watching import Changes, Watch

_logger: Final = logging.getLogger("kvorum.patterns")

_FRESH_SECONDS: Final = 1.0
"""After this time, a worker reads the places again: there may be more urgent jobs."""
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
_MAX_ADVANCES: Final = 3
"""After so many batches of changed groups, a worker that watches reads the places again."""
_MAX_RIVALS: Final = 64
_MAX_PAUSE_SECONDS: Final = 0.2


class Search:
    """Finds jobs for the workers of one event loop."""

    def __init__(self, kv: KV, queue_keys: QueueKeys, group_concurrency: int = 1) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self._kv = kv
        self._keys = queue_keys
        self._groups = Groups(kv, queue_keys, group_concurrency)
        self._free: dict[str, JobPlace] = {}
        """The places that are probably free."""
        self._revision = 0
        """The revision of the last read."""
        self._read_at = -math.inf
        self._latency = 0.0
        """How long that read took. After about this time, rivals know what was taken."""
        self._watch: Watch[None] | None = None
        self._changes: AsyncIterator[Changes[None]] | None = None
        self._watched_until: datetime | None = None
        """The store's time of the last change that the watch has reported."""
        self._delays = Delays(queue_keys)
        self._unused: asyncio.TimerHandle | None = None
        """Stops the watch if no worker has come back for it."""
        self._closing: asyncio.Task[None] | None = None
        self._rivals = 1
        """An estimate of the number of rivals, from how often one has taken a job first."""
        self._turn = asyncio.Lock()
        """One worker at a time searches, for all that wait."""
        self._workers = 0
        """How many workers wait for a job."""
        self._own: set[str] = set()
        """The places of the jobs that they are taking or running. These can seem to be free."""
        self._lease_seconds = math.inf
        self._parked_until = -math.inf
        """Until this time, the workers take no parked jobs."""
        self._was_refused = False
        """Whether even the headroom was full, so that other workers could not renew leases."""

    async def take(self, seconds: float, slots: Slots | None = None) -> TakenJob:
        """Wait for a job, and take it with a lease of so many seconds. It occupies a slot."""
        slots = slots or Slots(1)
        self._workers += 1
        self._lease_seconds = seconds
        if self._unused is not None:
            self._unused.cancel()
        try:
            while True:
                place, revision = await self._next(slots)
                taken = None
                self._own.add(origin := str(place))
                try:
                    check_open(self._kv)
                    several = self._groups.concurrency
                    taken = await TakenJob.take(self._kv, self._keys, place, seconds, several)
                except QuotaExceeded as error:
                    if not place.is_parked:
                        raise
                    self._skip_parked(error)
                    continue
                finally:
                    self._own.discard(origin)
                    if taken is None:
                        slots.free()
                if taken is not None:
                    self._rivals = max(self._rivals * 7 // 8, 1)
                    taken.own_places = self._own
                    self._stop_if_behind(taken.began)
                    return taken
                self._rivals = min(self._rivals * 2, _MAX_RIVALS)
                if self._changes is None and revision == self._revision:
                    self._free.clear()
        except BaseException as error:
            if isinstance(error, QuotaExceeded):
                self._was_refused = True
                self._free.clear()
            # Nobody has taken the job that this worker wanted: the others have to read again.
            await self._close_watch()
            raise
        finally:
            self._workers -= 1
            if not self._workers and self._watch is not None:
                # `Queue.run` asks again at once, and `Queue.consume` after its job.
                pause = 0 if self._free else _FRESH_SECONDS
                self._unused = self.loop.call_later(pause, self._stop_watching)

    async def close_if_unused(self) -> None:
        """Close the watch, unless a worker waits for a job."""
        if not self._workers:
            await self._close_watch()

    async def _close_watch(self) -> None:
        self._stop_watching()
        if self._closing is not None:
            await asyncio.wait([self._closing])

    def _stop_if_behind(self, now: datetime) -> None:
        """Stop watching if the last reported change is older than `_FRESH_SECONDS`.

        A worker that lags behind its watch would take the jobs in the order of their arrival.
        """
        until = self._watched_until
        if until is not None and (now - until).total_seconds() > _FRESH_SECONDS:
            self._stop_watching()

    async def is_empty(self) -> bool:
        """Whether no job can be taken now."""
        window = await self._read_free()
        return not window.has_changed_groups and all(map(self._waits_for_space, window.free))

    async def _next(self, slots: Slots) -> tuple[JobPlace, int]:
        """Wait for a slot and a place that is probably free.

        Also returns the revision of the last read.
        """
        async with self._turn:
            while not self._free or self._is_old() or not await self._occupy(slots):
                await self._find()
            turns = heapq.nsmallest(self._rivals, self._free.items(), lambda item: item[1].turn)
            text, place = SystemRandom().choice(turns)
            del self._free[text]
            return place, self._revision

    async def _occupy(self, slots: Slots) -> bool:
        """Wait for a slot. Keep it only if there is a job: another queue may need it."""
        if slots.are_full:
            self._stop_watching()  # Nobody reads the changes during the wait.
        await slots.occupy()
        try:
            if self._changes is None and (not self._free or self._is_old()):
                await self._find()
        except BaseException:
            slots.free()
            raise
        if not self._free:
            slots.free()
        return bool(self._free)

    def _is_old(self) -> bool:
        """Whether the places must be read again, because the last read is old and no watch runs."""
        return self._changes is None and self.loop.time() > self._read_at + _FRESH_SECONDS

    async def _find(self) -> None:
        """Look for free places once."""
        if self._changes is not None:
            await self._watch_places(self._changes)
            return
        window = await self._read_in_order()
        for job in window.replaced:
            deadline = Deadline(self._kv.timeout)
            await ScheduledJobs(self._kv, self._keys, deadline).apply_replacement(job)
        if await self._wait_after_outage(window) or window.replaced:
            window = await self._read_in_order()
        self._free, self._revision = window.first(), window.revision
        self._read_at = self.loop.time()
        self._drop_unavailable()
        if not self._free and not window.has_changed_groups:
            self._rivals = max(self._rivals // 2, 1)  # They may have ended.
            self._watch = self._kv.watch(self._keys.prefix, since=self._revision, keys_only=True)
            self._changes = self._watch.revisions()
            self._delays = Delays(self._keys)
            await self._delays.add_listed(self._kv, window.delays)

    async def _wait_after_outage(self, window: Window) -> bool:
        """Wait if leases may have expired in an outage, because their workers may be alive."""
        unread_seconds = self.loop.time() - self._read_at
        was_refused, self._was_refused = self._was_refused, False
        if not (was_refused or 1.5 * self._idle_seconds() < unread_seconds < math.inf):
            return False
        if all(place.area != "running" or str(place) in self._own for place in window.free):
            return False
        if was_refused:  # This changes no key, and raises the error while renewals still fail.
            await self._kv.atomic().touch(self._keys.holds, 1).use_headroom().commit()
        await asyncio.sleep(min(_RETURN_SECONDS, self._lease_seconds))
        return True

    def _idle_seconds(self) -> float:
        return min(_IDLE_SECONDS, max(self._lease_seconds / 3, _FRESH_SECONDS))

    def _drop_unavailable(self) -> None:
        for place in self._own:
            self._free.pop(place, None)
        if self.loop.time() < self._parked_until:
            self._free = {text: one for text, one in self._free.items() if not one.is_parked}

    def _waits_for_space(self, place: JobPlace) -> bool:
        return place.is_parked and self.loop.time() < self._parked_until

    def _skip_parked(self, error: QuotaExceeded) -> None:
        if self.loop.time() >= self._parked_until:
            _logger.warning("jobs in %r wait for space in the store: %s", self._keys.prefix, error)
        self._parked_until = self.loop.time() + _PARKED_SECONDS
        self._drop_unavailable()
        self._stop_watching()  # A worker that is watching has to learn of the new time.

    async def _read_in_order(self) -> Window:
        """Read the places. If many delayed jobs are due, first order them by priority."""
        began = self.loop.time()
        window = await self._read_free()
        self._latency = self.loop.time() - began
        failures = 0
        for _ in range(_MAX_MOVES):
            if not window.backlog or failures == _MAX_FAILED_MOVES:
                break
            failures += not await self._keys.make_ready(self._kv, window.backlog)
            window = await self._read_free()
        return window

    async def _read_free(self) -> Window:
        while True:
            try:
                window = await self._keys.read_free(self._kv)
                if not window.has_groups:
                    return window
                is_settled = await self._groups.advance()
                window = window.joined(await self._keys.grouped.read_free(self._kv))
                return replace(window, has_changed_groups=not is_settled)
            except DecodeError as error:
                await bury_place(self._kv, self._keys, error)

    async def _watch_places(self, changes: AsyncIterator[Changes[None]]) -> None:
        """Wait until there are jobs, and a moment longer if there are rivals."""
        until, is_found = self._read_at + self._idle_seconds(), False
        if self._read_at < self._parked_until:
            until = min(until, self._parked_until)
        while True:
            if self._free and not is_found:
                until = self.loop.time() + self._pause_seconds()
                is_found = True
            waiting = asyncio.timeout_at(min(until, self._delays.next_read()))
            try:
                async with waiting:
                    heard = await anext(changes)
                self._keys.apply(heard, self._free)
                self._delays.apply(heard)
                self._watched_until = heard.at
                self._drop_unavailable()
                if self._groups.are_changed(heard) and not await self._advance_groups():
                    self._stop_watching()
                if self._changes is not changes:
                    return
            except TimeoutError:
                if not waiting.expired():
                    raise
                if not self._free:
                    self._stop_watching()
                return
            except Compacted, DecodeError:  # The worker was slow, or has to bury a place.
                self._stop_watching()
                return
            except KvorumError:
                if self._changes is not changes:  # Another worker has closed the watch.
                    return
                raise
            if is_found and not self._free:
                return

    def _pause_seconds(self) -> float:
        """A random pause, so that the rivals do not all react to a change at once."""
        longest = min((self._rivals - 1) * self._latency, _MAX_PAUSE_SECONDS)
        return SystemRandom().uniform(0, longest)

    async def _advance_groups(self) -> bool:
        """Admit jobs, whose places the watch then reports. False if changed groups remain."""
        await asyncio.sleep(self._pause_seconds())
        for _ in range(_MAX_ADVANCES):
            if await self._groups.advance():
                return True
        return False

    def _stop_watching(self) -> None:
        watch, self._watch, self._changes, self._watched_until = self._watch, None, None, None
        if watch is not None:
            self._free.clear()
            # A worker that has a job must not wait here: it could be cancelled, and lose the job.
            self._closing = self.loop.create_task(watch.close())
