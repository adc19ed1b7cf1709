"""Chooses the nodes for replicas. The functions are pure. leaders.py chooses the leaders.

A replica has a *cost* on a node: four numbers, of which each matters only if those before it are
equal.

    1. other replicas of its group on the same host
    2. other replicas of its group in the same zone
    3. other replicas of its namespace on the node, because one namespace often has most of the load
    4. all other replicas on the node

A new replica goes to the node with the lowest cost. A replica moves only if that lowers its cost.
Each number counts pairs of replicas, so such a move also lowers the number of these pairs in the
whole cluster. The moves therefore end, and never return to an earlier placement.

Only nodes on which the replica fits are considered (room.py). If there is none, the move waits, and
takes nothing from other moves.
"""

import heapq
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Final, NamedTuple

from kvorum import limits
from kvorum_node.namespaces.room import Room, Rooms, Sizes
from kvorum_node.raft.types import GroupId, NodeId, node_of
from kvorumpb.v1.namespace_pb2 import Catalogue, CatalogueGroup

MAX_MOVES: Final = 4
"""How many groups of a cluster may copy their data at a time. Repairs do not wait for other moves,
so as many of those may still be under way."""

_NEW_GROUP: Final = 0
"""Stands for a group that has no ID and no data yet."""


class NodeState(NamedTuple):
    """What the placement knows about a node. An empty host or zone differs from all others."""

    host: str = ""
    zone: str = ""
    up: bool = True
    """The node runs, and is not shutting down."""
    draining: bool = False
    """The node is being removed."""
    lost: bool = False
    """The node has been down for so long that its replicas are rebuilt on other nodes."""
    leads_default: bool = False
    """The node leads the default group, and so has the extra work of heartbeats to all nodes."""
    room: Room = Room()

    @property
    def keeps_replicas(self) -> bool:
        return not (self.draining or self.lost)

    @property
    def takes_replicas(self) -> bool:
        """Whether it gets further replicas, if they fit."""
        return self.up and self.keeps_replicas


REMOVED: Final = NodeState(up=False, draining=True)
"""The state of a node that is not a voter of the default group."""

type Nodes = Mapping[NodeId, NodeState]
"""The voters of the default group."""

type Cost = tuple[int, int, int, int]

type _Refusal = Callable[[NodeId], str | None]
"""Returns why a replica does not fit on the node, or None."""


class Move(NamedTuple):
    """The move of one replica from a source node to a target node.

    Without a source, the group gains a replica. Without a target, it loses one.
    """

    group: GroupId
    source: NodeId | None
    target: NodeId | None


class Plan(NamedTuple):
    moves: list[Move]
    """The moves to begin now, the most urgent ones first."""
    waiting: Mapping[str, Sequence[GroupId]]
    """The groups whose moves do not fit, by the reason."""


@dataclass(slots=True)
class _Group:
    entry: CatalogueGroup
    namespace: str
    wanted: int
    nodes: list[NodeId]
    """Where its replicas are when its current move is complete."""


def next_moves(
    namespace_map: Catalogue, nodes: Nodes, sizes: Sizes, led: Container[GroupId]
) -> Plan:
    """Plan the next moves. Only the groups in `led`, which have a leader, can move."""
    layout = Layout(namespace_map, nodes, sizes)
    groups = [group for group in layout.groups if GroupId(group.entry.id) in led]
    idle = {group.entry.id: group for group in groups if not group.entry.joining}
    copying = [group for group in groups if group.entry.joining]
    repairing = sum(needs_repair(group.entry, group.wanted, nodes) for group in copying)
    removals = list(layout.removals(idle))
    repairs = list(islice(layout.repairs(idle), max(0, MAX_MOVES - repairing)))
    improvements = islice(
        chain(layout.improvements(idle, 3), layout.improvements(idle, 4)),
        max(0, MAX_MOVES - len(copying) - len(repairs)),
    )
    return Plan([*removals, *repairs, *improvements], layout.waiting(idle))


def needs_repair(entry: CatalogueGroup, wanted: int, nodes: Nodes) -> bool:
    """Whether fewer than the wanted number of active replicas can stay where they are."""
    return sum(nodes.get(node, REMOVED).keeps_replicas for node in nodes_of(entry.active)) < wanted


def rooms_of(namespace_map: Catalogue, nodes: Nodes, sizes: Sizes) -> Rooms:
    """Return the room that each node has left.

    A replica that is being moved needs room on both nodes. Its old node regains that room only when
    it has deleted the replica and has measured again.
    """
    groups = defaultdict[NodeId, list[int]](list)
    for namespace in (*namespace_map.namespaces, *namespace_map.restores):
        for entry in namespace.groups:
            group = entry.id
            for node in nodes_of((*entry.active, *entry.joining)):
                groups[node].append(group)
    return Rooms({node: state.room for node, state in nodes.items()}, sizes, groups)


