"""Finds the groups of a namespace that have lost their majority, and recovers them.

node/kvorum_node/namespaces/recovery.py explains why the lost nodes are removed from the cluster.
"""

import asyncio
from dataclasses import dataclass
from typing import Final

from kvorum._base.protocol.namespaces import DEFAULT, group_name, group_reference, split_reference
from kvorum._programs.admin.cluster import PAUSE_SECONDS, ClusterAdmin, Status
from kvorum.errors import (
    DeadlineExceeded,
    InvalidArgument,
    MembershipChangeRefused,
    NamespaceNotFound,
)
from kvorumpb.v1.cluster_pb2 import LEADER, Member
from kvorumpb.v1.namespace_pb2 import GroupInfo, NodeInfo

_LEADERS_SECONDS: Final = 120.0
"""A node applies the rest of its log before it leads a recovered group."""


@dataclass(frozen=True, slots=True)
class LostGroup:
    """A group without a majority."""

    name: str
    group: int
    survivor: Status | None
    """The replica with the newest log. None if no running node has data."""
    lost: tuple[NodeInfo, ...]
    """The members of the cluster that have a replica, and are down."""


async def find_losses(admin: ClusterAdmin, reference: str, *, empty: bool) -> list[LostGroup]:
    """The groups of a namespace, or the partition, that need a recovery. Changes nothing.

    Raises:
        MembershipChangeRefused: there are none, or one has no replica and `empty` is false.
    """
    name, only = split_reference(reference)
    if name == DEFAULT:
        raise InvalidArgument(
            "the namespace 'default' describes the cluster: recover it with `kvorum recover`"
        )
    await admin.find_leader()
    found = await admin.namespaces(name)
    groups = {
        group_name(namespace, partition): group
        for namespace in found.namespaces
        for partition, group in enumerate(namespace.groups)
        if only is None or group_name(namespace, partition) == reference
    }
    if not groups:
        raise NamespaceNotFound(f"there is no partition {reference!r}", namespace=reference)
    down = [node for node in found.nodes if not node.up]
    examined = [await _examine(admin, label, group, down) for label, group in groups.items()]
    losses = [loss for loss in examined if loss is not None]
    if not losses:
        raise MembershipChangeRefused(
            f"{reference} has a leader, or a running majority that elects one: it needs no recovery"
        )
    if not empty and (gone := [loss.name for loss in losses if loss.survivor is None]):
        raise MembershipChangeRefused(
            f"no running node has a replica of {', '.join(gone)}. Start one that has, or"
            " continue without this data with --empty, which keeps all other data. A backup can"
            " then be restored under another name"
        )
    return losses


async def _examine(
    admin: ClusterAdmin, name: str, group: GroupInfo, down: list[NodeInfo]
) -> LostGroup | None:
    if group.leader:
        return None
    survey = await admin.survey(namespace=group_reference(group.id))
    survey.refuse_several_clusters()
    holders = {replica.node for replica in group.replicas}
    running = {one.name: one for one in survey.answers.values() if one.name in holders}
    if any(status.role == LEADER for status in running.values()):
        return None
    lost = tuple(node for node in down if node.name in holders - running.keys())
    if silent := [
        replica.node
        for replica in group.replicas
        if replica.address and replica.node not in {*running, *(node.name for node in lost)}
    ]:
        raise MembershipChangeRefused(
            f"{', '.join(silent)} does not answer, but the cluster has heard from it recently:"
            " check the node, and try again"
        )
    best = max(running.values(), key=lambda one: (one.last_term, one.last_index), default=None)
    if best is None or not best.last_index:
        return LostGroup(name, group.id, None, lost)
    voters = [member.name for member in best.members if member.kind != Member.LEARNER]
    # A joint configuration needs two majorities, which the status does not show.
    if 2 * len(running.keys() & voters) > len(voters) and not best.members_changing:
        return None
    return LostGroup(name, group.id, best, lost)


def lost_nodes(losses: list[LostGroup]) -> dict[str, str]:
    """The names and addresses of the nodes that the recovery removes."""
    return {node.name: node.address for loss in losses for node in loss.lost}


async def recover(admin: ClusterAdmin, losses: list[LostGroup]) -> None:
    """Returns when all groups have a leader. After an error, find the losses again."""
    for loss in losses:  # first, because no node is removed that has the only copy of a group
        if loss.survivor is None:
            await admin.recover_group(loss.group, empty=True)
    for name, address in lost_nodes(losses).items():
        await admin.remove_silent_member(name, address)
    for loss in losses:
        if loss.survivor is not None:
            await admin.recover_group(loss.group, node=loss.survivor.name)
    now = asyncio.get_running_loop().time
    deadline = now() + _LEADERS_SECONDS
    for loss in losses:
        reference = group_reference(loss.group)
        while (await admin.survey(namespace=reference)).leader is None:
            if now() >= deadline:
                raise DeadlineExceeded(f"{loss.name} has no leader yet: see the log of its node")
            await asyncio.sleep(PAUSE_SECONDS)
