"""Makes the members and the leader of each group that this node leads follow the namespace map.

Rules:

- Every listed member is added as a learner, even if it is already leaving. Its removal is then a
  fact in the configuration (`has_removed`), and no leader with an older map can add it again.
- Only members that are listed as leaving are removed. An older map lacks the newest members.
- A leader that is not listed changes nothing. An heir has replaced it (recovery.py).
- No change is forced, so the core refuses one that would leave no majority of running voters.
- A leader does not remove itself, because the outcome of its last writes would be unknown. It
  transfers its leadership, and the next leader removes it.
- The preferred leader gets a group back only while no follower is catching up with a snapshot,
  because a new leader would begin that transfer again.

One task serves all groups. It has no timer while they agree with the namespace map.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from kvorum.errors import KvorumError
from kvorum_node.group.group import Group
from kvorum_node.listeners import Listeners
from kvorum_node.namespaces.reports import Reports
from kvorum_node.namespaces.store import NamespaceMapStore
from kvorum_node.raft.configuration import AddLearner, Change, Remove
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.progress import ProgressState
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, NodeId, node_of
from kvorumpb.v1.namespace_pb2 import CatalogueGroup

_RETRY_SECONDS: Final = 0.1
"""The interval of attempts while a group waits for something that no event announces."""

_LEAVING_PAUSE_SECONDS: Final = 3.0
"""The time between two attempts of a leader that must leave. A transfer that fails delays writes
for an election timeout."""

_BALANCING_PAUSE_SECONDS: Final = 10.0
"""How long a leader waits after its election, and after each attempt, before it transfers to the
preferred leader. A node that fails repeatedly thus causes few transfers."""


@dataclass(slots=True)
class _Leadership:
    """When the leader of one term may next transfer its leadership, on the event loop's clock."""

    term: int
    preferred: int
    balance_at: float
    leave_at: float = 0.0