def wanted_replicas(replicas: int, nodes: Nodes) -> int:
    """How many replicas a group with this setting has. Nodes that are down count too."""
    return max(1, min(replicas, sum(not state.draining for state in nodes.values())))


def nodes_of(members: Sequence[int]) -> list[NodeId]:
    return [node_of(NodeId(member)) for member in members]


class Layout:
    """The replicas of all groups, as they are when the moves that have begun are complete.

    The methods that return moves add each one to the layout, and take its group out of `idle`.
    """

    def __init__(self, namespace_map: Catalogue, nodes: Nodes, sizes: Sizes) -> None:
        self.groups: Final[list[_Group]] = []
        self._rooms = rooms_of(namespace_map, nodes, sizes)
        self._refusals = defaultdict[int, dict[NodeId, str]](dict)
        """For each group, why the nodes that it would have moved to have no room."""
        self._nodes = nodes
        self._load = Counter[NodeId]()
        self._shares = defaultdict[str, Counter[NodeId]](Counter)
        """How many replicas each node has, by namespace."""
        most = wanted_replicas(limits.MAX_REPLICAS, nodes)
        for namespace in namespace_map.namespaces:
            wanted, placed = min(namespace.settings.replicas, most), list[NodeId]()
            for entry in namespace.groups:
                members = [one for one in (*entry.active, *entry.joining) if one != entry.replaced]
                self.groups.append(_Group(entry, namespace.name, wanted, nodes_of(members)))
                placed += self.groups[-1].nodes
            self._load.update(placed)
            self._shares[namespace.name].update(placed)
        self._targets = sorted(
            (self._load[node], node) for node, state in nodes.items() if state.takes_replicas
        )
        """The nodes that can take replicas, with their loads, in ascending order."""

    def place_new(self, namespace: str, replicas: int) -> list[NodeId]:
        """Add a group, and return its nodes. They are fewer than wanted if no others have room.

        Nodes that are close to an alarm are only used if there are no others. The same applies to
        nodes that are down, which are also only used as a minority.
        """
        chosen: list[NodeId] = []
        for size_bytes in (1, 0):
            refusal = partial(self._rooms.refusal, size_bytes=size_bytes)
            while len(chosen) < replicas and (node := self._cheapest(namespace, chosen, refusal)):
                chosen.append(node)
                self._count(namespace, node, 1)
        if len(chosen) < replicas:
            down = [
                node
                for node, state in sorted(self._nodes.items())
                if state.keeps_replicas and not state.up and not self._rooms.refusal(node, 0)
            ]
            for _ in range(min(replicas - len(chosen), len(chosen) - 1, len(down))):
                node = min(down, key=lambda one: self._cost(namespace, chosen, one))
                down.remove(node)
                chosen.append(node)
                self._count(namespace, node, 1)
        for node in chosen:
            self._rooms.add(node, _NEW_GROUP)
        return chosen

    def removals(self, idle: dict[int, _Group]) -> Iterator[Move]:
        """Take a replica from each group that has too many."""
        for group in [group for group in idle.values() if len(group.nodes) > group.wanted]:
            source = self._most_dispensable(group)
            if any(self._state(node).up for node in group.nodes if node != source):
                yield self._move(idle, group, source, None)

    def repairs(self, idle: dict[int, _Group]) -> Iterator[Move]:
        """Add missing replicas, and replace those on nodes that cannot keep them."""
        needy = [one for one in idle.values() if needs_repair(one.entry, one.wanted, self._nodes)]
        for group in sorted(needy, key=lambda one: sum(self._state(n).up for n in one.nodes)):
            evicted = not all(self._state(node).keeps_replicas for node in group.nodes)
            source = self._most_dispensable(group) if evicted else None
            size_bytes = self._rooms.size_of(group.entry.id)
            refusal = partial(self._rooms.refusal, size_bytes=size_bytes)
            if target := self._target(group, source, refusal):
                yield self._move(idle, group, source, target)

    def improvements(self, idle: dict[int, _Group], depth: int) -> Iterator[Move]:
        """Move replicas if that lowers the first `depth` numbers of their costs."""

        def rank(cost: Cost) -> tuple[int, ...]:
            """Sort the most expensive replica first, so that no node loses too many replicas."""
            hosts, zones, share, load = cost
            return (-hosts, -zones, -share, -load) if depth == 3 else (-load,)

        def may_fall(cost: Cost) -> bool:
            return cost[:depth] > (0, 0, 0, self._targets[0][0])[:depth]

        well = {node for _, node in self._targets}
        queue = [
            (rank(cost), key, node)
            for key, group in idle.items()
            if not group.entry.leaving and well.issuperset(group.nodes)
            for node in group.nodes
            if may_fall(cost := self._cost_in(group, node))
        ]
        heapq.heapify(queue)
        while queue:
            ranked, key, source = heapq.heappop(queue)
            group = idle.get(key)
            if group is None or not may_fall(cost := self._cost_in(group, source)):
                continue
            if ranked != rank(cost):  # an earlier move has changed it
                heapq.heappush(queue, (rank(cost), key, source))
                continue
            size_bytes = self._rooms.size_of(key)
            refusal = partial(self._rooms.refusal_to_balance, size_bytes=size_bytes, source=source)
            if target := self._target(group, source, refusal, below=cost[:depth]):
                yield self._move(idle, group, source, target)

    def waiting(self, idle: Container[int]) -> dict[str, list[GroupId]]:
        """The groups that would have moved if a node had room, by the reason."""
        waiting: dict[str, list[GroupId]] = {}
        for group, refusals in self._refusals.items():
            for refusal in refusals.values() if group in idle else ():
                waiting.setdefault(refusal, []).append(GroupId(group))
        return waiting

    def _state(self, node: NodeId) -> NodeState:
        return self._nodes.get(node, REMOVED)

    def _cost(self, namespace: str, others: Sequence[NodeId], node: NodeId) -> Cost:
        """The cost of a further replica on the node, for a group that is on the other nodes."""
        state, hosts, zones = self._state(node), 0, 0
        for other in map(self._state, others):
            hosts += other.host == state.host != ""
            zones += other.zone == state.zone != ""
        return hosts, zones, self._shares[namespace][node], self._load[node]

    def _cost_in(self, group: _Group, node: NodeId) -> Cost:
        """The cost of a replica that the group has."""
        others = [other for other in group.nodes if other != node]
        hosts, zones, share, load = self._cost(group.namespace, others, node)
        return hosts, zones, share - 1, load - 1

    def _most_dispensable(self, group: _Group) -> NodeId:
        def rank(node: NodeId) -> tuple[bool, bool, Cost, bool]:
            state, follows = self._state(node), node != group.entry.preferred_leader
            return not state.keeps_replicas, not state.up, self._cost_in(group, node), follows

        return max(group.nodes, key=rank)

    def _target(
        self,
        group: _Group,
        source: NodeId | None,
        refusal: _Refusal,
        below: tuple[int, ...] | None = None,
    ) -> NodeId | None:
        """Return the cheapest node with room, if its cost is lower than the given numbers."""

        def noted(node: NodeId) -> str | None:
            if (reason := refusal(node)) is not None:
                self._refusals[group.entry.id][node] = reason
            return reason

        others = [node for node in group.nodes if node != source]
        excluded = (source, *nodes_of(group.entry.leaving))
        return self._cheapest(group.namespace, others, noted, excluded, below)

    def _cheapest(
        self,
        namespace: str,
        others: Sequence[NodeId],
        refusal: _Refusal,
        excluded: Container[NodeId | None] = (),
        below: tuple[int, ...] | None = None,
    ) -> NodeId | None:
        best: NodeId | None = None
        for _, node in self._targets:
            if node in others or node in excluded:
                continue
            cost = self._cost(namespace, others, node)
            if below is None or cost[: len(below)] < below:
                if refusal(node) is not None:
                    continue
                best, below = node, cost
            if cost[:3] == (0, 0, 0):
                break  # the later nodes have no lower load
        return best

    def _move(
        self, idle: dict[int, _Group], group: _Group, source: NodeId | None, target: NodeId | None
    ) -> Move:
        del idle[group.entry.id]
        if source is not None:
            group.nodes.remove(source)
            self._count(group.namespace, source, -1)
        if target is not None:
            group.nodes.append(target)
            self._count(group.namespace, target, 1)
            self._rooms.add(target, group.entry.id)
        return Move(GroupId(group.entry.id), source, target)

    def _count(self, namespace: str, node: NodeId, change: int) -> None:
        load, state = self._load[node], self._state(node)
        if state.takes_replicas:
            del self._targets[bisect_left(self._targets, (load, node))]
            insort(self._targets, (load + change, node))
        self._load[node] += change
        self._shares[namespace][node] += change
