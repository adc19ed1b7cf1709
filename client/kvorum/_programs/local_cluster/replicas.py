"""Finds the replicas of a local cluster, and those among them that have not caught up.

Rule of this module: it does not change anything.
"""

from collections.abc import Sequence

from kvorum._base.protocol.namespaces import DEFAULT, group_reference
from kvorum._base.security.connection import Security
from kvorum._base.task_groups import gather_or_cancel
from kvorum._programs.admin.cluster import ClusterAdmin, Survey
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.local_node import ANSWER_SECONDS, NodeReport
from kvorum._programs.local_cluster.local_tls import tls_of
from kvorum._programs.monitoring import placement
from kvorum._programs.monitoring.placement import ClusterState
from kvorum.errors import KvorumError
from kvorum.namespaces import GroupInfo
from kvorumpb.v1 import cluster_pb2


async def look_at(cluster: LocalCluster, reports: Sequence[NodeReport]) -> ClusterState:
    """Ask the best of the nodes that have answered for the namespaces."""
    survey = Survey({one.node.address: one.status for one in reports if one.status is not None})
    try:
        async with _admin(cluster) as admin:
            found = await placement.overview(admin, survey)
    except KvorumError as error:
        return ClusterState(survey, problem=error)
    return ClusterState(survey, overview=found if found and len(found.namespaces) > 1 else None)


def _admin(cluster: LocalCluster) -> ClusterAdmin:
    return ClusterAdmin(security=Security(tls_of(cluster.directory)))


class CatchUp:
    """Compares each replica with what its leader had committed when it was first asked."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._goals: dict[int, int] = {}
        self.applied: dict[str, int] = {}
        """The last known index of each replica that was found to be behind."""

    async def problems(self, reports: Sequence[NodeReport]) -> list[str]:
        """Describe each group besides `default` in which a voter is missing or behind."""
        look = await look_at(self._cluster, reports)
        if look.overview is None:
            return [f"the namespaces are unknown: {look.problem}"] if look.problem else []
        namespaces = [one for one in look.overview.namespaces if one.name != DEFAULT]
        groups = [group for one in namespaces for group in one.groups]
        async with _admin(self._cluster) as admin:
            found = [await self._problem(admin, group) for group in groups]
        return [problem for problem in found if problem]

    async def _problem(self, admin: ClusterAdmin, group: GroupInfo) -> str:
        nodes = {replica.node: replica.address for replica in group.replicas}
        if group.leader not in nodes:
            return f"{group.name} has no leader"
        reference = group_reference(group.id)

        async def ask(node: str) -> cluster_pb2.GetStatusResponse:
            return await admin.status(nodes[node], namespace=reference, timeout=ANSWER_SECONDS)

        try:
            led = await ask(group.leader)
            voters = [one.name for one in led.members if one.kind != cluster_pb2.Member.LEARNER]
            if lost := [name for name in voters if not nodes.get(name)]:
                return f"{group.name} has not rebuilt its replica of {lost[0]}"
            statuses = await gather_or_cancel(map(ask, voters))
        except KvorumError as error:
            return f"{group.name}: {error}"
        if led.role != cluster_pb2.LEADER:
            return f"{group.name} has no leader"
        goal = self._goals.setdefault(group.id, led.commit_index)
        for status in statuses:
            if status.leader != led.name:
                return f"{status.name} does not follow the leader of {group.name}"
            if status.applied_index < goal:
                self.applied[f"{status.name} in {group.name}"] = status.applied_index
                applied = f"{status.applied_index} of {goal} entries"
                return f"{status.name} has applied {applied} of {group.name}"
        return ""
