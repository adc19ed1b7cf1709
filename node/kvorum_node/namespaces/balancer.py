"""Writes each step of a move into the namespace map. Only the leader of the default group does so.

    begin      the new member is `joining`, and `replaced` names the old one
    promoted   a report shows the new member as a voter: it is `active`, the old one `leaving`
    abandoned  the node of the new member is down or has an alarm, or the copy is stuck: the new
               member is `leaving`, and the old one stays
    removed    a report shows that the removal of a leaving member is committed: it is not listed

mover.py carries out the steps. The balancer has no state that a new leader would need. It does
nothing for a group without a leader.

A move that cannot proceed is not in the map, where it would block its group and other moves.
The reports of the leader say why it waits.
"""

import asyncio
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

from kvorum.errors import KvorumError
from kvorum_node.listeners import Listeners
from kvorum_node.namespaces.leaders import choose_leaders
from kvorum_node.namespaces.nodes import REBUILD_AFTER_SECONDS, node_states, wait_for_reports
from kvorum_node.namespaces.placement import (
    REMOVED,
    Move,
    Nodes,
    Plan,
    needs_repair,
    next_moves,
    nodes_of,
    rooms_of,
    wanted_replicas,
)
from kvorum_node.namespaces.recovery import count_skips
from kvorum_node.namespaces.reports import REPORT_SECONDS, Reports
from kvorum_node.namespaces.room import Room, Rooms, Sizes
from kvorum_node.namespaces.store import NamespaceMapStore
from kvorum_node.raft.types import GroupId, NodeId, member_id, node_name, node_of
from kvorumpb.v1.namespace_pb2 import (
    Catalogue,
    CatalogueGroup,
    CatalogueNode,
    GroupReport,
    WaitingMoves,
)

_PAUSE_SECONDS: Final = 0.05
_PAUSE_SECONDS_PER_GROUP: Final = 0.0003
"""The pause after a step. A plan reads all groups, and must take a small share of the time."""

STUCK_SECONDS: Final = 10.0
"""A move is abandoned when its group has reported the new member as stuck for this long."""
RETRY_SECONDS: Final = (30.0, 600.0)
"""The first and the longest time in which a node gets no replicas after a failed copy. The time
doubles with each failure, because each attempt may copy a whole group."""


class _Retry(NamedTuple):
    after_seconds: float
    at: float
    """When the node may get replicas again, on the event loop's clock."""


