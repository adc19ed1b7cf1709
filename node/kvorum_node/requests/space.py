"""Measures the space of a node, raises alarms, and rewrites the files of its states.

A full disk stops a node. A node therefore has an *alarm* while its store exceeds the quota, or
while the free space is below a minimum. shortage.py decides what follows from it. An alarm ends
when the value is clearly better than the limit, so that it does not change with every write.

Each limit has a *headroom* beyond it. That of the quota ends while the disk still has room for a
second copy of the store, because the node keeps its old state while it receives a snapshot.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from shutil import disk_usage
from typing import Final, assert_never

from kvorum._base.platform.os_threads import WorkerThread
from kvorum.errors import StorageError
from kvorum.limits import MIB
from kvorum_node.storage import rewrites
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.engine import Engine
from kvorum_node.storage.file_budget import FileBudget
from kvorum_node.storage.rewrites import Action, Plan, Situation
from kvorumpb.v1.cluster_pb2 import Alarm
from kvorumpb.v1.namespace_pb2 import RoomReport

MIN_FREE_BYTES: Final = 256 * MIB
"""The default for the free space that must remain in the file system."""
NODE_HEADROOM_FACTOR: Final = 2
"""The headroom of a node ends at this fraction of its minimum of free space, and at the latest at
this multiple of its quota."""
MIN_HEADROOM_SHARE: Final = 0.1
"""A store may exceed its quota by this share even if no copy fits. Otherwise, a small disk or the
temporary files of a rewrite would leave no headroom at all."""
COPY_FACTOR: Final = 1.1
"""The room for a copy of the store, as a multiple of its size. The store still grows after its
headroom has ended: until the next measurement, and by the history of deletes."""
PERIOD_SECONDS: Final = 1.0
"""How often the space is measured. Until the next measurement, writes can exceed a limit."""
IDLE_PERIODS: Final = 5
"""The states of a node with namespaces are measured in only one of this many periods while its log
does not change."""


@dataclass(frozen=True, slots=True)
class Space:
    """The result of a measurement, in bytes."""

    store_bytes: int = 0
    """The size of log and state."""

    free_bytes: int | None = None
    """The free space in the file system; None for a store in memory."""

    groups: frozenset[int] = frozenset()
    """The groups whose replicas were complete before the measurement."""

    other_bytes: int = 0
    """The size of all other files in the file system."""

    waste_bytes: int = 0
    """The part of the store that the quota does not count (group/waste.py)."""


@dataclass(frozen=True, slots=True)
class Bounds:
    quota_bytes: int = 0
    """The maximum size of log and state; 0 is no limit."""

    min_free_bytes: int = 0
    """The free space that must remain in the file system."""

    def alarms(self, node: str, space: Space, before: Iterable[Alarm] = ()) -> list[Alarm]:
        """The current alarms. An earlier alarm ends only when the value is clearly better."""
        had = {alarm.kind for alarm in before}
        alarms: list[Alarm] = []
        quota, store = self.quota_bytes, space.store_bytes
        if quota and store >= (limit := self._clear_store_bytes if Alarm.QUOTA in had else quota):
            text = f"the store of {node} uses {store:,} bytes, and its quota is {quota:,}"
            fits = self._quota_has_headroom(space)
            if store - space.waste_bytes >= limit or not fits:
                alarms.append(Alarm(kind=Alarm.QUOTA, node=node, message=text, has_headroom=fits))
        least, free = self.min_free_bytes, space.free_bytes
        limit = self._clear_free_bytes if Alarm.LOW_SPACE in had else least
        if free is not None and free < limit:
            alarm = Alarm(kind=Alarm.LOW_SPACE, node=node, by_other_files=space.other_bytes > store)
            alarm.message = (
                f"the disk of {node} has {free:,} free bytes, and the minimum is {least:,}. Its"
                f" store uses {store:,} bytes, and other files use {space.other_bytes:,}"
            )
            alarm.has_headroom = free * NODE_HEADROOM_FACTOR > least
            alarms.append(alarm)
        return alarms

    def spare_bytes(self, space: Space) -> int | None:
        """How much the store may grow, and still be clear of an alarm. None: without a limit."""
        spare = [self._clear_store_bytes - space.store_bytes] if self.quota_bytes else []
        if space.free_bytes is not None:
            spare.append(space.free_bytes - self._clear_free_bytes)
        return min(spare, default=None)

    def bytes_until_alarm(self, space: Space) -> int | None:
        """How much the store may grow before an alarm begins. None: without a limit."""
        left = [self.quota_bytes - space.store_bytes] if self.quota_bytes else []
        if space.free_bytes is not None:
            left.append(space.free_bytes - self.min_free_bytes)
        return min(left, default=None)

    def _quota_has_headroom(self, space: Space) -> bool:
        store, free = space.store_bytes, space.free_bytes
        if free is None or free >= store * COPY_FACTOR + self.min_free_bytes:
            return store < self.quota_bytes * NODE_HEADROOM_FACTOR
        return store - self.quota_bytes < self.quota_bytes * MIN_HEADROOM_SHARE

    @property
    def _clear_store_bytes(self) -> int:
        return self.quota_bytes * 9 // 10

    @property
    def _clear_free_bytes(self) -> int:
        return self.min_free_bytes * 5 // 4


class SpaceMonitor:
    """Monitors the space of one node. `run` ends when it is cancelled."""

    def __init__(
        self,
        node: str,
        storage: Storage,
        bounds: Bounds,
        *,
        changed: Callable[[], None],
        over_quota: Callable[[], Sequence[Engine]] = tuple,
        complete: Callable[[], Iterable[int]] = tuple,
        has_backup: Callable[[], bool] = bool,
        waste: Callable[[], int] = int,
    ) -> None:
        """Start without a measurement.

        Args:
            changed: called when alarms have started or ended.
            over_quota: returns the states of the groups that exceed their own quotas.
            complete: returns the groups whose replicas have received all their data.
            has_backup: returns whether this node is sending a backup.
            waste: returns `Space.waste_bytes`.
        """
        self._has_backup, self._waste = has_backup, waste
        self._complete = complete
        self._over_quota = over_quota
        self.bounds = bounds
        self.space = Space()
        self.alarms: Sequence[Alarm] = ()
        self._node = node
        self._storage = storage
        self._changed = changed
        self._thread = WorkerThread("kvorum-space")
        self._reclaiming = WorkerThread("kvorum-reclaim")
        """A rewrite can take minutes. Without measurements, no headroom would end meanwhile."""
        self._log_bytes = self._state_bytes = self._idle_periods = 0
        self._least_bytes: int | None = None
        """The smallest size of the states since the start, or since they were rewritten."""
        self._has_rewritten = False
        self._waiting: list[Engine] = []
        """The states whose rewrites wait for the end of a hold."""
        self._turn_ended: dict[Engine, asyncio.Event] = {}
        """For each rewrite that runs or waits, the end of its current or next call of `reclaim`."""
        self._pause_end = -math.inf
        """On the clock of the event loop. It is infinite while the rewrite before it runs."""

    async def run(self) -> None:
        """Measure the space regularly. Raises StorageError if the disk has failed."""
        loop = asyncio.get_running_loop()
        rewriting: asyncio.Task[None] | None = None
        try:
            while True:
                self._storage.log.review_garbage()  # Compactions must not copy a long log.
                groups, waste = frozenset(self._complete()), self._waste()
                space = await loop.run_in_executor(self._thread, self._measure, groups)
                self._update(replace(space, waste_bytes=max(waste, self._waste())))
                if rewriting is not None and rewriting.done():
                    rewriting.result()
                    rewriting = None
                action = self._plan().action
                if action in (Action.NOTHING, Action.EARLY):
                    self._pause_end = -math.inf
                if rewriting is None:
                    rewriting = self._begin(action)
                await asyncio.sleep(PERIOD_SECONDS)
        finally:
            if rewriting is not None:
                rewriting.cancel()

    async def reclaim(self, engine: Engine, *, is_early: bool = False) -> bool:
        """Rewrite the files of one state, as far as the disk has room. Raises StorageError.

        Returns False if the rewrite must wait for the end of a hold. `run` continues it later.
        """
        plan, loop = self._plan(), asyncio.get_running_loop()
        limits = plan.kept_bytes, plan.max_held_bytes(is_early=is_early)
        turn_ended = self._turn_ended.setdefault(engine, asyncio.Event())
        try:
            has_ended = await loop.run_in_executor(self._reclaiming, engine.reclaim, *limits)
        finally:
            self._turn_ended.pop(engine, turn_ended).set()
        self._waiting = [other for other in self._waiting if other is not engine]
        if not has_ended:
            self._waiting.append(engine)
            self._turn_ended[engine] = asyncio.Event()
        return has_ended

    async def finish_rewrite(self, engine: Engine) -> None:
        """Wait until the rewrite of a state has ended, or is stopped by the hold of another reader.

        This waits only for a rewrite that has begun, so further rewrites cannot delay the caller.
        """
        if engine in self._turn_ended:
            await self._turn_ended[engine].wait()

    def report(self) -> RoomReport:
        """Report the room for further replicas, which is none before the disk was measured."""
        is_known = self.space != Space() or self._storage.path is None
        report = RoomReport(
            spare_bytes=self.bounds.spare_bytes(self.space) if is_known else 0,
            measured=sorted(self.space.groups),
            alarm=self.alarms[0].message if self.alarms else "",
        )
        if self._storage.path is not None:
            files = FileBudget.highest()
            report.max_open_files, report.max_replicas = files.limit, files.replicas
        return report

    def close(self) -> None:
        """Stop the threads after their current work. Requires that `run` has ended."""
        self._thread.close()
        self._reclaiming.close()

    def _engines(self) -> list[Engine]:
        return [state.engine for state in tuple(self._storage.states.values())]

    def _measure(self, groups: frozenset[int]) -> Space:
        storage = self._storage
        if storage.directory is not None:
            storage.directory.hand_over()  # also here, because the process may be killed
        try:
            log, engines = storage.log.size_bytes(), self._engines()
            is_idle = log == self._log_bytes and len(engines) > 1 and not self.alarms
            is_idle &= groups == self.space.groups
            self._idle_periods = (self._idle_periods + 1) % IDLE_PERIODS if is_idle else 0
            if not self._idle_periods:
                self._log_bytes = log
                self._state_bytes = sum(engine.size_bytes() for engine in engines)
            store = log + self._state_bytes
            if storage.path is None:
                return Space(store, None, groups)
            disk = disk_usage(storage.path)
            return Space(store, disk.free, groups, max(disk.used - store, 0))
        except OSError as error:
            raise StorageError(f"cannot measure {storage.path}: {error.strerror}") from error

    def _update(self, space: Space) -> None:
        before = {alarm.kind for alarm in self.alarms}
        self.space = space
        if self._least_bytes is None or self._state_bytes < self._least_bytes:
            self._least_bytes = self._state_bytes
        self.alarms = self.bounds.alarms(self._node, space, self.alarms)
        for alarm in self.alarms if self._has_backup() else ():
            alarm.message += ". A backup is running there, which keeps old files until it ends"
        if before != {alarm.kind for alarm in self.alarms}:
            self._changed()

    def _plan(self) -> Plan:
        situation = Situation(
            free_bytes=self.space.free_bytes,
            min_free_bytes=self.bounds.min_free_bytes,
            state_bytes=self._state_bytes,
            growth_bytes=self._state_bytes - (self._least_bytes or 0),
            has_rewritten=self._has_rewritten,
            has_alarm=bool(self.alarms),
            exceeds_quota=not self.alarms and bool(self._over_quota()),
            is_pausing=asyncio.get_running_loop().time() < self._pause_end,
        )
        return rewrites.plan(situation)

    def _begin(self, action: Action) -> asyncio.Task[None] | None:
        match action:
            case Action.NOTHING | Action.PAUSE:
                return asyncio.create_task(self._continue()) if self._waiting else None
            case Action.EARLY:
                return asyncio.create_task(self._reclaim_early())
            case Action.FOR_ALARM:
                return asyncio.create_task(self._reclaim_and_pause(self._engines()))
            case Action.FOR_QUOTA:
                return asyncio.create_task(self._reclaim_and_pause(self._over_quota()))
            case _:
                assert_never(action)

    async def _continue(self) -> None:
        """The cause of a rewrite may have passed, so it has only the rights of an early one."""
        for engine in tuple(self._waiting):
            await self.reclaim(engine, is_early=True)

    async def _reclaim_early(self) -> None:
        for engine in self._engines():
            await self.reclaim(engine, is_early=True)
        self._least_bytes, self._has_rewritten = self._state_bytes, True

    async def _reclaim_and_pause(self, engines: Sequence[Engine]) -> None:
        now = asyncio.get_running_loop().time
        began, self._pause_end = now(), math.inf
        for engine in engines:
            await self.reclaim(engine)
        self._pause_end = min(self._pause_end, now() + rewrites.pause_seconds(now() - began))
