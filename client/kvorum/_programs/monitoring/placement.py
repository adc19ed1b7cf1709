"""The health of namespaces, and the replicas and leaders of each node."""

from collections import defaultdict
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING

from kvorum._base.protocol.namespaces import DEFAULT, partition_of
from kvorum.errors import CrossPartition, KvorumError, NamespaceNotFound, PermissionDenied

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import ClusterAdmin, Survey
    from kvorum.namespaces import GroupInfo, NamespaceInfo, Overview


class Health(IntEnum):
    """The state of a group, from good to bad."""

    HEALTHY = 0
    MOVING = 1
    TOO_FEW_REPLICAS = 2
    NO_LEADER = 3

    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


@dataclass(slots=True)
class NodeLoad:
    """The groups of one node."""

    replicas: int = 0
    leaders: int = 0


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The nodes and the namespaces of a cluster at one time."""

    survey: Survey
    group: str = ""
    """The group that the roles and log positions of the survey describe; empty for `default`."""
    overview: Overview | None = None
    """None if the cluster has only `default`, or if there is a `problem`."""
    problem: KvorumError | None = None


async def look(admin: ClusterAdmin, namespace: str, *, timeout: float) -> ClusterState:
    """Ask the nodes. For a partitioned namespace, the survey describes its first partition.

    Raises NamespaceNotFound. All other errors are part of the result.
    """
    group = "" if namespace == DEFAULT else namespace
    survey = await admin.survey(timeout=timeout, namespace=group)
    if isinstance(survey.refusal, CrossPartition):
        group = f"{namespace}/0"
        survey = await admin.survey(timeout=timeout, namespace=group)
    if isinstance(survey.refusal, NamespaceNotFound):
        raise survey.refusal
    try:
        found = await overview(admin, survey)
    except KvorumError as error:
        return ClusterState(survey, group, problem=error)
    has_others = found is not None and any(one.name != DEFAULT for one in found.namespaces)
    return ClusterState(survey, group, found if has_others else None)


async def overview(admin: ClusterAdmin, survey: Survey) -> Overview | None:
    """Ask the best node of a survey. None if there is none."""
    for address, outcome in survey.outcomes.items():
        if isinstance(outcome, KvorumError):
            # The user may have permissions in other namespaces.
            if outcome is survey.refusal and isinstance(outcome, PermissionDenied):
                return await admin.overview(address)
        elif outcome is survey.best:
            return await admin.overview(address)
    return None


def group_of(key: bytes, namespace: NamespaceInfo) -> GroupInfo:
    return namespace.groups[partition_of(key, len(namespace.groups))]


def is_embedded(overview: Overview) -> bool:
    """The only node of an embedded store has no address."""
    return [node.address for node in overview.nodes] == [""]


def replicas_of(namespace: NamespaceInfo, overview: Overview) -> str:
    """Return how many replicas a namespace has, such as "3" or "1 of 3". Empty: on all nodes."""
    if is_embedded(overview):
        return "1"
    if lacks_replicas(namespace):
        return f"{_fewest_replicas(namespace)} of {namespace.replicas}"
    return str(namespace.replicas or "")


def lacks_replicas(namespace: NamespaceInfo) -> bool:
    """Whether a group has fewer replicas than its setting, as in a cluster with few nodes."""
    return _fewest_replicas(namespace) < namespace.replicas


def _fewest_replicas(namespace: NamespaceInfo) -> int:
    return min(sum(one.state != "joining" for one in group.replicas) for group in namespace.groups)


def health_of(group: GroupInfo, namespace: NamespaceInfo, overview: Overview) -> Health:
    """Only administrators get the nodes. For other users, all nodes count as up."""
    up = {node.name for node in overview.nodes if node.up}
    holders = {one.node for one in group.replicas if one.state != "joining"}
    working = len(holders & up if overview.nodes else holders)
    # A cluster with few nodes has one replica on each of them, as `default` always has.
    possible = len(overview.nodes) or working
    if group.leader is None:
        return Health.NO_LEADER
    if working < min(namespace.replicas or len(group.replicas), possible):
        return Health.TOO_FEW_REPLICAS
    is_moving = any(replica.state != "active" for replica in group.replicas)
    return Health.MOVING if is_moving else Health.HEALTHY


def worst_health(namespace: NamespaceInfo, overview: Overview) -> Health:
    return max(health_of(group, namespace, overview) for group in namespace.groups)


def size_of(namespace: NamespaceInfo) -> int | None:
    """Only leaders report sizes, so the size is unknown while a group has none."""
    return namespace.size_bytes if all(group.leader for group in namespace.groups) else None


def groups_by_health(overview: Overview) -> dict[Health, list[str]]:
    """Return the names of the groups that are not healthy, the worst ones first."""
    found: defaultdict[Health, list[str]] = defaultdict(list)
    for namespace in overview.namespaces:
        for group in namespace.groups:
            found[health_of(group, namespace, overview)].append(group.name)
    return {health: found[health] for health in reversed(Health) if health and health in found}


def loads(overview: Overview) -> dict[str, NodeLoad]:
    """Return the load of each node by its name, including `default`."""
    found: defaultdict[str, NodeLoad] = defaultdict(NodeLoad)
    for namespace in overview.namespaces:
        for group in namespace.groups:
            for replica in group.replicas:
                found[replica.node].replicas += 1
                found[replica.node].leaders += replica.node == group.leader
    return dict(found)
