"""Prepares a state for a new history: that of a restored or a recovered group."""

from kvorum_node.group.snapshots.check import current_space
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import HardState, Index, NodeId, Position, Term
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.raft_log import RaftLogStore
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.cluster_pb2 import BackupHeader
from kvorumpb.v1.namespace_pb2 import Catalogue


def begin_log(
    batch: Batch, log: RaftLogStore, header: BackupHeader, member: NodeId, address: str = ""
) -> Position:
    """Let a new log with one member begin after the state of a backup, and return that position.

    The log lacks the entries before it, so further members receive the state as a snapshot.
    """
    last = Position(Index(header.index), Term(header.term))
    log.restore(batch, last, Configuration.of({member: address}))
    log.save_hard_state(batch, HardState(last.term, None, last.index))
    return last


def store_namespace_map(engine: Engine, namespace_map: Catalogue) -> None:
    """Replace the namespace map of a state that no node uses yet."""
    key, batch = layout.meta_key(current_space(engine), layout.META_CATALOGUE), Batch()
    batch.put(Family.META, key, namespace_map.SerializeToString())
    engine.write(batch)


def enable_access_control(engine: Engine) -> AccessRules:
    """Enable access control in a state that no node uses yet, and return its new rules."""
    key, batch = layout.meta_key(current_space(engine), layout.META_ACCESS), Batch()
    rules = AccessRules.FromString(engine.get(Family.META, key) or b"")
    rules.version += 1
    rules.enabled = True
    batch.put(Family.META, key, rules.SerializeToString())
    engine.write(batch)
    return rules


def _has_had_leases(engine: Engine) -> bool:
    """Whether the state or its history may refer to key leases, which need feature level 6."""
    return engine.get(Family.LEASE, current_space(engine).prefix + layout.LEASE_COUNT) is not None


def forget_cluster(engine: Engine) -> None:
    """Delete what a state knows about its cluster: users, namespace map, feature level and clients.

    A state that has had leases keeps its level.
    """
    space, batch = current_space(engine), Batch()
    names = [layout.META_ACCESS, layout.META_CATALOGUE]
    if not _has_had_leases(engine):
        names.append(layout.META_FEATURE_LEVEL)
    for name in names:
        batch.delete(Family.META, layout.meta_key(space, name))
    batch.delete_range(Family.CLIENT, *space.range)
    engine.write(batch)
