"""Creates a cluster offline, in an empty directory: an empty one, or one from a snapshot.

    begin      creates the only member of a new, empty cluster (`kvorum init`)
    restore    does the same with the state in a snapshot file (`kvorum snapshot restore`)

The new cluster has an ID of its own, so nodes of other clusters ignore its messages. More nodes can
join it as they join any cluster.

1. The directory is locked, and marked as unfinished (storage/data_directory.py).
2. The state is written and synced. It is then read again and compared with the file. The files of a
   checkpoint also contain rows that belong to the node that has saved them. These rows are deleted.
3. The log is written and synced. It begins after the state, and has this node as its only member.
4. The steps 2 and 3 are repeated for each group of the other namespaces. The namespace map lists
   exactly these groups, with their old IDs and with this node as their only member.
5. The mark is renamed to the identity file. Only now can a node start from the directory.

If a step fails, the directory is cleared. After a crash, no node starts from it.

Rules for a restored cluster: its history differs from that of the old cluster. The old cluster may
have assigned the next revisions to other changes, and clients may know them. Therefore, the new
cluster skips them (group/snapshots/revisions.py), and has no earlier history. If a client uses a
revision of the old cluster in a watch, a read, a cursor or a check, it gets an error or a failed
check, but never other data.

The log index continues, because the stored results of clients depend on it: a write that a client
retries is still applied once. Log time continues as well. The first leader moves it forward to its
wall clock, so records that have expired since the snapshot are absent. On request, a wrong log time
is corrected before that (clock_reset.py).
"""

from dataclasses import dataclass, field, replace
from pathlib import Path

from kvorum._base.protocol.snapshot_file import FILES, Section, SnapshotFile, format_of
from kvorum.errors import InvalidArgument
from kvorum_node.bootstrap import clock_reset
from kvorum_node.group.snapshots.adoption import (
    begin_log,
    enable_access_control,
    store_namespace_map,
)
from kvorum_node.group.snapshots.check import (
    Report,
    check_written_files,
    check_written_rows,
    compare_position,
    decode_files,
)
from kvorum_node.group.snapshots.revisions import skip_used_revisions
from kvorum_node.machine import Machine, SnapshotDamaged
from kvorum_node.machine.snapshot import MAX_UNSYNCED_BYTES
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import DEFAULT_GROUP, Entry, GroupId, Index, NodeId, Position, Term
from kvorum_node.storage import layout
from kvorum_node.storage.checkpoint import CheckpointWriter
from kvorum_node.storage.data_directory import Identity, Storage, successor
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.raft_log import RaftLogStore
from kvorum_node.storage.state_database import DatabaseId, FileWriter
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.cluster_pb2 import BackupHeader
from kvorumpb.v1.namespace_pb2 import Catalogue


@dataclass(frozen=True, slots=True)
class Founded:
    """A new cluster."""

    identity: Identity
    address: str
    """The address of the only member."""
    last: Position = Position(Index(0), Term(0))  # noqa: RUF009 - it is immutable
    """The position after which the log begins."""
    revision: int = 0
    rules: AccessRules = field(default_factory=AccessRules)
    """The users, roles and tokens."""
    missing: tuple[str, ...] = ()
    """The namespaces that the old cluster had, and that the file does not contain."""


def begin(path: Path, *, node: NodeId, address: str, access_control: bool = False) -> Founded:
    """Create a new, empty cluster whose only member has this directory.

    Args:
        address: host:port at which others will reach the node.
        access_control: whether the cluster begins with access control enabled.

    Raises:
        DataDirectoryInUse: another process has locked the directory.
        StorageError: the directory is not empty, or cannot be written.
    """
    founded = Founded(Identity.single(node), address)
    with Storage.create(path, founded.identity) as storage:
        log, batch = RaftLogStore(storage.log, DEFAULT_GROUP), Batch()
        if access_control:
            # The rules are in no log entry. The log therefore begins after a first entry, so that
            # other members receive the state as a snapshot.
            Machine(storage.state, DEFAULT_GROUP).apply([Entry(Index(1), Term(1))])
            rules = enable_access_control(storage.state)
            storage.state.sync()
            last = begin_log(batch, log, BackupHeader(index=1, term=1), node, address)
            founded = replace(founded, last=last, rules=rules)
        else:
            log.bootstrap(batch, Configuration.of({node: address}))
        _write_log(storage, batch)
    return founded


