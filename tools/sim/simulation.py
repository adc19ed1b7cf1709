"""Runs a plan: a cluster with clients and faults, which is healed at the end.

    safety      for the given number of events, the faults of the plan are injected, and the
                checkers run after each event
    liveness    the faults end for a majority of the nodes. They must elect a leader, commit a
                write, and all have the same state (healing.py)

A run returns an Outcome, or raises a Violation, which contains everything to repeat the run.
"""

from collections import Counter, deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from random import Random
from unittest import mock

from kvorum import limits
from kvorum.errors import RemovedFromCluster
from kvorum_node import pacing
from kvorum_node.group.snapshots import transfer
from kvorum_node.machine import levels
from kvorum_node.namespaces.nodes import PlacementSettings
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import DEFAULT_GROUP, NodeId, Settings
from kvorum_node.storage import layout
from tools.sim.actors.calls import APART_BYTES
from tools.sim.actors.operators import Operators
from tools.sim.actors.programs import adapted_patterns
from tools.sim.actors.versions import NEXT_LEVEL, Versions
from tools.sim.faults import Faults
from tools.sim.groups import Groups
from tools.sim.healing import Healing
from tools.sim.namespaces.operators import NamespaceOperators
from tools.sim.plan import Plan
from tools.sim.world.host import Host
from tools.sim.world.network import Network
from tools.sim.world.scheduler import MILLISECOND, SECOND, Scheduler
from tools.sim.world.sessions import adapted_client, address_of
from tools.sim.world.streams import Streams

NOTICED_TICKS = 100
"""The maximum time until a process must notice that its disk has failed."""
UNSTEADY = frozenset({"clock rate", "clock jump"})
"""Faults that make steady clocks wrong. Log time depends on these clocks."""
WALL_CLOCKS = frozenset({"wall clock"})
"""Faults that make the wall clock wrong, so that a restarted node cannot know its downtime."""
OFFSETS = (5, 1_000, 60_000, 10 * 60_000)
"""The possible differences between the wall clocks at the beginning, in milliseconds."""
SMALL_LIMITS = {
    "MAX_WATCH_PENDING_REVISIONS": 4,
    "MAX_WATCH_SCAN_EVENTS": 3,
    "MAX_WATCH_MESSAGE_BYTES": 80,
    "MAX_WATCH_PART_BYTES": 20,
}
"""Lower limits, so that short runs reach them."""
RECENT = 60
"""The number of events in the message of a violation."""


type Event = tuple[int, int, tuple[object, ...]]
"""The number of the event, its time, and its description."""


class Violation(Exception):
    """A rule was violated."""

    def __init__(self, plan: Plan, what: str, event: int, story: list[str]) -> None:
        super().__init__(plan, what, event, story)
        self.plan = plan
        self.what = what
        self.event = event
        self.story = story

    def __str__(self) -> str:
        return f"seed {self.plan.seed}, event {self.event}: {self.what}"

    @property
    def rule(self) -> str:
        """The violated rule, without details."""
        return self.what.partition(":")[0]


@dataclass(frozen=True, slots=True)
class Outcome:
    counts: Counter[str]
    lively_ticks: int
    """The number of ticks that the healed cluster needed."""


@contextmanager
def small_limits(seed: int) -> Iterator[None]:
    with ExitStack() as patches:
        if seed % 4 == 3:  # Work takes no simulated time, so it only pauses in empty slices.
            patches.enter_context(mock.patch.object(pacing, "SLICE_SECONDS", 0.0))
        for name, value in SMALL_LIMITS.items():
            patches.enter_context(mock.patch.object(limits, name, value))
        patches.enter_context(mock.patch.object(layout, "MIN_APART_BYTES", APART_BYTES))
        patches.enter_context(mock.patch.object(transfer, "CANNOT_STORE_RETRY_SECONDS", 0.1))
        yield


