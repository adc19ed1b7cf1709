"""The answer to GetStatus: the figures of a node, and those of one group on it."""

from typing import Final

from kvorum._base.version import installed_version
from kvorum.errors import StorageError
from kvorum_node.access.authorizer import Caller
from kvorum_node.node import Node
from kvorum_node.observability import descriptors
from kvorum_node.observability.security_status import SecurityStatus
from kvorum_node.observability.transfers import transfers_of
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, NodeId, node_name, node_of
from kvorum_node.replica import Replica
from kvorum_node.stats import Histogram
from kvorum_node.storage.file_budget import FileBudget
from kvorumpb.v1 import cluster_pb2

Status = cluster_pb2.GetStatusResponse

_OF_ALL_NAMESPACES: Final = (
    "store_bytes",
    "free_bytes",
    "activity",
    "open_files",
    "max_open_files",
)
"""The fields that are hidden from users who are not administrators, because they would show how
large and how busy other namespaces are."""


def status_of(
    node: Node, group: GroupId, security: SecurityStatus, caller: Caller | None
) -> Status:
    """Return the status of the node and of a group, which must be in the node's namespace map."""
    replica = node.replicas.get(group)
    if replica is not None and (group == DEFAULT_GROUP or replica.group.raft.configuration.members):
        status = _of_replica(replica)
    else:
        status = _from_namespace_map(node, group)
    status.MergeFrom(_of_node(node, security))
    is_user = caller is not None and not caller.allowed.is_administrator
    view = node.namespace_map.current
    is_restricted = is_user and view.has_had_groups
    for led, one in node.replicas.items():
        if led == group or not is_restricted:
            status.transfers.extend(transfers_of(one.group, view.name_of(led)))
    if is_restricted:
        for field in _OF_ALL_NAMESPACES:
            status.ClearField(field)
        for transfer in status.transfers:
            if transfer.cause:  # the reason can contain the free space of a disk
                transfer.reason = "only administrators see the reason"
    return status


def _of_node(node: Node, security: SecurityStatus) -> Status:
    monitor, level = node.space_monitor, node.replica.feature_level
    return Status(
        name=str(node),
        cluster_id=node.cluster_id,
        version=installed_version(),
        store_bytes=monitor.space.store_bytes,
        quota_bytes=monitor.bounds.quota_bytes,
        free_bytes=monitor.space.free_bytes,
        min_free_bytes=monitor.bounds.min_free_bytes,
        activity=_activity(node),
        open_files=descriptors.open_files(),
        max_open_files=FileBudget.current().limit,
        max_connections=node.max_connections,
        security_warnings=security.warnings().values(),
        problems=node.problems,
        feature_level=level.current,
        supported_feature_level=level.own.supported,
        feature_level_obstacles=level.obstacles(),
    )


def _of_replica(replica: Replica) -> Status:
    group = replica.group
    raft = group.raft
    return Status(
        role=group.role,
        term=raft.term,
        leader="" if raft.leader is None else node_name(raft.leader),
        first_index=raft.log.first_index,
        last_index=raft.log.last_index,
        last_term=raft.log.term(raft.log.last_index),
        commit_index=raft.log.committed,
        applied_index=group.machine.applied,
        revision=group.machine.revision,
        log_bytes=group.log.log_bytes(),
        members=[_member(replica, one) for one in sorted(raft.configuration.members, key=node_of)],
        members_changing=raft.members_are_changing,
        oldest_revision=group.machine.oldest_revision,
        log_time_ms=group.machine.log_time_ms,
        alarms=replica.alarms,
        watches=replica.watches.count,
        history_ms=_history_ms(replica),
    )


def _history_ms(replica: Replica) -> int | None:
    try:
        return round(replica.housekeeper.history_seconds() * 1000)
    except StorageError:  # The status must also describe a node with damaged data.
        return None


def _from_namespace_map(node: Node, group: GroupId) -> Status:
    """What a node without a replica knows about a group: enough to find the nodes that have one."""
    term, leader = node.router.leader_of(group)
    placed = node.namespace_map.current.groups[group]
    addresses = node.replica.group.addresses
    return Status(
        term=term,
        leader="" if leader is None else node_name(leader),
        members=[
            cluster_pb2.Member(
                name=node_name(member),
                address=addresses[node_of(member)],
                kind=(
                    cluster_pb2.Member.LEARNER
                    if member in placed.entry.joining
                    else cluster_pb2.Member.VOTER
                ),
                joining=member in placed.entry.joining,
            )
            for member in sorted(placed.members, key=node_of)
            if node_of(member) in addresses
        ],
        members_changing=bool(placed.entry.joining or placed.entry.leaving),
        alarms=node.space_monitor.alarms,
    )


def _member(replica: Replica, member: NodeId) -> cluster_pb2.Member:
    raft = replica.group.raft
    configuration = raft.configuration
    described = cluster_pb2.Member(
        name=node_name(member),
        address=replica.group.addresses.get(member, ""),
        kind=_kind(configuration, member),
        joining=member in configuration.joining,
    )
    if isinstance(raft.role, Leader):
        if member == raft.node:
            described.match_index = raft.log.stable_index
            described.active = True
        else:
            progress = raft.role.progress[member]
            described.match_index = progress.match
            described.active = progress.is_alive
            described.stalled = member in replica.group.stalled.members
    return described


def _activity(node: Node) -> cluster_pb2.Activity:
    stats, reports = node.stats, node.reports
    reads, writes = stats.reads, stats.writes
    return cluster_pb2.Activity(
        uptime_ms=round(stats.uptime_seconds * 1000),
        reads=reads.count,
        writes=writes.count,
        failures=reads.node_failures + writes.node_failures,
        changes_told=stats.revisions_sent,
        read_latency=_latencies(reads.seconds),
        write_latency=_latencies(writes.seconds),
        sync_latency=_latencies(stats.sync),
        apply_latency=_latencies(stats.apply),
        node_loads={node_name(one): node.load(one) for one in reports.heard if reports.is_up(one)},
    )


def _latencies(histogram: Histogram) -> cluster_pb2.Latencies:
    return cluster_pb2.Latencies(
        bounds_seconds=histogram.bounds,
        counts=histogram.counts,
        count=histogram.count,
        sum_seconds=histogram.total,
    )


def _kind(configuration: Configuration, node: NodeId) -> cluster_pb2.Member.Kind.ValueType:
    if node in configuration.voters:
        return cluster_pb2.Member.VOTER
    if node in configuration.outgoing:
        return cluster_pb2.Member.OUTGOING
    return cluster_pb2.Member.LEARNER