def restore(
    path: Path,
    file: SnapshotFile,
    *,
    node: NodeId,
    address: str,
    written: Report,
    checked: Report,
    access_control: bool = False,
    first_revision: int = 0,
    reset_clock: bool = False,
) -> Founded:
    """Create a new cluster with the state in the file. Its only member has this directory.

    Args:
        address: host:port at which others will reach the node. Empty for an embedded store.
        written: called with the number of bytes of the file that were written.
        checked: called with the number of bytes that were read again and compared. In format 2,
            this is an estimate.
        access_control: enable access control, even if it is disabled in the file.
        first_revision: the revision at which all groups continue. 0 selects it by the time.
        reset_clock: move the log time of all groups to the real time.

    Raises:
        SnapshotFileDamaged: the file is incomplete or damaged.
        InvalidArgument: the file has only a namespace other than `default`, or `first_revision` is
            too low.
        DataDirectoryInUse, StorageError: as `begin`.
    """
    if file.sections[0].group != DEFAULT_GROUP:
        name = file.sections[0].namespace.name
        raise InvalidArgument(
            f"the file has only the namespace {name!r}, and no cluster. Restore it into a running"
            f" cluster with `kvorum namespace restore {name} FILE`"
        )
    identity = Identity(successor(file.header.cluster_id), node)

    def write_files(writer: CheckpointWriter) -> None:
        _write_files(file, writer, written, checked)

    def adopt(engine: Engine) -> Machine:
        skip_used_revisions(_adopt(engine, file, written, checked), first=first_revision)
        if reset_clock:
            for _ in clock_reset.reset_clock(engine, file.header):
                written(file.bytes_read)  # The caller may cancel the restore here.
        engine.sync()
        return Machine(engine, DEFAULT_GROUP)

    has_files = format_of(file.header) == FILES
    with Storage.create(path, identity, write_files if has_files else None) as storage:
        sections = file.read_sections()
        machine = adopt(storage.state)
        last = _begin_group(storage, next(sections), node, address)
        for section in sections:
            database = DatabaseId(GroupId(section.group), 0)
            if format_of(section.header) == FILES:
                _write_files(file, storage.databases.receive(database, 0), written, checked)
            adopt(storage.databases.open(database))
            _begin_group(storage, section, node, "")
        old = Catalogue.FromString(machine.namespace_map)
        if old.version:
            store_namespace_map(storage.state, _namespace_map_of(file, old, node))
        rules = AccessRules.FromString(machine.rules)
        if access_control:
            rules = enable_access_control(storage.state)
        storage.state.sync()
        restored = {section.namespace.name for section in file.sections}
        missing = tuple(one.name for one in old.namespaces if one.name not in restored)
        return Founded(identity, address, last, machine.revision, rules, missing)


def _adopt(engine: Engine, file: SnapshotFile, written: Report, checked: Report) -> Machine:
    """Complete the current state of the file. In format 2, the engine already has its files."""
    machine = Machine(engine, DEFAULT_GROUP)
    if format_of(file.header) == FILES:
        compare_position(file, machine)
        machine.forget_origin()
    else:
        _write_rows(engine, machine, file, written)
        for done in check_written_rows(file, machine):
            checked(done)
    return machine


def _begin_group(storage: Storage, section: Section, node: NodeId, address: str) -> Position:
    group, batch = GroupId(section.group), Batch()
    if group != DEFAULT_GROUP:
        key = layout.member_key(group)
        batch.put(Family.LOG, key, layout.encode_number(key, node))
    last = begin_log(batch, RaftLogStore(storage.log, group), section.header, node, address)
    _write_log(storage, batch)
    return last


def _namespace_map_of(file: SnapshotFile, old: Catalogue, node: NodeId) -> Catalogue:
    """The settings of `default` and the namespaces in the file, without the old placement."""
    namespace_map = Catalogue(
        version=old.version + 1,
        last_group=old.last_group,
        namespaces=[namespace for namespace in old.namespaces if not namespace.groups],
    )
    for section in file.sections[1:]:
        saved = section.namespace
        if section.partition == 0:
            namespace_map.namespaces.add(
                name=saved.name, settings=saved.settings, partitions=saved.partitions
            )
        namespace_map.namespaces[-1].groups.add(
            id=section.group, active=[node], preferred_leader=node
        )
    return namespace_map


def _write_files(file: SnapshotFile, writer: FileWriter, written: Report, checked: Report) -> None:
    """Write the checkpoint in the file, and let RocksDB read all of it."""
    decode_files(file, writer.write, writer.finish, written)
    for done in check_written_files(file, writer.path):
        checked(done)


def _write_rows(engine: Engine, machine: Machine, file: SnapshotFile, written: Report) -> None:
    """Write the state in the file to the disk, and install it as the current state."""
    index = Index(file.header.index)
    staging = machine.stage_snapshot()
    try:
        for chunk in file.chunks():
            staging.write(chunk)
            if staging.unsynced_bytes >= MAX_UNSYNCED_BYTES:
                engine.sync()
                staging.synced()
            written(file.bytes_read)
        staging.finish(index)
    except SnapshotDamaged as error:
        raise file.damaged(str(error)) from error
    engine.sync()
    machine.install(index)
    engine.sync()


def _write_log(storage: Storage, batch: Batch) -> None:
    storage.log.write(batch)
    storage.log.sync()
