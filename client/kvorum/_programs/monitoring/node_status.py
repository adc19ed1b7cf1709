"""Roles, lag, alarms and warnings in the status of nodes. None is a node that does not answer."""

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from kvorumpb.v1 import cluster_pb2

COUNTERS: Final = ("term", "last_index", "commit_index", "applied_index", "revision")
"""Fields of GetStatusResponse."""


def role(status: cluster_pb2.GetStatusResponse | None) -> str | None:
    """Return `leader`, `follower`, `pre-candidate` and so on, or None without a status."""
    if status is None:
        return None
    from kvorumpb.v1 import cluster_pb2  # noqa: PLC0415 - loaded already if there is a status

    if status.role == cluster_pb2.ROLE_UNSPECIFIED:  # in the namespace that was asked for
        return "no replica"
    return cluster_pb2.Role.Name(status.role).lower().replace("_", "-")


def kind(member: cluster_pb2.Member) -> str:
    """Return `voter`, `learner`, or `leaving` for a voter whose removal is not complete."""
    from kvorumpb.v1 import cluster_pb2  # noqa: PLC0415 - loaded already if there is a member

    name = cluster_pb2.Member.Kind.Name(member.kind).lower()
    return "leaving" if name == "outgoing" else name


def lag(member: cluster_pb2.Member, leader: cluster_pb2.GetStatusResponse) -> int:
    """Return how many entries of the leader's log are not yet confirmed by the member."""
    return max(0, leader.last_index - member.match_index)


def counters(status: cluster_pb2.GetStatusResponse | None) -> dict[str, int | None]:
    """Return the term, log positions and revision, with their names in the protocol."""
    return {name: None if status is None else getattr(status, name) for name in COUNTERS}


def alarms(statuses: Iterable[cluster_pb2.GetStatusResponse | None]) -> list[str]:
    """Return all alarms without duplicates. The leader also reports the alarms of other nodes."""
    found = {
        (alarm.node, alarm.kind): alarm.message
        for status in statuses
        if status is not None
        for alarm in status.alarms
    }
    return [found[key] for key in sorted(found)]


def problems(statuses: Iterable[cluster_pb2.GetStatusResponse | None]) -> list[dict[str, str]]:
    """Return the `node`, `kind` and `message` of the problems that the nodes have found."""
    found = {
        (one.node, one.kind, one.message)
        for status in statuses
        if status
        for one in status.problems
    }
    return [{"node": node, "kind": kind, "message": text} for node, kind, text in sorted(found)]


def loads(statuses: Collection[cluster_pb2.GetStatusResponse]) -> dict[str, float]:
    """Return the load of each node, from 0 to 1.

    An overloaded node may not answer in time. Its load is then taken from the status of a peer.
    """
    found: dict[str, float] = {}
    for status in statuses:
        for name, load in status.activity.node_loads.items():
            if name == status.name or name not in found:
                found[name] = round(load, 2)
    return dict(sorted(found.items()))


def security_warnings(
    statuses: Iterable[cluster_pb2.GetStatusResponse | None],
) -> list[str]:
    """Return warnings about insecure settings and expiring certificates."""
    return sorted(
        {warning for status in statuses if status for warning in status.security_warnings}
    )


def feature_level(status: cluster_pb2.GetStatusResponse | None) -> dict[str, Any]:
    """Return the feature level, with the names in the protocol."""
    return {
        "feature_level": status and status.feature_level,
        "supported_feature_level": status and status.supported_feature_level,
        "feature_level_obstacles": status and list(status.feature_level_obstacles),
    }


def stalled(status: cluster_pb2.GetStatusResponse) -> list[str]:
    """Return the members that answer, but do not store entries. Only the leader reports them."""
    return [member.name for member in status.members if member.stalled]


def space(status: cluster_pb2.GetStatusResponse | None) -> dict[str, Any]:
    """Return history, disk usage and alarms, with their names in the protocol."""
    names = (
        *("oldest_revision", "log_time_ms", "store_bytes", "quota_bytes", "min_free_bytes"),
        *("open_files", "max_open_files", "max_connections"),
    )
    facts = {name: None if status is None else getattr(status, name) for name in names}
    return {
        **facts,
        "free_bytes": None if status is None else free_bytes(status),
        "alarms": None if status is None else alarms([status]),
        "security_warnings": None if status is None else security_warnings([status]),
    }


def free_bytes(status: cluster_pb2.GetStatusResponse) -> int | None:
    """Return the free space on the disk, or None if the node has not measured it yet."""
    return status.free_bytes if status.HasField("free_bytes") else None
