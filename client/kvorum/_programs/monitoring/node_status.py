"""Roles, lag, alarms and warnings in the status of nodes. None is a node that does not answer."""

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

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


class AlarmAdvice(NamedTuple):
    """An alarm for people. The texts have no final period."""

    refuses_writes: bool
    effect: str
    text: str


def alarm_advice(statuses: Iterable[cluster_pb2.GetStatusResponse | None]) -> list[AlarmAdvice]:
    """Describe each alarm with its effect and its remedy. Only a leader knows the effect."""
    found = [alarm for status in statuses if status is not None for alarm in status.alarms]
    refuses = not any(alarm.majority_has_room for alarm in found)
    advice = []
    for _, alarm in sorted({(alarm.node, alarm.kind): alarm for alarm in found}.items()):
        if alarm.by_other_files:
            remedy = "Move the other files, or enlarge the disk"
        else:
            more = "raise quota_bytes" if alarm.kind == alarm.QUOTA else "enlarge the disk"
            remedy = (
                f"Delete data that you do not need (see `kvorum usage`), or {more}. If you have set"
                " a history, also run `kvorum compact`"
            )
        if refuses:
            effect, end = "writes are refused", "Writes continue when there is enough space"
        else:
            effect = f"{alarm.node} has no room"
            end = "The other nodes accept writes, and this one recovers when it has room"
        advice.append(AlarmAdvice(refuses, effect, f"{alarm.message}. {remedy}. {end}"))
    return advice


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


def history_seconds(status: cluster_pb2.GetStatusResponse) -> float | None:
    """Return how far back the history goes, or None if the node does not tell it."""
    return status.history_ms / 1000 if status.HasField("history_ms") else None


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
        "history_seconds": None if status is None else history_seconds(status),
        "alarms": None if status is None else alarms([status]),
        "security_warnings": None if status is None else security_warnings([status]),
    }


def free_bytes(status: cluster_pb2.GetStatusResponse) -> int | None:
    """Return the free space on the disk, or None if the node has not measured it yet."""
    return status.free_bytes if status.HasField("free_bytes") else None
