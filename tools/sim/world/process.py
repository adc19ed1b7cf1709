"""The process of a node on a simulated machine.

    SimulatedNode  the real Node with all its replicas, and with the transport of transport.py
    Process        runs it on a NodeLoop, with the disks and the clocks of the host
    LogDisk        the thread that syncs the log

Rules: everything that arrives at a process calls `poke`. This function decides with random numbers
from the seed when the process runs. A crash closes the disks before it cancels the tasks, so the
last actions of these tasks have no effect.
"""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any
from unittest import mock

from kvorum._base.network.channels import Channels
from kvorum.errors import StorageError
from kvorum_node.group.feature_level import Report
from kvorum_node.group.group import Group
from kvorum_node.group.sync_timer import Measurement
from kvorum_node.group.timing import Timing
from kvorum_node.node import Node
from kvorum_node.raft.types import GroupId
from kvorum_node.replica import Environment, Replica
from kvorum_node.requests.space import Bounds, SpaceMonitor
from kvorum_node.requests.spreading import Spreader
from kvorum_node.services.kv import KvService
from kvorum_node.storage.data_directory import Identity, Storage
from kvorum_node.watches.cache import Cache
from tools.sim.namespaces.capacity import SimulatedMonitor, has_small_disks
from tools.sim.world.disk import DiskEngine
from tools.sim.world.loop import NodeLoop
from tools.sim.world.scheduler import SECOND
from tools.sim.world.sessions import Dialer
from tools.sim.world.transport import Transport

if TYPE_CHECKING:
    from tools.sim.world.host import Host

SLOWEST_TICKS = 40
"""The maximum duration of a sync."""
HAND_OVER_TICKS = 10
"""How long a process that shuts down tries to give away the groups that it leads."""
FULL_SLICE = 30
"""The number of iterations of the loop after which a busy process pauses."""
ADVISED = 0.3
"""The probability that a leader answers a message with the advice to use a follower."""


class SimulatedNode(Node):
    def __init__(self, process: Process) -> None:
        self._process = process
        self.transport = Transport(process, self._notice)
        host, around = process.host, process.host.around
        tick_seconds = around.tick_us / SECOND
        identity = Identity("simulated", host.node)
        with mock.patch.object(Report, "of_this_version", return_value=host.version):
            super().__init__(
                Storage(identity, host.log_disk.open(), host.states, ExitStack()),
                around.founders.addresses if host.is_founder else None,
                timing=Timing(tick_seconds, around.settings.election_ticks * tick_seconds),
                log_max_bytes=around.log_max_bytes,
                log_max_entries=around.log_max_entries,
                history_seconds=around.history_seconds,
                placement=around.placement_of(host.node),
                environment=Environment(
                    wall_ms=host.clock.wall_ms,
                    steady_ns=lambda: int(host.clock.seconds() * 1e9),
                    boot_id=str,
                    randint=host.random.randint,
                    settings=around.settings,
                ),
            )
        self.driver._log_disk = LogDisk(process)  # type: ignore[assignment]  # simulated time

    def _make_transport(self, *_: Any, **__: Any) -> Any:
        return self.transport

    def _join_heartbeats(self, clock: int) -> None:
        super()._join_heartbeats(clock)
        if self._process.ticks_of_sync is not None:
            self._process.ticks_of_sync += 1

    def _make_space_monitor(self, bounds: Bounds) -> SpaceMonitor:
        if has_small_disks(self._process.host.around.plan):
            return SimulatedMonitor(self._process.host, self)
        return super()._make_space_monitor(bounds)

    def start(self) -> None:
        super().start()
        if self._process.host.around.plan.random("load").random() < 0.2:
            self.reports.announce_load(1.0)
        if isinstance(self.space_monitor, SimulatedMonitor):
            self._background.start(self.space_monitor.run(), "space")

    def _add_replica(self, *arguments: Any, **options: Any) -> Replica:
        replica = super()._add_replica(*arguments, **options)
        process, around = self._process, self._process.host.around
        # The default interval is longer than a run.
        replica.housekeeper._compaction_seconds = around.compaction_ticks * around.tick_us / SECOND
        replica.watches._cache = Cache(around.watch_cache_bytes)
        vars(replica.spreader)["advise"] = partial(self._advise, replica.spreader)
        if self.id % 2 == 0:
            # Nearly every simulated node has readers, so raft/batching.py would rarely be used.
            vars(replica.group)["note_reader"] = lambda: None
            vars(replica)["has_watches"] = lambda: False
        if not process.dead:
            process.groups[replica.group.id] = replica.group
            process.host.reads.check(process, replica)
            around.groups.opened(process, replica.group)
        return replica

    def _advise(self, spreader: Spreader, *_: object) -> str:
        """The real spreader gives advice only under the load of dozens of sessions."""
        followers, random = list(spreader._healthy_followers().values()), self._process.host.random
        if not followers or random.random() >= ADVISED:
            return ""
        self._process.host.around.counts["sessions advised"] += 1
        return random.choice(followers)


