"""The second phase of a run, which tests liveness.

The faults end for a majority of the nodes. The others remain down or disconnected. Within
LIVELY_TICKS, each group must elect a leader, commit a write, and have the same state on all
its members. Then every watcher must receive all changes.
"""

from collections import defaultdict
from typing import TYPE_CHECKING

from kvorum_node.observability.links import LinkMonitor
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, NodeId
from tools.sim.actors.clients import PATIENCE_TICKS
from tools.sim.namespaces.eviction import excess
from tools.sim.namespaces.liveness import misplaced
from tools.sim.workload import Workload
from tools.sim.world.host import Host
from tools.sim.world.scheduler import SECOND

if TYPE_CHECKING:
    from tools.sim.simulation import Simulation

LIVELY_TICKS = 300
MOVED_TICKS = 1000
"""The same with namespaces, whose replicas must also be rebuilt and moved."""
TOLD_TICKS = 1000
"""The maximum time until all watchers have found a running node and received all changes."""
SETTLED = 0.1
"""The share of runs that also check that no call or snapshot waits forever."""
SETTLED_TICKS = 30 + max(PATIENCE_TICKS)
"""The time after which nothing may wait. It includes the timeouts of clients and leaders."""


class Healing:
    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._hosts = simulation.hosts
        self._random = simulation.plan.random("healing")
        self._has_namespaces = simulation.plan.has_namespaces
        self._dead = frozenset[NodeId]()
        self._acknowledged: defaultdict[GroupId, int] = defaultdict(int)
        """The revisions that the clients had received when the faults ended."""

    def prove_alive(self) -> int:
        """Heal a majority, and wait until it makes progress. Returns the number of ticks."""
        self._heal()
        ticks = 0
        while (missing := self._missing()) is not None:
            if ticks == (MOVED_TICKS if self._has_namespaces else LIVELY_TICKS):
                self._fail(f"liveness: after {ticks} ticks, {missing}")
            self._let_pass(1)
            ticks += 1
        hopeless = len(self._simulation.groups.living()) - len(self._workloads())
        self._simulation.counts["groups without a majority"] += hopeless
        for workload in self._workloads():
            workload.compare_contents(self._dead)
        self._prove_told()
        if self._random.random() < SETTLED:
            self._prove_settled()
        return ticks

    def _heal(self) -> None:
        simulation = self._simulation
        simulation.note("healing")
        for workload in simulation.groups.values():
            workload.kill_programs()
            self._acknowledged[workload.group] = workload.oracle.acknowledged
        simulation.faults.heal()
        simulation.versions.finish()
        # Use a fast network, because the time limit does not include slow messages.
        simulation.network.calm(mean_delay_us=simulation.tick_us // 10)
        simulation.sync_us = min(simulation.sync_us, simulation.tick_us // 10)
        self._dead = self._choose_dead()
        for node, host in sorted(self._hosts.items()):
            host.heal()
            if node in self._dead:
                self._silence(host, self._random.choice(("down", "isolated", "deaf", "hanging")))
            else:
                simulation.restart(host)

    def _choose_dead(self) -> frozenset[NodeId]:
        """Choose random nodes that remain down. Without them, all groups have a majority."""
        nodes = sorted(self._hosts)
        dead = frozenset(self._random.sample(nodes, self._random.randint(0, (len(nodes) - 1) // 2)))
        gone = self._simulation.retired | dead
        # A leader that has not noticed the failures yet may still remove a running node.
        default, leaving = (
            self._simulation.groups[DEFAULT_GROUP],
            self._simulation.operators.leaving,
        )
        has_majorities = all(one.survives(gone) for one in self._workloads())
        return dead if has_majorities and default.survives(gone | leaving) else frozenset()

    def _silence(self, host: Host, how: str) -> None:
        """Keep a host down, let its disk hang, or disconnect it in one or both directions."""
        simulation = self._simulation
        simulation.note("stays", how, host)
        if how == "down":
            host.crash()
            simulation.kept_down.add(host.node)
            return
        simulation.restart(host)
        if how == "hanging":
            host.disk_hangs = True
            return
        others = [node for node in sorted(self._hosts) if node != host.node]
        simulation.network.break_links((node, host.node) for node in others)
        if how == "isolated":
            simulation.network.break_links((host.node, node) for node in others)

    def _workloads(self) -> list[Workload]:
        """The groups that must work.

        The namespace map may have placed a group on nodes whose failure was not known yet.
        """
        simulation = self._simulation
        failed = self._dead | simulation.lost.keys() | simulation.operators.removed_at_once
        living = simulation.groups.living()
        return [one for one in living if one.group == DEFAULT_GROUP or one.has_majority(failed)]

    def _missing(self) -> str | None:
        """What the cluster has not achieved yet. Stops the clients that have done their part."""
        missing = None
        for workload in self._workloads():
            if workload.oracle.acknowledged == self._acknowledged[workload.group]:
                missing = f"group {workload.group} has acknowledged no write"
                continue
            # The answer may be from before the healing. A leader notices a hanging disk only
            # when it writes, so the clients go on.
            if not workload.has_leader(self._dead):
                missing = f"group {workload.group} has no leader"
                continue
            workload.kill_programs()
            for client in workload.clients:
                client.active = False
            if not workload.has_converged(self._dead):
                missing = f"the members of group {workload.group} lag"
            elif workload.quota_bytes:
                missing = excess(workload.replicas(self._dead), workload.quota_bytes) or missing
        if missing is None and self._has_namespaces:
            return misplaced(self._simulation, self._workloads(), self._dead)
        return missing

    def _prove_told(self) -> None:
        """Wait until all watchers have all changes. Some of them use nodes that are down."""
        wanted = [(w, one.oracle.revision) for one in self._workloads() for w in one.watchers]
        for watcher, _ in wanted:
            watcher.hurry()
        # A node that hangs in a snapshot still hears its leader. The server notices such a lag.
        hanging = [h.process for h in self._hosts.values() if h.disk_hangs and h.process]
        lag_seconds = LIVELY_TICKS * self._simulation.tick_us / SECOND
        monitors = [(process, LinkMonitor(process.node, lag_seconds)) for process in hanging]
        for _ in range(TOLD_TICKS):
            if all((watcher.heard.through or 0) >= revision for watcher, revision in wanted):
                return
            for process, monitor in monitors:
                process.call(monitor.check)
            self._let_pass(1)
        self._fail("watch: somebody is not told of all changes")

    def _prove_settled(self) -> None:
        """Check that no call and no snapshot waits forever after the clients have stopped."""
        simulation = self._simulation
        simulation.counts["settled"] += 1
        self._let_pass(SETTLED_TICKS)
        waiting = [
            (group, future)
            for workload in self._workloads()
            for group in filter(None, workload.replicas(self._dead))
            for future in group.pending_requests()
        ]
        if waiting:  # this can be the housekeeper, which continues to run
            self._let_pass(SETTLED_TICKS)
        for group, future in waiting:
            if not future.done():
                self._fail(f"settled: somebody waits for {group.raft.node} in {group.id} for ever")
        if simulation.streams.under_way:
            self._fail("settled: snapshots are on their way for ever")

    def _let_pass(self, ticks: int) -> None:
        simulation = self._simulation
        until_us = simulation.scheduler.now_us + ticks * simulation.tick_us
        while simulation.scheduler.now_us < until_us:
            simulation.step()

    def _fail(self, what: str) -> None:
        self._simulation.failed(f"{what}: {'; '.join(map(_describe, self._hosts.values()))}")
        self._simulation.raise_violation()


def _describe(host: Host) -> str:
    if host.process is None:
        return f"{host} is down"
    return f"{host} " + ", ".join(
        f"{type(group.raft.role).__name__} of {group.id} ({group.raft.configuration})"
        for group in host.process.groups.values()
    )
