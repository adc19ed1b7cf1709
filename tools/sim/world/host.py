"""A simulated machine: disks, clocks that can be wrong, and at most one process (process.py)."""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Protocol

from kvorum.errors import StorageError
from kvorum_node.group.feature_level import Report
from kvorum_node.namespaces.nodes import PlacementSettings
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.messages import Heartbeat
from kvorum_node.raft.types import GroupId, NodeId, Settings, node_name
from kvorumpb.v1.kv_pb2 import Call, Reply
from tools.sim.checks.reads import Reads
from tools.sim.namespaces.capacity import Capacity, ballast_bytes
from tools.sim.plan import Plan
from tools.sim.world.databases import StateDisks
from tools.sim.world.disk import Disk
from tools.sim.world.network import Network
from tools.sim.world.process import Process
from tools.sim.world.scheduler import MILLISECOND, SECOND, Scheduler
from tools.sim.world.transport import Letter

if TYPE_CHECKING:
    from tools.sim.groups import Groups
    from tools.sim.world.streams import Streams

EPOCH_MS = 1_700_000_000_000


class Surroundings(Protocol):
    """The functions and settings of the simulation that a host uses."""

    plan: Plan
    counts: Counter[str]
    scheduler: Scheduler
    network: Network
    streams: Streams
    hosts: dict[NodeId, Host]
    groups: Groups
    settings: Settings
    tick_us: int
    log_max_bytes: int
    log_max_entries: int
    sync_us: int
    busy_us: int
    """The maximum time that an interrupted process waits for the processor."""
    interruption: float
    """The probability of an interruption."""
    founders: Configuration
    """The first members of the default group."""
    history_seconds: float
    """How long revisions can be read."""
    compaction_ticks: int
    """The interval at which the housekeeper looks for old history."""

    watch_cache_bytes: int

    def placement_of(self, node: NodeId) -> PlacementSettings: ...
    def ran(self, host: Host) -> None: ...
    def ended(self, host: Host, error: BaseException | None) -> None: ...
    def failed(self, what: str) -> None: ...
    def note(self, *what: object) -> None: ...


class Clock:
    """A monotonic clock, which can run too fast or too slow, and a wall clock with any offset."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.rate = 1.0
        self.wall_offset_ms = 0
        self._scheduler = scheduler
        self._since_us = 0
        self._seconds = 0.0

    def seconds(self) -> float:
        return self._seconds + (self._scheduler.now_us - self._since_us) * self.rate / SECOND

    def wall_ms(self) -> int:
        return EPOCH_MS + self._scheduler.now_us // MILLISECOND + self.wall_offset_ms

    def change(self, *, rate: float | None = None, forward_seconds: float = 0.0) -> None:
        self._seconds = self.seconds() + forward_seconds
        self._since_us = self._scheduler.now_us
        self.rate = self.rate if rate is None else rate

    def us_until(self, seconds: float) -> int:
        return int((seconds - self.seconds()) / self.rate * SECOND) + 1


class Host:
    def __init__(self, node: NodeId, around: Surroundings, random: Random) -> None:
        self.node = node
        self.around = around
        self.random = random
        self.log_disk = Disk()
        self.states = StateDisks(random, around.failed)
        self.states.ballast_bytes = partial(ballast_bytes, around.plan)
        self.capacity = Capacity(self)
        self.clock = Clock(around.scheduler)
        self.process: Process | None = None
        self.paused = False
        self.is_founder = node in around.founders.members
        self.slowness = 1.0
        """The factor by which syncs take longer than usual."""
        self.disk_hangs = False
        self.hanging_syncs: list[Callable[[], None]] = []
        self.version = Report.of_this_version()
        self.reads = Reads(self)
        self.heartbeats: dict[GroupId, Heartbeat] = {}
        """The last one that the host has received in each group."""
        self._wall_was_set = False

    def __str__(self) -> str:
        return node_name(self.node)

    @property
    def disks(self) -> list[Disk]:
        """The disks of the log, and of the current database of each group."""
        return [self.log_disk, *self.states.current.values()]

    @property
    def has_failed_disk(self) -> bool:
        """Whether a disk has failed since the start of the process. It may be deleted by now."""
        return self.log_disk.failed is not None or self.states.has_failed

    @property
    def is_up(self) -> bool:
        return self.process is not None

    def start(self) -> None:
        """Start a process with the data on the disks."""
        self.around.counts["starts"] += 1
        self.around.note("start", self)
        if self._wall_was_set:  # the node cannot know how long it was down
            self.around.groups.unsteady()
        try:
            self.process = Process(self)
        except StorageError as error:
            self.around.failed(f"{self} cannot start: {error}")
            return
        self.around.ran(self)
        self.process.poke()

    def crash(self) -> None:
        """Kill the process, and lose some unsynced data."""
        process, self.process = self.process, None
        lost = self.log_disk.crash(self.random), self.states.crash(self.random)
        self.around.note("crash", self, *lost)
        self.paused = False
        if process is not None:
            process.die()

    def pause(self) -> None:
        self.around.note("pause", self)
        self.paused = True

    def resume(self) -> None:
        if self.paused:
            self.around.note("resume", self)
            self.paused = False
            if self.process is not None:
                self.process.wake()

    def release_disk(self) -> None:
        """Let the syncs of a hanging disk finish, in their order."""
        self.disk_hangs = False
        while self.hanging_syncs:
            self.hanging_syncs.pop(0)()

    def heal(self) -> None:
        """Repair disks and clocks, and resume a paused process. Do not start a process."""
        self.slowness, self.states.has_faults = 1.0, False
        for disk in self.disks:
            disk.fail_sync = disk.fail_write = False
        self.set_clock(rate=1.0)
        self.resume()

    def set_clock(self, *, rate: float | None = None, forward_seconds: float = 0.0) -> None:
        if forward_seconds or rate not in (None, self.clock.rate):
            self.around.groups.unsteady()
        self.clock.change(rate=rate, forward_seconds=forward_seconds)
        if self.process is not None:
            self.process.wake()

    def set_wall_clock(self, offset_ms: int) -> None:
        self.clock.wall_offset_ms = offset_ms
        self._wall_was_set = True

    # Called by the network.

    def hears(self, letter: Letter) -> None:
        if self.process is not None:
            self.process.node.transport.hears(letter)

    def asked(
        self, group: GroupId, calls: list[Call], emit: Callable[[Iterable[Reply]], None]
    ) -> None:
        if self.process is not None:
            self.process.call(self.reads.route, self.process, group, calls, emit)
