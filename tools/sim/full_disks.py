"""Runs in which other files fill the disks of nodes, while the clients keep writing.

`FullDisks` has no other faults, so it can check what a full disk costs: one node without room stops
no write, stores nothing, and catches up when it has room. Writes are refused when all disks are
full. `FullDisksAndFaults` fills disks at random among the usual faults, for the usual checkers.
Both need a seed with three or more nodes.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final
from unittest import mock

from kvorum.errors import StorageError
from kvorum.limits import MIB
from kvorum_node.group.group import Group
from kvorum_node.raft.types import DEFAULT_GROUP, NodeId
from kvorum_node.requests import space
from kvorum_node.requests.space import Space
from tools.sim.healing import Healing
from tools.sim.namespaces.capacity import BOUNDS, SimulatedMonitor
from tools.sim.plan import Plan
from tools.sim.simulation import Outcome, Simulation
from tools.sim.world.host import Host
from tools.sim.world.process import SimulatedNode
from tools.sim.world.scheduler import SECOND

DISK_BYTES: Final = 100_000 * MIB
MEASURING_TICKS: Final = 3
WRITES: Final = 10
"""The cluster works if it acknowledges this many revisions."""
MOST_TICKS: Final = 2000


class _Monitor(SimulatedMonitor):
    def __init__(self, free_bytes: dict[NodeId, int], node: SimulatedNode) -> None:
        super().__init__(node._process.host, node)
        self._free_bytes, self._changed = free_bytes, node._on_alarms_changed

    def _measure(self, groups: frozenset[int]) -> Space:
        free = self._free_bytes.get(self._host.node, DISK_BYTES)
        return Space(0, free, groups, other_bytes=DISK_BYTES - free)


class FullDisksAndFaults(Simulation):
    def __init__(self, plan: Plan, *, keep_trace: bool = False) -> None:
        super().__init__(plan, keep_trace=keep_trace)
        self._free_bytes: dict[NodeId, int] = {}
        """Has only the full disks."""
        self._random = plan.random("full disks")

    def run(self) -> Outcome:
        def make_monitor(node: SimulatedNode, _: object) -> _Monitor:
            return _Monitor(self._free_bytes, node)

        with (
            mock.patch.object(SimulatedNode, "_make_space_monitor", make_monitor),
            mock.patch.object(space, "PERIOD_SECONDS", MEASURING_TICKS * self.tick_us / SECOND),
        ):
            return super().run()

    def _run(self) -> Outcome:
        self.scheduler.after(0, self._change_a_disk)
        return super()._run()

    def _change_a_disk(self) -> None:
        self.groups[DEFAULT_GROUP].kill_programs()  # They do not expect a full store.
        if self.scheduler.events >= self.plan.events_with_faults - 1:
            self._free_bytes.clear()
            return
        node = self._random.choice(sorted(self.hosts))
        if self._free_bytes.pop(node, None) is None:
            self._fill(node)
        self.scheduler.after(self._random.randint(1, 30) * self.tick_us, self._change_a_disk)

    def _fill(self, node: NodeId) -> None:
        self._free_bytes[node] = BOUNDS.min_free_bytes * self._random.choice((1, 3)) // 4
        self.counts["full disks"] += 1
        self.note("full disk", node)


class FullDisks(FullDisksAndFaults):
    def __init__(self, plan: Plan, *, keep_trace: bool = False) -> None:
        super().__init__(replace(plan, kinds=frozenset()), keep_trace=keep_trace)
        self.network.calm(mean_delay_us=self.tick_us // 10)
        self.sync_us = self.tick_us // 10
        self.versions.finish()

    def _run(self) -> Outcome:
        self.operators.go_home()
        self.groups.add(DEFAULT_GROUP, self.founders)
        for node in sorted(self.founders.members):
            self._add_host(node)
            self._refuse_snapshots_without_room(self.hosts[node])
        self._write()
        self._lose_and_regain_room(next(n for n in self.hosts if not self._group(n).leads))
        self._lose_and_regain_room(next(n for n in self.hosts if self._group(n).leads))
        if self._refusals():
            self.failed("full disk: a write was refused, although a majority had room")
        for node in self.hosts:
            self._fill(node)
        self._until(lambda: self._refusals() > 0, "no write is refused")
        self._free_bytes.clear()
        ticks = Healing(self).prove_alive()
        self.groups[DEFAULT_GROUP].judge()
        self.raise_violation()
        return Outcome(self.counts, ticks)

    def _lose_and_regain_room(self, node: NodeId) -> None:
        self._fill(node)
        self._until(
            lambda: any(node in self._group(one).catch_ups.without_room for one in self.hosts),
            f"n{node} is not left out",
        )
        self._write()
        stored = self._group(node).raft.log.last_index
        self._write()
        if self._group(node).raft.log.last_index > stored:
            self.failed(f"full disk: n{node} stores entries without room")
        del self._free_bytes[node]
        goal = max(self._group(one).machine.applied for one in self.hosts)
        self._until(lambda: self._group(node).machine.applied >= goal, f"n{node} stays behind")

    def _refuse_snapshots_without_room(self, host: Host) -> None:
        def receive(accept: Callable[..., object], *arguments: object) -> object:
            if host.node in self._free_bytes:
                raise StorageError("simulated: the disk has no room")
            return accept(*arguments)

        host.states.has_faults = False
        vars(host.states)["receive"] = partial(receive, host.states.receive)

    def _write(self) -> None:
        oracle = self.groups[DEFAULT_GROUP].oracle
        goal = oracle.acknowledged + WRITES
        self._until(lambda: oracle.acknowledged >= goal, "no write is acknowledged")

    def _refusals(self) -> int:
        return sum(client.counts["QuotaExceeded"] for client in self.groups[DEFAULT_GROUP].clients)

    def _group(self, node: NodeId) -> Group:
        process = self.hosts[node].process
        assert process is not None
        return process.group

    def _until(self, condition: Callable[[], bool], otherwise: str) -> None:
        self.groups[DEFAULT_GROUP].kill_programs()
        until_us = self.scheduler.now_us + MOST_TICKS * self.tick_us
        while not condition():
            if self.scheduler.now_us > until_us:
                self.failed(f"full disk: after {MOST_TICKS} ticks, {otherwise}")
            self.step()