class Balancer:
    def __init__(
        self,
        namespace_map: NamespaceMapStore,
        reports: Reports,
        *,
        rebuild_after_seconds: float = REBUILD_AFTER_SECONDS,
    ) -> None:
        """A node is lost after it has been down for `rebuild_after_seconds`; never if that is 0."""
        self._map = namespace_map
        self._default = namespace_map.group
        self._reports = reports
        self._rebuild_after_seconds = rebuild_after_seconds
        self._down_since: dict[NodeId, float] = {}
        """When this leader first saw each node down. What it saw before its term does not count:
        it may have been disconnected itself."""
        self._stuck_since: dict[tuple[GroupId, int], float] = {}
        """When each new member was first reported as stuck, by group and member ID."""
        self._retries: dict[NodeId, _Retry] = {}
        """The nodes whose last copy has failed, and which have been up since."""
        self._term = 0
        self._planned_for: Nodes | None = None
        """The states of the nodes at the last plan. None if anything else has changed since."""
        self._needs_room = False
        """Whether moves wait or are under way. Only then does the room of the nodes matter."""
        self._events = Listeners()
        namespace_map.changes.add(self._on_change)
        reports.changes.add(self._on_change)

    async def run(self) -> None:
        """Plan and advance moves whenever this node leads `default`, until cancelled."""
        while True:
            current = self._map.current
            if not (self._default.leads and (current.groups or current.message.nodes)):
                self._reports.announce_waiting(())
                await self._events.wait()
            elif self._term != self._default.raft.term:
                self._term, self._down_since, self._planned_for = self._default.raft.term, {}, None
                self._stuck_since, self._retries = {}, {}
                await wait_for_reports(self._default, self._reports)
            elif _without_rooms(self._nodes(current.message)) == self._planned_for:
                # No event announces that a node is down, that it has room, or that a copy is stuck.
                await self._events.wait(REPORT_SECONDS)
                if self._needs_room:
                    self._planned_for = None
            else:
                await self._step()
                await asyncio.sleep(_PAUSE_SECONDS + len(current.groups) * _PAUSE_SECONDS_PER_GROUP)

    def _on_change(self) -> None:
        self._planned_for = None
        self._events.notify()

    async def _step(self) -> None:
        plan = Plan([], {})
        arrived: list[tuple[GroupId, NodeId]] = []
        failed: list[tuple[GroupId, NodeId]] = []
        retries_soon = False

        def change(namespace_map: Catalogue) -> None:
            nonlocal plan, retries_soon
            leading = map(self._reports.leader_of, self._map.current.groups)
            reports = {GroupId(one.report.id): one.report for one in leading if one is not None}
            failed[:] = abandon_failed(
                namespace_map, self._nodes(namespace_map), reports, self._stuck(reports)
            )
            for _, node in failed:
                self._pause(node)
            nodes = self._nodes(namespace_map)
            retries_soon = any(
                nodes[node].room.has_failed_copy and retry.after_seconds == RETRY_SECONDS[0]
                for node, retry in self._retries.items()
            )
            self._store_nodes(namespace_map, nodes)
            entries = [
                entry for namespace in namespace_map.namespaces for entry in namespace.groups
            ]
            joining = [(entry, member) for entry in entries for member in entry.joining]
            plan = advance(namespace_map, nodes, reports, self._reports.sizes)
            arrived[:] = [
                (GroupId(entry.id), node_of(NodeId(member)))
                for entry, member in joining
                if member in entry.active
            ]
            self._planned_for = _without_rooms(nodes)
            self._needs_room = bool(plan.waiting) or any(entry.joining for entry in entries)

        with suppress(KvorumError):  # leadership was lost, or the node is overloaded
            await self._map.update(change)
            logger, name_of = self._default.logger, self._map.current.name_of
            for group, node in arrived:
                self._retries.pop(node, None)
                logger.info("has moved a replica of %s to %s", name_of(group), node_name(node))
            for group, node in failed:
                logger.warning("could not copy %s to %s", name_of(group), node_name(node))
            for move in plan.moves:
                self._log(move)
            waiting = (
                WaitingMoves(groups=sorted(groups), reason=reason)
                for reason, groups in plan.waiting.items()
            )
            self._reports.announce_waiting(waiting, retries_soon=retries_soon)
            return
        self._planned_for = None

    def _nodes(self, namespace_map: Catalogue) -> Nodes:
        now = asyncio.get_running_loop().time()
        nodes = node_states(namespace_map, self._default, self._reports)
        self._down_since = {
            node: self._down_since.get(node, now) for node in nodes if not nodes[node].up
        }
        self._retries = {
            node: retry for node, retry in self._retries.items() if nodes.get(node, REMOVED).up
        }
        for node, retry in self._retries.items():
            room = nodes[node].room._replace(has_failed_copy=now < retry.at)
            nodes[node] = nodes[node]._replace(room=room)
        for node, since in self._down_since.items():
            if 0 < self._rebuild_after_seconds <= now - since:
                nodes[node] = nodes[node]._replace(lost=True)
        return nodes

    def _stuck(self, reports: Mapping[GroupId, GroupReport]) -> set[tuple[GroupId, int]]:
        now = asyncio.get_running_loop().time()
        self._stuck_since = {
            (group, member): self._stuck_since.get((group, member), now)
            for group, report in reports.items()
            for member in report.stuck_learners
        }
        return {key for key, since in self._stuck_since.items() if now - since >= STUCK_SECONDS}

    def _pause(self, node: NodeId) -> None:
        """Give the node no replicas for a while. Copies that fail together count once."""
        now, (first, longest) = asyncio.get_running_loop().time(), RETRY_SECONDS
        before = self._retries.get(node)
        if before is None or before.at <= now:
            seconds = first if before is None else min(2 * before.after_seconds, longest)
            self._retries[node] = _Retry(seconds, now + seconds)

    def _store_nodes(self, namespace_map: Catalogue, nodes: Nodes) -> None:
        """Store hosts and zones, which a later leader needs if their nodes are down then."""
        has_groups = any(namespace.groups for namespace in namespace_map.namespaces)
        del namespace_map.nodes[:]
        namespace_map.nodes.extend(
            CatalogueNode(id=node, host=state.host, zone=state.zone, draining=state.draining)
            for node, state in nodes.items()
            if state.draining or (has_groups and (state.host or state.zone))
        )

    def _log(self, move: Move) -> None:
        source, target = (node and node_name(node) for node in (move.source, move.target))
        name = self._map.current.name_of(move.group)
        if source and target:
            self._default.logger.info("moves a replica of %s from %s to %s", name, source, target)
        elif target:
            self._default.logger.info("adds a replica of %s on %s", name, target)
        else:
            self._default.logger.info("removes the replica of %s from %s", name, source)


