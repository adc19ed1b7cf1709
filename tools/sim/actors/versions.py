"""Nodes of different versions, which are updated and rolled back during a run.

All nodes run the same code, and a new node supports a feature level that does not exist yet. A real
old node would stop at this level, so it must neither apply it nor be a voter.
"""

from collections import Counter
from random import Random
from typing import Protocol

from kvorum_node.group.feature_level import Report
from kvorum_node.machine import levels
from kvorum_node.raft.types import NodeId
from tools.sim.actors.operators import Operators
from tools.sim.world.host import Host
from tools.sim.world.scheduler import Scheduler

MIXED = 0.25
"""The share of runs with different versions. In the others, all nodes are old, or all are new."""
MEAN_GAP_TICKS = 15
"""The mean time between two updates."""

NEXT_LEVEL = levels.SUPPORTED + 1
OLD = Report(levels.SUPPORTED, levels.SUPPORTED)
HELD = Report(NEXT_LEVEL, levels.SUPPORTED)
NEW = Report(NEXT_LEVEL, NEXT_LEVEL)
NEXT = {OLD: (NEW, NEW, HELD), HELD: (NEW, NEW, OLD), NEW: ()}
"""What an operator installs next. Only first members hold the level back, and are rolled back. For
a member that joins later, the level may be too high already."""


class Surroundings(Protocol):
    scheduler: Scheduler
    hosts: dict[NodeId, Host]
    operators: Operators
    tick_us: int

    def failed(self, what: str) -> None: ...


class Versions:
    def __init__(self, around: Surroundings, random: Random, *, all_new: bool = False) -> None:
        self.counts: Counter[str] = Counter()
        self._around = around
        self._hosts = around.hosts
        self._random = random
        self._is_mixed = not all_new and random.random() < MIXED
        self._only = None if self._is_mixed else NEW if all_new else random.choice((OLD, NEW))
        self._is_over = False
        if self._is_mixed:
            self._plan_update()

    def first(self, host: Host) -> Report:
        """The version of a new host."""
        if self._only is not None:
            return self._only
        if self._is_over:
            return NEW
        return self._random.choice((OLD, HELD, NEW, NEW) if host.is_founder else (OLD, OLD, NEW))

    def check(self, host: Host) -> None:
        if host.process is None or not self._is_mixed:
            return
        group = host.process.group
        level = group.machine.feature_level
        self.counts[f"level {level}"] = 1
        voters = group.members.configuration_at(group.machine.applied).all_voters
        # The leader learns the version of a node when it is a learner.
        for node in voters - self._around.operators.added_as_voters | {host.node}:
            other = self._hosts.get(node)
            if other is not None and level > other.version.supported:
                self._around.failed(f"feature level: {host} has level {level}, but {other} is old")

    def finish(self) -> None:
        """Update all hosts, because an old one may have been refused. The caller starts them."""
        self._is_over = True
        for host in self._hosts.values():
            if self._is_mixed and host.version != NEW:
                host.crash()
                host.version = NEW

    def _plan_update(self) -> None:
        gap_us = int(self._random.expovariate(1.0) * MEAN_GAP_TICKS * self._around.tick_us)
        self._around.scheduler.after(gap_us, self._update)

    def _update(self) -> None:
        if self._is_over:
            return
        host = self._hosts[self._random.choice(sorted(self._hosts))]
        is_sound = not (host.paused or host.has_failed_disk)
        if host.is_up and is_sound and NEXT[host.version]:
            host.crash()
            host.version = self._random.choice(NEXT[host.version]) if host.is_founder else NEW
            self.counts["rollbacks" if host.version == OLD else "updates"] += 1
            host.start()
        self._plan_update()
