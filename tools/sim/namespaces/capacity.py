"""Disks of different sizes, and groups that are large enough to fill them.

Each group has a *ballast*: bytes that its replicas count, but do not store. All sizes are multiples
of a unit that is far larger than what the clients write. A disk grows by the ballast of each group
that is founded on it, because no placement can foresee how large a new group becomes. Only a move
can therefore fill a disk, and every alarm is a violation.
"""

from typing import TYPE_CHECKING, Final

from kvorum.limits import MIB
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorum_node.requests.space import Bounds, Space, SpaceMonitor
from tools.sim.plan import Plan

if TYPE_CHECKING:
    from kvorum_node.node import Node
    from tools.sim.world.host import Host

WITH_SMALL_DISKS: Final = 0.5
"""The share of the runs with namespaces in which the disks have a size."""
FIRST_SEED: Final = 100
"""Earlier seeds have unlimited disks. The tests need their schedules to find a rare mutant."""
UNIT_BYTES: Final = 1024 * MIB
GROUP_UNITS: Final = (1, 1, 2, 3)
DISK_UNITS: Final = (0, 1, 2, 3, 4, 6, 100)
BOUNDS: Final = Bounds(min_free_bytes=UNIT_BYTES // 4)
"""Each disk has a further half of a unit, so that a replica that fits exactly causes no alarm."""


def has_small_disks(plan: Plan) -> bool:
    if not plan.has_namespaces or plan.seed < FIRST_SEED:
        return False
    return plan.random("small disks").random() < WITH_SMALL_DISKS


def ballast_bytes(plan: Plan, group: GroupId) -> int:
    if group == DEFAULT_GROUP or not has_small_disks(plan):
        return 0
    return plan.random(f"size of group {group}").choice(GROUP_UNITS) * UNIT_BYTES


class Capacity:
    """The size of the disk of a host. It outlives processes."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._plan = host.around.plan
        units = self._plan.random(f"size of disk {host.node}").choice(DISK_UNITS)
        self._size_bytes = units * UNIT_BYTES + UNIT_BYTES // 2
        self._founded: set[GroupId] = set()

    def measure(self, node: Node) -> tuple[int, int]:
        """The used and the free bytes."""
        used = 0
        for group, replica in node.replicas.items():
            state = replica.group.state.engine.data_bytes()
            used += state + replica.group.log.log_bytes()
            if replica.group.raft.node == node.id and group not in self._founded:
                self._founded.add(group)
                self._size_bytes += ballast_bytes(self._plan, group)
        return used, self._size_bytes - used

    def fits(self, group: GroupId) -> bool:
        """Whether a further replica would leave the disk without an alarm."""
        process = self._host.process
        if process is None or not has_small_disks(self._plan):
            return True
        _, free = self.measure(process.node)
        return free - ballast_bytes(self._plan, group) >= BOUNDS.min_free_bytes


class SimulatedMonitor(SpaceMonitor):
    """The real monitor, which measures a simulated disk."""

    def __init__(self, host: Host, node: Node) -> None:
        super().__init__(
            str(node), node.storage, BOUNDS, changed=self._fail, complete=node._complete_groups
        )
        self._host = host
        self._measured = node
        self.space = Space(free_bytes=0)  # like a real disk, it has no room until it is measured

    def _measure(self, groups: frozenset[int]) -> Space:
        return Space(*self._host.capacity.measure(self._measured), groups)

    def _fail(self) -> None:
        self._host.around.failed(
            f"room: a move makes groups refuse writes: {self.alarms[0].message}"
        )