def abandon_failed(
    namespace_map: Catalogue,
    nodes: Nodes,
    led: Container[GroupId],
    stuck: Container[tuple[GroupId, int]],
) -> list[tuple[GroupId, NodeId]]:
    """Abandon the moves that are stuck, or whose new nodes have an alarm, and return them.

    This function is pure. `led` has the groups with a leader. `stuck` has the group and the member
    ID of each new member whose copy makes no progress.
    """
    failed: list[tuple[GroupId, NodeId]] = []
    for namespace in namespace_map.namespaces:
        for entry in namespace.groups:
            for member in tuple(entry.joining) if entry.id in led else ():
                group, node = GroupId(entry.id), node_of(NodeId(member))
                if (group, member) in stuck or nodes.get(node, REMOVED).room.alarm:
                    _abandon(entry, member)
                    failed.append((group, node))
    return failed


def advance(
    namespace_map: Catalogue, nodes: Nodes, reports: Mapping[GroupId, GroupReport], sizes: Sizes
) -> Plan:
    """Continue the moves in the namespace map, and begin further ones, which are returned.

    This function is pure. `reports` has the groups with a leader, and may be outdated.
    """
    entries: dict[int, CatalogueGroup] = {}
    rooms = cache(lambda: rooms_of(namespace_map, nodes, sizes))
    for namespace in namespace_map.namespaces:
        for entry in namespace.groups:
            entries[entry.id] = entry
            if (report := reports.get(GroupId(entry.id))) is None:
                continue
            # A restored group begins at the generation 0, whatever it has skipped before.
            entry.generation = max(entry.generation, count_skips(report))
            if entry.replaced:
                _prefer_repair(entry, wanted_replicas(namespace.settings.replicas, nodes), nodes)
            if (entry.joining or entry.leaving) and not _awaits_measurement(entry, nodes, rooms):
                _continue(entry, report, nodes)
    if namespace_map.moves_paused:
        return Plan([], {})
    plan = next_moves(namespace_map, nodes, sizes, reports)
    for move in plan.moves:
        _begin(entries[move.group], move)
    choose_leaders(namespace_map, nodes)
    return plan


def _without_rooms(nodes: Nodes) -> Nodes:
    return {node: state._replace(room=Room()) for node, state in nodes.items()}


def _prefer_repair(entry: CatalogueGroup, wanted: int, nodes: Nodes) -> None:
    """If the group needs a repair, let its move replace a lost or draining replica."""
    states = {member: nodes.get(node_of(NodeId(member)), REMOVED) for member in entry.active}
    if states[entry.replaced].keeps_replicas and needs_repair(entry, wanted, nodes):
        entry.replaced = next((one for one in entry.active if not states[one].keeps_replicas), 0)


def _awaits_measurement(entry: CatalogueGroup, nodes: Nodes, rooms: Callable[[], Rooms]) -> bool:
    """Whether the new replica may have become too large for its node since the move began.

    The move then ends only after the node has measured the replica, so that an alarm still abandons
    the move.
    """
    for node in nodes_of(entry.joining):
        state = nodes.get(node, REMOVED)
        if state.takes_replicas and state.room.spare_bytes is not None:
            return entry.id not in state.room.measured and (rooms().spare_bytes(node) or 0) < 0
    return False


def _begin(entry: CatalogueGroup, move: Move) -> None:
    source = 0 if move.source is None else entry.active[nodes_of(entry.active).index(move.source)]
    if move.target is None:
        entry.active.remove(source)
        entry.leaving.append(source)
    else:
        entry.generation += 1
        entry.joining.append(member_id(move.target, entry.generation))
        entry.replaced = source


def _continue(entry: CatalogueGroup, report: GroupReport, nodes: Nodes) -> None:
    for member in tuple(entry.leaving):
        if member <= report.last_member and member not in report.members:
            entry.leaving.remove(member)
    for member in tuple(entry.joining):
        if not nodes.get(node_of(NodeId(member)), REMOVED).takes_replicas:
            _abandon(entry, member)
        elif member in report.voters:
            entry.joining.remove(member)
            entry.active.append(member)
            if entry.replaced:
                entry.active.remove(entry.replaced)
                entry.leaving.append(entry.replaced)
            entry.replaced = 0


def _abandon(entry: CatalogueGroup, member: int) -> None:
    entry.joining.remove(member)
    entry.leaving.append(member)
    entry.replaced = 0