class Mover:
    def __init__(
        self,
        node: NodeId,
        groups: Mapping[GroupId, Group],
        namespace_map: NamespaceMapStore,
        reports: Reports,
    ) -> None:
        """The caller keeps `groups` up to date with the groups of this node."""
        self._node = node
        self._groups = groups
        self._map = namespace_map
        self._reports = reports
        self._leaderships: dict[GroupId, _Leadership] = {}
        self._events = Listeners()
        namespace_map.changes.add(self._events.notify)
        reports.changes.add(self._events.notify)  # also for the groups of this node

    async def run(self) -> None:
        """Change the groups that this node leads to match the namespace map, until cancelled."""
        while True:
            placed = self._map.current.groups
            before, self._leaderships, is_waiting = self._leaderships, {}, False
            for group in self._groups.values():
                if group.id in placed and isinstance(role := group.raft.role, Leader):
                    entry = placed[group.id].entry
                    self._leaderships[group.id] = _continued(before.get(group.id), group, entry)
                    is_waiting |= self._step(group, role, entry)
            await self._events.wait(_RETRY_SECONDS if is_waiting else None)

    async def hand_over(self, patience: float = 0.0) -> None:
        """Announce the shutdown, and transfer the leadership of all groups except `default`.

        Returns when they have other leaders, or no other voter that could take over. The caller
        limits the time. After `patience` seconds, a voter that is behind is better than none.
        """
        self._reports.announce_stop()
        now = asyncio.get_running_loop().time
        insist_at = now() + patience
        given: dict[GroupId, NodeId] = {}
        while True:
            is_done = True
            for group in self._groups.values():
                role = group.raft.role
                if not isinstance(role, Leader):
                    is_done &= group.id not in given or group.raft.leader is not None
                elif group.id != DEFAULT_GROUP and (
                    successors := successors_of(group, role, self._reports)
                ):
                    is_done = False
                    if not group.succession.is_active:
                        counts = Counter(map(node_of, given.values()))
                        successors.sort(
                            key=lambda one: (
                                self._reports.degradation(one, group.id),
                                not has_caught_up(group, one),
                                counts[node_of(one)],
                            ),
                        )
                        given[group.id] = successors[0]
                        group.succession.begin(successors, insists=now() >= insist_at)
            if is_done:
                return
            await self._events.wait(_RETRY_SECONDS / 5)

    def _step(self, group: Group, role: Leader, entry: CatalogueGroup) -> bool:
        """Begin the next change of a group. Returns whether to look at it again soon."""
        raft = group.raft
        listed = [*map(NodeId, sorted((*entry.joining, *entry.active, *entry.leaving)))]
        if self._reports.is_stopping(self._node) or raft.node not in listed:
            return False
        if not role.established or group.succession.is_active or raft.members_are_changing:
            return True
        configuration = raft.configuration
        new = [member for member in listed if member > configuration.last_id]
        if new:
            _change(group, [AddLearner(one, join=one not in entry.leaving) for one in new])
            return True
        leaving = [NodeId(member) for member in entry.leaving if member in configuration.members]
        if any(_change(group, [Remove(member)]) for member in leaving if member != raft.node):
            return True
        return self._pass_on(group, role, entry) or bool(leaving)

    def _pass_on(self, group: Group, role: Leader, entry: CatalogueGroup) -> bool:
        """Transfer the leadership if another member should have it. Returns whether one should."""
        successors = [
            one for one in successors_of(group, role, self._reports) if one in entry.active
        ]
        is_degraded = self._reports.degradation(NodeId(entry.preferred_leader), group.id)
        preferred = [
            one for one in successors if node_of(one) == entry.preferred_leader and not is_degraded
        ]
        times, now = self._leaderships[group.id], asyncio.get_running_loop().time()
        if group.raft.node in entry.leaving:
            successors, due_at = [*dict.fromkeys(preferred + successors)], times.leave_at
        elif (
            entry.preferred_leader == self._node
            or is_degraded
            or self._map.current.message.moves_paused
            or entry.joining  # a new leader would begin the snapshot again
            or not self._reports.is_available(NodeId(entry.preferred_leader))
        ):
            return False
        elif group.catch_ups.has_running_transfer(now) or any(
            other.succession.is_active for other in self._groups.values()
        ):
            return True
        else:
            successors, due_at = preferred, times.balance_at
        ready = [member for member in successors if has_caught_up(group, member)]
        if ready and now >= due_at:
            times.leave_at = now + _LEAVING_PAUSE_SECONDS
            times.balance_at = now + _BALANCING_PAUSE_SECONDS
            group.succession.begin(ready)
        return True


def successors_of(group: Group, role: Leader, reports: Reports) -> list[NodeId]:
    """The other voters that answer and are not shutting down, the healthiest first."""
    voters = {
        member: reports.degradation(member, group.id)
        for member, progress in role.progress.items()
        if member in group.raft.configuration.voters
        and progress.recently_active
        and not reports.is_stopping(node_of(member))
    }
    return sorted(voters, key=voters.__getitem__)


def _continued(before: _Leadership | None, group: Group, entry: CatalogueGroup) -> _Leadership:
    """Return the times for transfers in this term. A new preferred leader needs no pause."""
    term, now = group.raft.term, asyncio.get_running_loop().time()
    if before is None or before.term != term:
        return _Leadership(term, entry.preferred_leader, now + _BALANCING_PAUSE_SECONDS)
    if before.preferred != entry.preferred_leader:
        return _Leadership(term, entry.preferred_leader, now)
    return before


def _change(group: Group, changes: list[Change]) -> bool:
    """Begin a change of the members, if that is possible now."""
    with suppress(KvorumError):
        # The next step follows from the configuration, so the result is not needed.
        group.change_members(changes, force=False, deadline=math.inf).cancel()
        return True
    return False


def has_caught_up(group: Group, member: NodeId) -> bool:
    """Whether the member lacks few entries, so that a transfer is worth an attempt."""
    role = group.raft.role
    if not isinstance(role, Leader):
        return False
    progress = role.progress[member]
    needed = group.raft.log.committed if role.log_end is None else role.log_end
    is_replicating = progress.is_alive and progress.state is ProgressState.REPLICATE
    return is_replicating and progress.match >= needed
