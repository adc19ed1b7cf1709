"""The replicas of namespaces in the data directories of stopped nodes, for recover.py.

A recovered cluster has one node, so it needs a replica of every group. `best_replicas` compares the
directories of all survivors, and `copy_replica` brings a replica to the recovered node.
"""

import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from kvorum._base.platform.system import sync_directory, sync_path
from kvorum.errors import StorageError
from kvorum_node.raft.types import GroupId, NodeId, Position, node_of
from kvorum_node.storage import layout
from kvorum_node.storage.data_directory import Storage, folder_of_group
from kvorum_node.storage.directory_lock import Reach
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.raft_log import RaftLogStore, stored_members


@dataclass(frozen=True, slots=True)
class StoredReplica:
    """A replica with data."""

    directory: Path
    member: NodeId
    last: Position
    """The position of the last entry in its log."""
    is_alone: bool
    """Whether its group has no other member."""

    @property
    def node(self) -> NodeId:
        return node_of(self.member)


type Replicas = Mapping[GroupId, StoredReplica]


def stored_replicas(directory: Path, storage: Storage) -> Replicas:
    """The replicas of all groups except the default group. Raises StorageError."""
    found: dict[GroupId, StoredReplica] = {}
    for group, member in stored_members(storage.log).items():
        log = RaftLogStore(storage.log, group)
        if last := log.last_index():
            is_alone = log.configurations()[-1][1].members == {member}
            found[group] = StoredReplica(
                directory, member, Position(last, log.term(last)), is_alone
            )
    return found


def best_replicas(survivors: Iterable[Replicas]) -> Replicas:
    """The replica with the newest log for each group. The first one wins a tie."""
    best: dict[GroupId, StoredReplica] = {}
    for replicas in survivors:
        for group, replica in replicas.items():
            last = best.setdefault(group, replica).last
            if (replica.last.term, replica.last.index) > (last.term, last.index):
                best[group] = replica
    return best


def copy_replica(group: GroupId, source: Storage, target: Storage) -> None:
    """Replace the replica of the target. Neither storage may have opened the state of the group.

    The target has an empty log for the group until the last write. After an interruption, the
    replica of the source is therefore still the best one.

    Raises:
        StorageError: a disk is full or has failed.
    """
    assert source.path is not None  # noqa: S101 - both are directories
    assert target.directory is not None  # noqa: S101 - the same
    key, batch = layout.member_key(group), Batch()
    batch.delete_range(Family.LOG, *layout.log_range(group))
    batch.put(Family.LOG, key, source.log.get(Family.LOG, key) or b"")
    target.log.write(batch)
    target.log.sync()
    target.databases.delete_group(group)
    folder = folder_of_group(target.directory.path, group)
    _copy_folder(folder_of_group(source.path, group), folder, target.directory.lock.reach)
    batch = Batch()
    for row, value in source.log.scan(Family.LOG, *layout.log_range(group)):
        batch.put(Family.LOG, row, value)
    target.log.write(batch)
    target.log.sync()


def _copy_folder(source: Path, target: Path, reach: Reach) -> None:
    try:
        copy = shutil.copytree(source, reach(target))
        for path in (*copy.rglob("*"), copy, copy.parent, copy.parent.parent):
            if path.is_dir():
                sync_directory(path)
            else:
                sync_path(path)
    except OSError as error:
        raise StorageError(f"cannot copy {source} to {target}: {error}") from error
