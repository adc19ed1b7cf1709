"""Chooses the preferred leader of each group among its replicas. The functions are pure.

The leaders of each namespace are spread first, and then all leaders, as far as that leaves every
namespace as even as it is. A leader changes only if the result is more even.

Single changes are not enough for that: a node with too many leaders may share no group with a node
that has too few. Leadership is then passed along a *chain* of nodes, of which each one in the
middle gains a group and loses another.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from kvorum_node.namespaces.placement import REMOVED, Nodes, nodes_of
from kvorum_node.raft.types import NodeId
from kvorumpb.v1.namespace_pb2 import Catalogue, CatalogueGroup


@dataclass(slots=True, eq=False)
class _Group:
    entry: CatalogueGroup
    candidates: list[NodeId]
    leader: NodeId
    shares: Counter[NodeId]
    """How many groups of its namespace each node leads."""


type _Chain = list[tuple[_Group, NodeId]]
"""The changes along a chain: each group, with the node that should lead it next."""


def choose_leaders(namespace_map: Catalogue, nodes: Nodes) -> None:
    """Set `preferred_leader` in all groups. A node that is down only briefly stays preferred."""
    totals = Counter[NodeId]()
    _spread(list(_load(namespace_map, nodes, totals).values()), nodes, totals)


def choose_first_leaders(namespace_map: Catalogue, namespace: str, nodes: Nodes) -> None:
    """Like `choose_leaders`, but change only the groups of this new namespace."""
    totals = Counter[NodeId]()
    _spread([_load(namespace_map, nodes, totals)[namespace]], nodes, totals)


def _load(
    namespace_map: Catalogue, nodes: Nodes, totals: Counter[NodeId]
) -> dict[str, list[_Group]]:
    """Return the groups of each namespace, and add their leaders to `totals`."""
    namespaces: dict[str, list[_Group]] = {}
    for namespace in namespace_map.namespaces:
        shares, groups = Counter[NodeId](), list[_Group]()
        for entry in namespace.groups:
            active = nodes_of(entry.active)
            staying = [node for node in active if nodes.get(node, REMOVED).keeps_replicas]
            groups.append(_Group(entry, staying or active, NodeId(entry.preferred_leader), shares))
            shares[groups[-1].leader] += 1
            totals[groups[-1].leader] += 1
        namespaces[namespace.name] = groups
    return namespaces


def _spread(namespaces: Sequence[Sequence[_Group]], nodes: Nodes, totals: Counter[NodeId]) -> None:
    def is_up(_: _Group, node: NodeId) -> bool:
        return nodes.get(node, REMOVED).up

    def keeps_namespace_even(group: _Group, node: NodeId) -> bool:
        return is_up(group, node) and group.shares[node] < group.shares[group.leader]

    def load(group: _Group, node: NodeId) -> tuple[int, ...]:
        state = nodes.get(node, REMOVED)
        return not state.up, group.shares[node], totals[node], state.leads_default, node

    every = [group for groups in namespaces for group in groups]
    for group in every:
        if group.candidates and group.leader not in group.candidates:
            _assign(group, min(group.candidates, key=partial(load, group)), totals)
    for groups in namespaces:
        if len(groups) > 1:
            _even_out(groups, groups[0].shares, totals, is_up)
    _even_out(every, totals, totals, keeps_namespace_even)


def _assign(group: _Group, leader: NodeId, totals: Counter[NodeId]) -> None:
    for counts in (group.shares, totals):
        counts[group.leader] -= 1
        counts[leader] += 1
    group.leader = group.entry.preferred_leader = leader


def _even_out(
    groups: Sequence[_Group],
    counts: Counter[NodeId],
    totals: Counter[NodeId],
    may_lead: Callable[[_Group, NodeId], bool],
) -> None:
    """Pass on leadership until no chain leads from a node to one whose count is lower by two."""
    led = defaultdict[NodeId, list[_Group]](list)
    for group in groups:
        led[group.leader].append(group)

    def find_chain(count: int) -> _Chain:
        """The shortest chain from any node with this count, so that few leaders change."""
        chains: dict[NodeId, _Chain] = {node: [] for node in led if counts[node] == count}
        queue = deque(chains)
        while queue:
            node = queue.popleft()
            for group in led[node]:
                for other in group.candidates:
                    if other not in chains and may_lead(group, other):
                        chains[other] = [*chains[node], (group, other)]
                        if counts[other] <= count - 2:
                            return chains[other]
                        queue.append(other)
        return []

    for count in range(max((counts[node] for node in led), default=0), 1, -1):
        while chain := find_chain(count):
            for group, leader in chain:
                led[group.leader].remove(group)
                led[leader].append(group)
                _assign(group, leader, totals)
