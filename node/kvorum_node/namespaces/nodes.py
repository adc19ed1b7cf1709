"""The state of each node for the placement, from the namespace map, the members and the reports."""

from dataclasses import dataclass
from typing import Final

from kvorum_node.group.group import Group
from kvorum_node.namespaces.placement import NodeState
from kvorum_node.namespaces.reports import REPORT_SECONDS, Reports
from kvorum_node.namespaces.room import Room
from kvorum_node.raft.types import NodeId
from kvorumpb.v1.namespace_pb2 import Catalogue, CatalogueNode

REBUILD_AFTER_SECONDS: Final = 600.0
"""The default of `rebuild_after_seconds`. It is long enough for the restart of a machine."""


@dataclass(frozen=True, slots=True)
class PlacementSettings:
    """The settings of a node with these names (config.py)."""

    host: str = ""
    zone: str = ""
    rebuild_after_seconds: float = REBUILD_AFTER_SECONDS


def node_state(namespace_map: Catalogue, reports: Reports, node: NodeId) -> NodeState:
    """Return what the placement needs to know about a node.

    The host and the zone are those of the last report, or else those in the namespace map.
    """
    stored = next((one for one in namespace_map.nodes if one.id == node), CatalogueNode())
    heard = reports.heard.get(node)
    place = stored if heard is None else heard.report
    is_up, room = reports.is_available(node), _room(reports, node)
    return NodeState(place.host, place.zone, is_up, stored.draining, room=room)


def _room(reports: Reports, node: NodeId) -> Room:
    heard = reports.heard.get(node)
    if heard is None or not heard.report.HasField("room"):
        return Room(alarm=reports.alarms.get(node, ""))
    room = heard.report.room
    spare_bytes = room.spare_bytes if room.HasField("spare_bytes") else None
    space = Room(spare_bytes, frozenset(room.measured), room.alarm)
    if not room.max_open_files:
        return space
    return space._replace(max_open_files=room.max_open_files, max_replicas=room.max_replicas)


def node_states(
    namespace_map: Catalogue, default: Group, reports: Reports
) -> dict[NodeId, NodeState]:
    """The states of the voters of the default group. Only the balancer knows which are lost.

    A node that does not answer the leader is down, even if it sends reports: its disk may hang, or
    it may receive nothing.
    """
    voters = sorted(default.raft.configuration.voters)
    states = {node: node_state(namespace_map, reports, node) for node in voters}
    for node, peer in default.raft.followers.items():
        if node in states and not peer.recently_active:
            states[node] = states[node]._replace(up=False)
    if (leader := default.raft.leader) in states:
        states[leader] = states[leader]._replace(leads_default=True)
    return states


def is_running(default: Group, reports: Reports, node: NodeId) -> bool:
    """On the leader, whether there is any sign that the node works. A report can be late."""
    peer = default.raft.followers.get(node)
    answers = peer is not None and peer.is_alive
    return (answers or reports.is_up(node)) and not reports.hangs(node)


async def wait_for_reports(default: Group, reports: Reports) -> None:
    """On the leader, wait briefly for the reports of nodes that have just started.

    These nodes would count as down.
    """

    def have_all_reported() -> bool:
        followers = default.raft.followers.items()
        return all(reports.is_up(node) for node, peer in followers if peer.recently_active)

    if not have_all_reported():
        reports.send_soon()  # a node answers the first report of a peer
        await reports.changes.wait_until(have_all_reported, 1.5 * REPORT_SECONDS)
