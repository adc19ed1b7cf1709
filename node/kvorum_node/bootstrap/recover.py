"""Restores a cluster whose majority is lost for good, from the data directory of one node.

`examine` reports the content of the directory. `force_new_cluster` creates a new cluster with this
node as its only member.

`force_new_cluster` is the only operation that breaks the guarantees of Raft, on purpose:

- A write that a majority without this node has acknowledged is lost.
- An entry that was never committed can become permanent, although its client got no success.
- If the other nodes still exist, there are two clusters with different data. They have different
  IDs, so that their nodes ignore each other.

`force_new_cluster` can be interrupted at any point and run again. Its order matters:

1. Store the new cluster ID durably. From now on, nodes of the old cluster are ignored. The log
   still has the old members, so this node cannot commit anything alone.
2. Copy the replicas of namespaces that other survivors have and this node lacks, or has only with
   an older log (survivors.py).
3. Apply and compact the log, and skip the revisions of the lost writes. A node that is already the
   only voter has lost no writes, and keeps its history.
4. Write one batch to the log and sync it: a configuration with this node as the only voter, in a
   new term, and no vote. From now on, this node leads alone. A second entry makes this node the
   heir of every group that it has (namespaces/recovery.py). The other groups get no member, so they
   are unavailable instead of empty.
5. With namespaces, apply the log. An older namespace map would make the node delete the copies.

In the opposite order, an interruption could leave a node that leads alone in the old cluster.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from google.protobuf.message import DecodeError

from kvorum import limits
from kvorum._base.network.cluster_identity import are_related
from kvorum.errors import KvorumError
from kvorum_node.bootstrap.survivors import Replicas, best_replicas, copy_replica, stored_replicas
from kvorum_node.group.snapshots.reconciliation import reconcile
from kvorum_node.group.snapshots.revisions import skip_used_revisions
from kvorum_node.machine import Machine, levels
from kvorum_node.machine.commands import format_at
from kvorum_node.namespaces.recovery import name_heir
from kvorum_node.namespaces.view import View
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import (
    DEFAULT_GROUP,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    Index,
    NodeId,
    Position,
    Term,
    node_name,
)
from kvorum_node.storage.data_directory import (
    Identity,
    Storage,
    stored_identity,
)
from kvorum_node.storage.engine import Batch
from kvorum_node.storage.raft_log import RaftLogStore
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.command_pb2 import Command, CommandBatch, SetCatalogue
from kvorumpb.v1.namespace_pb2 import Catalogue


class CannotRecover(KvorumError):
    """A cluster cannot be created from this directory."""

    reason = "CANNOT_RECOVER"


@dataclass(frozen=True, slots=True)
class Survivor:
    """The content of a data directory."""

    identity: Identity
    last: Position
    """The position of the last entry in the log. Survivors are compared by it."""
    hard_state: HardState
    applied: Index
    revision: int
    """The revision of the state at `applied`."""
    configuration: Configuration
    """The last configuration in the log, which is in effect whether it is committed or not."""
    rules: AccessRules
    """The users, roles and tokens after the last entry."""
    namespace_map: View = field(compare=False)
    """The namespaces after the last entry."""
    replicas: Replicas

    @property
    def node(self) -> NodeId:
        return self.identity.node_id

    @property
    def address(self) -> str:
        """The address at which the other members reach the node."""
        return self.configuration.addresses.get(self.node, "")

    @property
    def committed(self) -> Index:
        """The highest index that is known to be committed.

        An applied entry is committed, even if the stored commit index is lower.
        """
        return max(self.hard_state.commit, self.applied)

    @property
    def is_sole_voter(self) -> bool:
        """Whether the node can already commit entries alone."""
        return self.configuration.all_voters == {self.node}

    @property
    def is_embedded(self) -> bool:
        """Whether the directory is the store of a program: a single node without an address."""
        return self.is_sole_voter and not self.address


def examine(path: Path) -> Survivor:
    """Return the content of the directory. Like a start of the node, this checks the whole log.

    Raises:
        CannotRecover: there is no node in the directory.
        DataDirectoryInUse: a node is running with the directory.
        StorageError: the log or the state is damaged.
    """
    with opened(path) as (_, _, survivor):
        return survivor


def gather(path: Path, survivor: Survivor, others: Sequence[Path]) -> Replicas:
    """The best replica of each group of the survivor's namespace map. Lost groups are missing.

    Args:
        path: the directory of the survivor.
        others: the directories of other stopped nodes.

    Raises:
        As `examine`; CannotRecover also if a directory belongs to another cluster.
    """
    found = [survivor.replicas]
    for other in others:
        identity = _identity(other)
        if not are_related(identity.cluster_id, survivor.identity.cluster_id):
            raise CannotRecover(f"{other} belongs to {identity}, and {path} to another cluster")
        with closing(Storage.open(other, identity)) as storage:
            found.append(stored_replicas(other, storage))
    best = best_replicas(found)
    return {group: best[group] for group in survivor.namespace_map.groups if group in best}


def force_new_cluster(path: Path, *, address: str = "", others: Sequence[Path] = ()) -> Survivor:
    """Make the node the only member of a new cluster. It keeps all writes in its log.

    Args:
        address: host:port at which others will reach the node. If empty, the node keeps its
            address. A store that was embedded in a program has no address.
        others: see `gather`. They are not changed.

    Returns the new content of the directory.

    Raises:
        As `gather`; CannotRecover also if the node is not a member of its cluster, or would have
            no address.
    """
    with opened(path) as (storage, _, survivor):
        node = survivor.node
        if node not in survivor.configuration.members:
            raise CannotRecover(
                f"{node_name(node)} is not a member of its cluster: it was removed, or has never"
                " received the list of members. Use another node, or restore a backup"
            )
        address = address or survivor.address
        if not address:
            raise CannotRecover(
                f"{path} is a store that was embedded in a program, and has no address: set one"
                " with --advertise HOST:PORT"
            )
        best = gather(path, survivor, others)
        storage.replace_identity(survivor.identity.in_new_cluster())
    with opened(path) as (storage, log, _):  # an open storage keeps its old identity
        for group, replica in best.items():
            if replica.directory != path:
                with closing(Storage.open(replica.directory, None)) as source:
                    copy_replica(group, source, storage)
                storage.state_of(group)  # raises the format of the directory
        if survivor.last.index and not survivor.is_sole_voter:
            _skip_lost_revisions(storage, log)
        _lead_alone(storage, log, survivor, address, _recovered_map(survivor, best))
    return examine(path)


def _skip_lost_revisions(storage: Storage, log: RaftLogStore) -> None:
    """Compact the log, and then skip the revisions that the lost writes may have used.

    No log entry records the skip, so new members must get a snapshot instead of the log.
    """
    last, batch, before = log.last_index(), Batch(), log.hard_state()
    machine = _apply_log(storage, log, last)
    log.save_hard_state(batch, HardState(before.term, before.vote, last))
    log.cut(batch, last)
    storage.log.write(batch)
    storage.log.sync()
    skip_used_revisions(machine)
    storage.state.sync()


def _apply_log(storage: Storage, log: RaftLogStore, through: Index) -> Machine:
    """Apply the entries durably."""
    machine = Machine(storage.state, DEFAULT_GROUP)
    while machine.applied < through:
        machine.apply(log.entries(Index(machine.applied + 1), Index(through + 1), limits.MIB))
    storage.state.sync()
    return machine


def _lead_alone(
    storage: Storage, log: RaftLogStore, survivor: Survivor, address: str, namespace_map: Catalogue
) -> None:
    alone = Configuration(
        voters=frozenset({survivor.node}),
        addresses={survivor.node: address},
        last_id=survivor.configuration.last_id,
    )
    term = Term(max(survivor.hard_state.term, survivor.last.term) + 1)
    entries = [Entry(Index(survivor.last.index + 1), term, EntryKind.CONFIGURATION, alone.encode())]
    commit, before = max(survivor.applied, log.hard_state().commit), survivor.namespace_map.message
    if namespace_map != before:
        namespace_map.version += 1
        command = SetCatalogue(
            previous_version=before.version, catalogue=namespace_map.SerializeToString()
        )
        commands = CommandBatch(format=format_at(levels.OLDEST))
        commands.commands.append(Command(set_catalogue=command))
        commit = Index(survivor.last.index + 2)
        entries.append(Entry(commit, term, EntryKind.COMMANDS, commands.SerializeToString()))
    batch = Batch()
    log.append(batch, entries)
    log.save_hard_state(batch, HardState(term, None, commit))
    storage.log.write(batch)
    storage.log.sync()
    if survivor.namespace_map.groups:
        _apply_log(storage, log, commit)


def _recovered_map(survivor: Survivor, best: Replicas) -> Catalogue:
    namespace_map = Catalogue()
    namespace_map.CopyFrom(survivor.namespace_map.message)
    del namespace_map.nodes[:], namespace_map.restores[:]
    for entry in (entry for namespace in namespace_map.namespaces for entry in namespace.groups):
        group = GroupId(entry.id)
        replica, members = best.get(group), survivor.namespace_map.groups[group].members
        if replica is None:
            del entry.active[:], entry.joining[:], entry.leaving[:]
            entry.replaced = entry.preferred_leader = 0
        elif not (
            replica.node == survivor.node and replica.is_alone and members == (replica.member,)
        ):
            name_heir(entry, survivor.node)
    return namespace_map


def _identity(path: Path) -> Identity:
    identity = stored_identity(path)
    if identity is None:
        raise CannotRecover(f"{path} has no data of a node")
    return identity


@contextmanager
def opened(path: Path) -> Iterator[tuple[Storage, RaftLogStore, Survivor]]:
    """Open the directory of a stopped node. An interrupted snapshot is completed or discarded."""
    identity = _identity(path)
    storage = Storage.open(path, identity)
    try:
        log = RaftLogStore(storage.log, DEFAULT_GROUP)
        machine = Machine(storage.state, DEFAULT_GROUP)
        reconcile(log, machine)
        last = log.last_index()
        rules, namespace_map = _last_documents(log, machine)
        survivor = Survivor(
            identity=identity,
            last=Position(last, log.term(last)),
            hard_state=log.hard_state(),
            applied=machine.applied,
            revision=machine.revision,
            configuration=log.configurations()[-1][1],
            rules=rules,
            namespace_map=View(namespace_map.SerializeToString()),
            replicas=stored_replicas(path, storage),
        )
        yield storage, log, survivor
    finally:
        storage.close()


def _last_documents(log: RaftLogStore, machine: Machine) -> tuple[AccessRules, Catalogue]:
    """Return the access rules and the namespace map as they are after the last log entry.

    After a crash, their newest changes are only in the log and not in the state.
    """
    rules = AccessRules.FromString(machine.rules)
    namespace_map = Catalogue.FromString(machine.namespace_map)
    index, end = Index(machine.applied + 1), Index(log.last_index() + 1)
    while index < end:
        entries = log.entries(index, end, limits.MIB)
        index = Index(index + len(entries))
        for entry in entries:
            if entry.kind is not EntryKind.COMMANDS:
                continue
            with suppress(DecodeError):  # the node reports such an entry when it applies it
                for command in CommandBatch.FromString(entry.data).commands:
                    change = command.set_access
                    if command.HasField("set_access") and change.previous_version == rules.version:
                        rules = AccessRules.FromString(change.rules)
                    new = command.set_catalogue
                    if new.catalogue and new.previous_version == namespace_map.version:
                        namespace_map = Catalogue.FromString(new.catalogue)
    return rules, namespace_map