class Simulation:
    def __init__(self, plan: Plan, *, keep_trace: bool = False) -> None:
        self.plan = plan
        self.scheduler = Scheduler()
        self.trace: deque[Event] = deque(maxlen=None if keep_trace else RECENT)
        self._keep_trace = keep_trace
        self.counts: Counter[str] = Counter()
        self._violation: str | None = None
        random = plan.random("cluster")
        size = random.choice((1, 3, 3, 3, 3, 3, 5, 5, 5))
        self.tick_us = random.choice((10, 20, 20, 50)) * MILLISECOND
        if plan.has_namespaces:  # Reports and moves have times in seconds, which must be few ticks.
            size, self.tick_us = random.choice((2, 3, 4, 4, 5)), random.choice((100, 200)) * 1000
        self.history_seconds = random.choice((10, 50, 200, 100_000)) * self.tick_us / SECOND
        self.watch_cache_bytes = random.choice((0, 2_000, 1 << 20))
        self.compaction_ticks = random.choice((5, 20))
        self.log_max_bytes = random.choice((300, 1000, 5000, 1 << 30))
        self.log_max_entries = random.choice((3, 10, 30, 1_000_000))
        self.sync_us = int(random.choice((0.01, 0.1, 0.5)) * self.tick_us)
        self.busy_us = int(random.choice((0.01, 0.1, 0.5)) * self.tick_us)
        self.interruption = random.choice((0.02, 0.3, 0.8))
        self.settings = Settings(
            election_ticks=12 if plan.has_namespaces else 10,  # 12 allows quiet heartbeats
            heartbeat_ticks=2 if plan.has_namespaces else random.choice((2, 3)),
            max_append_bytes=random.choice((1, 100, 1000, 1 << 20)),
            max_inflight_messages=random.choice((1, 2, 8, 64)),
            max_inflight_bytes=random.choice((100, 1000, 64 << 20)),
            max_uncommitted_bytes=random.choice((200, 2000, 128 << 20)),
            max_apply_bytes=random.choice((1, 1, 100, 4 << 20)),
        )
        self.founders = Configuration.of(
            {NodeId(node): address_of(NodeId(node)) for node in range(1, size + 1)}
        )
        self.network = self._draw_network(random)
        self.kept_down: set[NodeId] = set()
        """Nodes that remain down at the end, even if a restart was planned."""
        self.hosts: dict[NodeId, Host] = {}
        self.lost: dict[NodeId, Host] = {}
        self.retired: set[NodeId] = set()
        """The nodes that were removed or lost."""
        self.streams = Streams(
            self.scheduler, self.network, self.hosts, plan.random("streams"), self.note
        )
        self.groups = Groups(self, self.founders)
        self.operators = NamespaceOperators(self) if plan.has_namespaces else Operators(self)
        self.versions = Versions(self, plan.random("versions"), all_new=plan.has_namespaces)
        left_out = random.choice(
            (frozenset[str](), frozenset[str](), UNSTEADY, UNSTEADY | WALL_CLOCKS)
        )
        planned = (fault for fault in plan.faults() if fault.kind not in left_out)
        self.faults = Faults(self, self.operators, planned)

    def _draw_network(self, random: Random) -> Network:
        network = Network(self.scheduler, self.plan.random("network"))
        network.mean_delay_us = int(random.choice((0.01, 0.05, 0.3, 1.0)) * self.tick_us)
        network.late_us = 20 * self.tick_us
        network.ordered = random.random() < 0.5
        network.loss = random.choice((0.0, 0.0, 0.01, 0.05))
        network.duplication = random.choice((0.0, 0.0, 0.01, 0.05))
        network.late = random.choice((0.0, 0.0, 0.01, 0.05))
        return network

    # The two phases.

    def run(self) -> Outcome:
        """Run both phases. Raises Violation."""
        with (
            small_limits(self.plan.seed),
            mock.patch.object(levels, "SUPPORTED", NEXT_LEVEL),
            adapted_patterns(self.plan.random("names")),
            adapted_client(self.plan.random("client")),
        ):
            try:
                return self._run()
            finally:
                for workload in self.groups.values():
                    workload.kill_programs()
                for host in self.hosts.values():
                    host.crash()

    def _run(self) -> Outcome:
        self.groups.add(DEFAULT_GROUP, self.founders)
        for node in sorted(self.founders.members):
            self._add_host(node)
        while self.scheduler.events < self.plan.events_with_faults:
            self.step()
        ticks = Healing(self).prove_alive()
        for workload in self.groups.values():
            workload.judge()
            self.counts += workload.counts()
        self.raise_violation()
        self.counts.update({f"fault {kind}": n for kind, n in self.faults.counts.items()})
        self.counts.update({f"network {kind}": n for kind, n in self.network.counts.items()})
        self.counts.update({f"snapshot {kind}": n for kind, n in self.streams.counts.items()})
        self.counts.update({f"change {kind}": n for kind, n in self.operators.counts.items()})
        self.counts.update({f"version {kind}": n for kind, n in self.versions.counts.items()})
        self.counts.update(
            {f"namespace map {k}": n for k, n in self.groups.namespace_maps.counts.items()}
        )
        self.counts["milliseconds"] = self.scheduler.now_us // MILLISECOND
        return Outcome(self.counts, ticks)

    def step(self) -> None:
        action = self.scheduler.take()
        if self._keep_trace:
            self.note("event", getattr(action, "__qualname__", "partial"))
        self.raise_violation()

    def raise_violation(self) -> None:
        if self._violation is not None:
            raise Violation(self.plan, self._violation, self.scheduler.events, self.story())

    def story(self) -> list[str]:
        """The stored events of the run, one in each line."""
        return [
            f"{event:6} {now_us / MILLISECOND:10.3f} ms  " + " ".join(map(str, what))
            for event, now_us, what in self.trace
        ]

    def add_host(self, node: NodeId) -> None:
        """Start a host for the node if there is none."""
        self.scheduler.after(0, self._add_host, node)

    def _add_host(self, node: NodeId) -> None:
        if node not in self.hosts and node not in self.lost:
            host = self.hosts[node] = Host(node, self, self.plan.random(f"host {node}"))
            host.clock.wall_offset_ms = host.random.choice((0, 1, -1)) * host.random.choice(OFFSETS)
            host.version = self.versions.first(host)
            self.groups.watch(host)
            host.start()

    def lose_disks(self, host: Host) -> bool:
        """Lose a host and its disks, unless a majority of the voters could be lost."""
        gone = self.retired | {host.node}
        if not all(workload.survives(gone) for workload in self.groups.living()):
            return False
        self.note("lose disks", host)
        host.crash()
        self._retire(host)
        self.lost[host.node] = host
        return True

    def _retire(self, host: Host) -> None:
        del self.hosts[host.node]
        self.retired.add(host.node)

    # Called by hosts, clients and faults.

    def failed(self, what: str) -> None:
        """Report a violated rule. Only the first report counts."""
        if self._violation is None:
            self._violation = what

    def placement_of(self, node: NodeId) -> PlacementSettings:
        """All nodes of a run have the same settings, except for their host and zone."""
        random = self.plan.random("placement")
        hosts, zones = random.choice((2, 3, 100)), random.choice((1, 2, 3))
        seconds = random.choice((1, 20, 60)) * self.tick_us / SECOND
        return PlacementSettings(f"h{node % hosts}", f"z{node % hosts % zones}", seconds)

    def note(self, *what: object) -> None:
        self.trace.append((self.scheduler.events, self.scheduler.now_us, what))

    def ran(self, host: Host) -> None:
        self.groups.ran(host)
        self.versions.check(host)

    def ended(self, host: Host, error: BaseException | None) -> None:
        """A process has ended because its disk has failed, or because it was shut down."""
        self.note("ended", host, error)
        if isinstance(error, RemovedFromCluster):
            self._was_removed(host)
            return
        if error is not None and not host.has_failed_disk:
            self.failed(f"{host} ended: {error!r}")
            return
        self.counts["ended by its disk" if error is not None else "ended as told"] += 1
        process = host.process
        random = host.random

        def bury() -> None:
            if host.process is process and process is not None:
                host.crash()
                self.scheduler.after(random.randint(0, 20 * self.tick_us), self.restart, host)

        self.scheduler.after(1, bury)

    def expect_end(self, host: Host) -> None:
        """Check that a process ends after its disk has failed."""
        process = host.process

        def look() -> None:
            if host.process is not process or process is None:
                return
            if host.paused:
                self.scheduler.after(NOTICED_TICKS * self.tick_us, look)
            elif any(disk.failed for disk in host.disks):  # it may have been deleted
                self.groups[DEFAULT_GROUP].inspector.promises.goes_on(host.node)

        self.scheduler.after(NOTICED_TICKS * self.tick_us, look)

    def _was_removed(self, host: Host) -> None:
        """A node has learned that it was removed. The operator deletes it."""
        self.counts["removed"] += 1

        def bury() -> None:
            if not self.groups[DEFAULT_GROUP].inspector.configuration.has_removed(host.node):
                self.failed(f"removed: {host} ended as such, and is none")
            if self.hosts.get(host.node) is host:
                host.crash()
                self._retire(host)

        self.scheduler.after(1, bury)

    def restart(self, host: Host) -> None:
        may_run = self.hosts.get(host.node) is host and host.node not in self.kept_down
        if host.process is None and may_run:
            host.start()
