"""The placement that a healed cluster must reach. The rules do not use namespaces/placement.py."""

from collections.abc import Container, Iterable
from typing import TYPE_CHECKING

from kvorum_node.raft.types import DEFAULT_GROUP, NodeId, node_of
from kvorum_node.storage import layout
from tools.sim.workload import Workload

if TYPE_CHECKING:
    from tools.sim.simulation import Simulation


def misplaced(
    simulation: Simulation, workloads: Iterable[Workload], dead: Container[NodeId]
) -> str | None:
    """What is not in its place yet. None if all moves that fit have ended, and no data is left."""
    view = simulation.groups.namespace_maps.current
    nodes = simulation.groups[DEFAULT_GROUP].inspector.configuration
    running = {node for node in nodes.voters if node in simulation.hosts and node not in dead}
    staying = nodes.voters - {node.id for node in view.message.nodes if node.draining}
    if view.message.moves_paused:
        return "the moves are paused"
    for workload in workloads:
        if workload.group == DEFAULT_GROUP:
            continue
        placed, configuration = view.groups[workload.group], workload.inspector.configuration
        entry, wanted = placed.entry, placed.namespace.settings.replicas
        in_place = running & staying & set(map(node_of, placed.members))
        usable = in_place | {
            node
            for node in running & staying
            if simulation.hosts[node].capacity.fits(workload.group)
        }
        active = sum(node_of(NodeId(member)) in running for member in entry.active)
        if entry.leaving and 2 * active <= len(entry.active) and in_place == usable:
            continue  # the majority needs the leaving member, and no other node could replace it
        if entry.joining or entry.leaving or configuration.members != set(entry.active):
            return f"a move is not complete: {_text(entry)} has {configuration}"
        if len(in_place) < min(wanted, len(usable)) or len(entry.active) > wanted:
            return f"{_text(entry)} needs {wanted} replicas on {sorted(usable)}"
    for node in sorted(running):
        host, placed_here = simulation.hosts[node], {DEFAULT_GROUP, *view.replicas_on(node)}
        logs = {layout.group_of(key[1:]) for key in host.log_disk.synced}
        if left := (logs | host.states.groups) - placed_here:
            return f"{host} still has data of the groups {sorted(left)}"
    return None


def _text(message: object) -> str:
    return " ".join(str(message).split())
