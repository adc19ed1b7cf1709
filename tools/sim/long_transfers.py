"""Runs in which each snapshot lasts longer than every time limit of a node, under steady writes.

A node joins the cluster, while a namespace gets a new replica, if possible because of a removal.
Sending the files, reading them, and replaying the log on the new node each take minutes.
Meanwhile, the clients write many times the limit of the log.

The rule: work that makes progress is never given up, and is never in vain. Each transfer must end
with a voter after one snapshot, and no follower may count as stalled. These runs have no faults,
because a fault may rightly cost a snapshot. They need a seed with namespaces.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final
from unittest import mock

from kvorum.limits import MIB
from kvorum_node.group import housekeeping
from kvorum_node.group.group import Group
from kvorum_node.group.snapshots import received_files
from kvorum_node.namespaces import mover
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, NodeId, node_of
from kvorum_node.storage.checkpoint import Throttle
from kvorumpb.v1.namespace_pb2 import (
    ChangeNamespacesRequest,
    CreateNamespace,
    NamespaceSettings,
    SetNamespace,
)
from tools.sim.actors.operators import new_learner
from tools.sim.healing import Healing
from tools.sim.namespaces.operators import NamespaceOperators
from tools.sim.plan import Plan
from tools.sim.simulation import Outcome, Simulation
from tools.sim.world import databases
from tools.sim.world.disk import DiskEngine
from tools.sim.world.process import Process
from tools.sim.world.scheduler import SECOND

STEP_SECONDS: Final = 20.0
SENDING_STEPS: Final = 32
READING_STEPS: Final = 8
IDLE_SECONDS: Final = 5.0
"""The interval of background work that only polls. Its usual one would cause most of the events."""
SLOWNESS: Final = 70.0
SLOW_REPLAY_SECONDS: Final = 120
"""The syncs of the new node are slow until its replay has lasted this long. It could not overtake
the writes of all workloads at this speed."""
STATE_BYTES: Final = 100_000 * MIB
"""Each state counts with this size, so that its log is cheaper than a new snapshot."""
MOST_SECONDS: Final = 2000
"""The time after which a transfer counts as endless."""


class LongTransfers(Simulation):
    def __init__(self, plan: Plan, *, keep_trace: bool = False) -> None:
        super().__init__(replace(plan, kinds=frozenset()), keep_trace=keep_trace)
        self.tick_us = SECOND
        self.sync_us = self.busy_us = SECOND // 100
        self.network.calm(mean_delay_us=SECOND // 20)
        # A follower that has just caught up can lack the writes of one election timeout.
        self.log_max_bytes, self.log_max_entries = 2000, 1_000_000
        self.history_seconds = 50.0
        # One entry in each round trip makes the replay slow.
        self.settings = replace(self.settings, max_append_bytes=1, max_inflight_messages=1)
        self._snapshots = Counter[tuple[GroupId, NodeId]]()

    def _run(self) -> Outcome:
        operators = self.operators
        assert isinstance(operators, NamespaceOperators)
        operators.go_home()
        self.groups.add(DEFAULT_GROUP, self.founders)
        for node in sorted(self.founders.members):
            self._add_host(node)
        with self._slow_transfers():
            namespace = self._create_namespace(operators)
            arrivals = {namespace: self._move(operators, namespace), DEFAULT_GROUP: self._join()}
            self._until(lambda: self._have_arrived(arrivals), "a new member is no voter")
        ticks = Healing(self).prove_alive()
        for workload in self.groups.values():
            workload.judge()
        self.raise_violation()
        return Outcome(self.counts, ticks)

    @contextmanager
    def _slow_transfers(self) -> Iterator[None]:
        with (
            mock.patch.object(databases, "CHUNKS", SENDING_STEPS),
            mock.patch.object(databases.StateDisks, "_strikes", return_value=False),
            mock.patch.object(Throttle, "wait", _take_a_step),
            mock.patch.object(DiskEngine, "check_files", return_value=[1] * READING_STEPS),
            mock.patch.object(DiskEngine, "data_bytes", return_value=STATE_BYTES),
            mock.patch.object(received_files, "run_in_slices", _read_slowly),
            mock.patch.object(housekeeping, "PERIOD_SECONDS", IDLE_SECONDS),
            mock.patch.object(housekeeping, "QUIET_PERIOD_SECONDS", IDLE_SECONDS),
            mock.patch.object(mover, "_RETRY_SECONDS", IDLE_SECONDS),
            mock.patch.object(self.streams, "begun", self._count_snapshot),
        ):
            yield

    def _create_namespace(self, operators: NamespaceOperators) -> GroupId:
        """Place it on all founders but one, and wait until new replicas need snapshots."""
        settings = NamespaceSettings(replicas=len(self.founders.members) - 1)
        create = CreateNamespace(name="a", settings=settings, request_id=1)
        while len(self.groups) == 1:
            operators._send(ChangeNamespacesRequest(create=create))
            self._pass(5)
        self._until(
            lambda: all(group.log.first_index() > 1 for group in self._replicas()), "no log is cut"
        )
        return max(self.groups)

    def _move(self, operators: NamespaceOperators, group: GroupId) -> NodeId:
        """Give the namespace a replica on the last founder, which is returned."""
        leader, founders = self._leader(), self.founders.members
        holders = {*map(node_of, self.groups[group].inspector.configuration.members)}
        if len(holders) > 1:
            leaving = max(holders - {leader.host.node})
            operators._begin(leader, "removal", leader.node.removal.remove(leaving))
        else:
            more = SetNamespace(name="a", settings=NamespaceSettings(replicas=2))
            operators._send(ChangeNamespacesRequest(set=more))
        self._pass(10)
        [target] = founders - holders
        return target

    def _join(self) -> NodeId:
        leader = self._leader()
        learner = new_learner(leader.group.raft.configuration, join=True)
        deadline = leader.time() + MOST_SECONDS
        leader.call(lambda: leader.group.change_members([learner], force=False, deadline=deadline))
        self._add_host(learner.node)
        self.hosts[learner.node].slowness = SLOWNESS
        return learner.node

    def _have_arrived(self, arrivals: dict[GroupId, NodeId]) -> bool:
        """Whether the new member of each group is a voter. This is called once in a second."""
        for replica in self._replicas():
            if replica.stalled.members:
                self.failed(f"long transfer: it advances, but is stalled in group {replica.id}")
            for catch_up in replica.catch_ups.followers.values():
                self.counts[f"group {replica.id} seconds {catch_up.phase.value}"] += 1
                overrun = replica.log.log_bytes() // self.log_max_bytes
                self.counts |= Counter({f"group {replica.id} log overrun": overrun})
        if self.counts[f"group {DEFAULT_GROUP} seconds replaying"] >= SLOW_REPLAY_SECONDS:
            self.hosts[arrivals[DEFAULT_GROUP]].slowness = 1.0
        return all(
            node in map(node_of, self.groups[group].inspector.configuration.voters)
            for group, node in arrivals.items()
        )

    def _count_snapshot(self, group: GroupId, node: NodeId) -> None:
        self._snapshots[group, node] += 1
        self.counts[f"group {group} snapshots"] += 1
        if self._snapshots[group, node] > 1:
            self.failed(f"long transfer: n{node} needs a second snapshot of group {group}")

    def _until(self, condition: Callable[[], bool], otherwise: str) -> None:
        for _ in range(MOST_SECONDS):
            if condition():
                return
            self._pass(1)
        self.failed(f"long transfer: after {MOST_SECONDS} s, {otherwise}")
        self.raise_violation()

    def _pass(self, seconds: int) -> None:
        for workload in self.groups.values():
            workload.kill_programs()  # They would only make the run slower.
        until_us = self.scheduler.now_us + seconds * SECOND
        while self.scheduler.now_us < until_us:
            self.step()

    def _processes(self) -> list[Process]:
        return [host.process for host in self.hosts.values() if host.process is not None]

    def _replicas(self) -> list[Group]:
        return [group for process in self._processes() for group in process.groups.values()]

    def _leader(self) -> Process:
        return next(process for process in self._processes() if process.group.leads)


async def _take_a_step(*_: object) -> None:
    await asyncio.sleep(STEP_SECONDS)


async def _read_slowly(steps: Iterable[object]) -> None:
    for _ in steps:
        await _take_a_step()