class Process:
    """Raises StorageError if a node cannot start with the data on the disks."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.dead = False
        self.loop = NodeLoop(self)
        self._planned = False
        self._is_stopping = False
        self._wakes_us: int | None = None
        """The time of the next planned timer."""
        self._threads: dict[int, int] = {}  # the time until which each executor is busy, by its ID
        self.knows_log_has_failed = False
        """Whether the loop knows about a failed sync. If it is busy, it learns this late."""
        self.ticks_of_sync: int | None = None
        """For how many ticks of this process the log has been syncing. None between syncs."""
        self.groups: dict[GroupId, Group] = {}
        """The open groups. A closed one remains until the checkers have seen its last state."""
        self.sessions: dict[Any, None] = {}
        """The streams that it serves (sessions.py)."""
        self._dialer = Dialer(host.around, host.node, self.call, host.random)
        with self.loop.running():
            self.node = SimulatedNode(self)
            self.node.start()
        self.group = self.node.replica.group
        """The default group."""
        assert self.node._running is not None
        self.node._running.add_done_callback(self._driver_ended)

    @cached_property
    def service(self) -> KvService:
        """Serves the sessions of programs, and of followers that forward their writes."""
        service = KvService(self.node)
        service._forwarder._channels = Channels(dial=self._dialer)
        return service

    # The processor.

    def call(self, function: Callable[..., object], *arguments: object) -> None:
        """Let the process call a function because of an event from outside."""
        if not self.dead:
            self.loop.call_soon(function, *arguments)
            self.poke()

    def poke(self) -> None:
        """There is new input. Run the process now, or later when there may be more input."""
        host = self.host
        if self._planned or host.paused or self.dead:
            return
        if host.random.random() < 0.8:
            self._run()
        else:
            self._plan()

    def wake(self) -> None:
        """Run the timers that are due."""
        if not self.host.paused and not self.dead:
            self.loop.wake_timers()
            self.poke()

    def _plan(self) -> None:
        self._planned = True
        around = self.host.around
        around.scheduler.after(self.host.random.randint(1, around.busy_us), self._planned_run)

    def _planned_run(self) -> None:
        self._planned = False
        if not self.host.paused and not self.dead:
            self._run()

    def _run(self) -> None:
        random = self.host.random
        interrupted = random.random() < self.host.around.interruption
        self.loop.run(iterations=random.randint(1, 4) if interrupted else FULL_SLICE)
        self.host.around.ran(self.host)
        if self.loop.has_work and not self.dead:
            self._plan()

    # The end of the process.

    def die(self) -> None:
        self.dead = self._dialer.is_dead = True
        for session in self.sessions:
            session.broke()
        self.host.around.streams.died(self)
        self.loop.end()
        self.node.driver.close()

    def stop(self) -> None:
        """Shut down like after SIGTERM."""

        async def stop() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(HAND_OVER_TICKS * self.host.around.tick_us / SECOND):
                    await self.node.mover.hand_over()
            await self.node.stop()

        def stopped(task: asyncio.Task[None]) -> None:
            if not self.dead:
                error = None if task.cancelled() else task.exception()
                self.host.around.ended(self.host, error)

        if not self._is_stopping:
            self._is_stopping = True
            self.loop.create_task(stop()).add_done_callback(stopped)
            self.poke()

    def _driver_ended(self, task: asyncio.Task[None]) -> None:
        if not self.dead and not task.cancelled() and task.exception() is not None:
            self.host.around.ended(self.host, task.exception())

    # Called by the event loop.

    def time(self) -> float:
        return self.host.clock.seconds()

    def timer_set(self, when: float) -> None:
        scheduler = self.host.around.scheduler
        delay_us = max(0, self.host.clock.us_until(when))
        at_us = scheduler.now_us + delay_us
        if self._wakes_us is None or at_us < self._wakes_us:
            self._wakes_us = at_us
            scheduler.after(delay_us, self._woken, at_us)

    def _woken(self, at_us: int) -> None:
        if at_us == self._wakes_us:  # otherwise, an earlier timer was set in the meantime
            self._wakes_us = None
            self.wake()

    def in_thread(
        self,
        thread: object,
        work: Callable[[], Any],
        succeeded: Callable[[Any], object],
        failed: Callable[[Exception], object],
    ) -> None:
        """Run the work in simulated time. Each thread does one thing at a time."""
        scheduler = self.host.around.scheduler
        finish = _begun(work)
        around = self.host.around
        mean_us = around.sync_us * self.host.slowness
        took_us = min(
            int(self.host.random.expovariate(1.0) * mean_us), SLOWEST_TICKS * around.tick_us
        )
        began_us = max(scheduler.now_us, self._threads.get(id(thread), 0))
        done_us = began_us + 20 + took_us
        self._threads[id(thread)] = done_us
        scheduler.after(done_us - scheduler.now_us, self._thread_done, finish, succeeded, failed)

    def _thread_done(
        self,
        finish: Callable[[], Any],
        succeeded: Callable[[Any], object],
        failed: Callable[[Exception], object],
    ) -> None:
        if self.dead:
            return
        if self.host.disk_hangs:
            self.host.hanging_syncs.append(partial(self._thread_done, finish, succeeded, failed))
            return
        self.host.around.note("synced", self.host)
        try:
            result = finish()
        except StorageError as error:
            self.loop.call_soon(failed, error)
        else:
            self.loop.call_soon(succeeded, result)
        self.poke()

    def unhandled(self, message: str, error: BaseException | None) -> None:
        if not self.dead:
            self.host.around.failed(f"{self.host}: {message}: {error!r}")


class LogDisk:
    """The SyncThread of a driver in simulated time."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._began = 0.0

    def begin(self) -> None:
        self._began = self._process.time()
        process = self._process
        process.ticks_of_sync = 0
        process.in_thread(self, process.node.storage.log.sync, self._synced, self._failed)

    def close(self) -> None:
        pass

    def _synced(self, _: None) -> None:
        self._process.ticks_of_sync = None
        seconds = self._process.time() - self._began
        self._process.node.driver._synced(Measurement(seconds, seconds))

    def _failed(self, error: Exception) -> None:
        self._process.knows_log_has_failed = True
        self._process.node.driver._end(error)


def _begun(work: Callable[[], Any]) -> Callable[[], Any]:
    """Begin a sync now, so that it does not include later writes."""
    engine = getattr(work, "__self__", None)
    if isinstance(engine, DiskEngine) and getattr(work, "__name__", "") == "sync":
        mark = engine.disk.begin_sync()
        return partial(engine.finish_sync, mark)
    return work
