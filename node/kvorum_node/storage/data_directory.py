"""The data directory of a node: its identity, its lock and its engines.

    LOCK          locked (flock) while the directory is open; contains the pid of the process
    kvorum.json   the identity (format, cluster, node, directory), and the known peers
    CORRUPT       exists if the state was found corrupt. Contains the reason why the directory
                  cannot be opened any more
    sharing/      sockets and locks of programs that share the directory: see sharing_folder.py
    log/          the engine of the Raft log
    state/ ...    the state databases of the groups: see state_folders.py

The creation can be interrupted at any point, and the next start completes it:

    LOCK  ->  kvorum.json.new  ->  log/, state/  ->  rename to kvorum.json

- A directory with a kvorum.json is complete. If the log or the state is missing, it was deleted,
  and the node does not start: with an empty log, it would have lost votes and acknowledged entries.
- No node has ever run with a kvorum.json.new.
- A directory with any other content does not belong to kvorum, and remains unchanged.

`kvorum init` and `kvorum snapshot restore` (bootstrap/new_cluster.py) write more data, and must
either be complete or have no effect. They use kvorum.json.unfinished, with which no node starts:

    LOCK  ->  kvorum.json.unfinished  ->  log/, state/ with data  ->  rename to kvorum.json

The votes and acknowledged entries of a member are lost with its directory, so the member must not
return with another one. Therefore, each directory has a random ID, and each node stores the
directory ID of each peer when it first meets it, in kvorum.json. A peer that returns with another
directory ID is refused. Nodes that have never met cannot detect this. The ID also does not
distinguish a copy of a directory from the original, or an older version from a newer one: two
processes with copies act as one member, which can vote twice. LOCK only prevents two processes from
using the same path.
"""

import json
import shutil
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from importlib import import_module
from pathlib import Path
from typing import Final, Self

from kvorum._base.atomic_file import write_durably
from kvorum._base.platform.system import is_root, sync_directory
from kvorum.errors import (
    DataDirectoryMismatch,
    StateCorrupt,
    StorageError,
    how_to_install,
)
from kvorum_node.raft.types import GroupId, NodeId, node_name
from kvorum_node.storage.checkpoint import CheckpointWriter
from kvorum_node.storage.directory_lock import LOCK, DirectoryLock, make_directory, reporting
from kvorum_node.storage.engine import REPLACE_NODE, Engine
from kvorum_node.storage.file_owner import hand_over
from kvorum_node.storage.known_peers import KnownPeers
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.storage.memory_budget import MemoryBudget
from kvorum_node.storage.state_database import FIRST, Databases, MemoryDatabases, StateDatabase

FORMAT: Final = 2
"""The newest format of a directory. A node refuses a higher one. A directory keeps format 1
until it has a database in states/."""

_IDENTITY: Final = "kvorum.json"
_NEW_IDENTITY: Final = "kvorum.json.new"
_UNFINISHED: Final = "kvorum.json.unfinished"
_CORRUPT: Final = "CORRUPT"
_LOG: Final = "log"
_STATE: Final = "state"
_STATES: Final = "states"
_CHECKPOINTS: Final = "checkpoints"
_OWN: Final = (LOCK, _IDENTITY, _NEW_IDENTITY, _CORRUPT, _LOG, _STATE, _STATES, _CHECKPOINTS)
_IGNORED: Final = frozenset({"lost+found", ".DS_Store"})  # from ext4, and the Finder of macOS


@dataclass(frozen=True, slots=True)
class Identity:
    """The node and the cluster that a directory belongs to."""

    cluster_id: str
    node_id: NodeId

    directory_id: str = field(default_factory=lambda: str(uuid.uuid4()), compare=False)
    """The ID of the directory itself. It is not compared, because callers ask for a directory by
    node and cluster. An existing directory keeps its ID, and a new one gets this one."""

    @classmethod
    def single(cls, node: NodeId = NodeId(1)) -> Self:  # noqa: B008 - it is an int
        """The only node of a new cluster."""
        return cls(str(uuid.uuid4()), node)

    def in_new_cluster(self) -> Self:
        """The same node in a new cluster, which has no other nodes yet."""
        return replace(self, cluster_id=successor(self.cluster_id))

    def __str__(self) -> str:
        return f"{node_name(self.node_id)} of cluster {self.cluster_id}"


def successor(cluster_id: str) -> str:
    """The id of a new cluster that continues with the data of an old one.

    It begins with the id of the first cluster, so that open clients of the old one recognize it.
    """
    origin = cluster_id.partition(".")[0]
    return f"{origin}.{uuid.uuid4().hex[:12]}"


def is_successor(cluster_id: str) -> bool:
    """Whether the cluster continues with the data of another one."""
    return "." in cluster_id


@dataclass(frozen=True, slots=True)
class _Content:
    """The content of kvorum.json."""

    identity: Identity
    peers: Mapping[NodeId, str] = field(default_factory=dict[NodeId, str])
    format: int = 1


class DataDirectory:
    """A directory that this process has locked. `close` releases it."""

    def __init__(self, lock: DirectoryLock, content: _Content, *, pending: str | None) -> None:
        """`pending` is the file that will become kvorum.json; None if that exists."""
        self.lock: Final = lock
        self.path = lock.path
        self.log, self.state = self.path / _LOG, self.path / _STATE
        self.identity = content.identity
        self.known_peers = KnownPeers(content.peers, save=self._save_peers)
        self._content = content
        self._pending = pending
        self._made: list[Path] = []
        """The directories that `create_unfinished` has created."""
        self._user = (self.path if pending else self.path / _IDENTITY).stat()
        """A file of the user to whom the store belongs."""

    @classmethod
    def open(cls, path: Path, identity: Identity | None) -> Self:
        """Lock the directory and check its identity, or start to create it.

        Args:
            identity: the expected identity. None accepts any identity, and makes a new directory
                the only node of a new cluster.

        Raises:
            DataDirectoryInUse: another process, or this one, has it open.
            DataDirectoryMismatch: it belongs to another node or cluster, or to a newer version.
            StateCorrupt: its state was found corrupt.
            StorageError: it is not a kvorum data directory, or cannot be used.
        """
        with using(path):
            make_directory(path)
            _refuse_foreign(path)
            lock = DirectoryLock(path)
            try:
                _refuse_corrupt(path)
                found, is_new = _find_content(lock, identity)
                return cls(lock, found, pending=_NEW_IDENTITY if is_new else None)
            except BaseException:
                lock.release()
                raise

    @classmethod
    def create_unfinished(cls, path: Path, identity: Identity) -> Self:
        """Lock an empty directory, and mark it so that no node starts from it.

        `finish_creation` removes the mark, and `clear` deletes everything.

        Raises:
            DataDirectoryInUse: another process has it locked.
            StorageError: it is not empty, or cannot be used.
        """
        with using(path):
            made = make_directory(path)
            _refuse_nonempty(path)
            directory = cls(DirectoryLock(path), _Content(identity), pending=_UNFINISHED)
            directory._made = made
            with ExitStack() as undo:
                undo.callback(directory.close)
                _refuse_nonempty(path)  # another process may have had the lock before
                undo.callback(directory.clear)
                directory._save(directory._content)
                undo.pop_all()
        return directory

    @property
    def is_new(self) -> bool:
        """Whether `finish_creation` must still be called."""
        return self._pending is not None

    def finish_creation(self) -> None:
        """Complete the creation. From now on, nodes can start from the directory."""
        if self._pending is None:
            raise AssertionError(f"{self.path} was finished before")
        with reporting("create", self.path):
            folder = self.lock.reach(self.path)
            (folder / self._pending).rename(folder / _IDENTITY)
            sync_directory(folder)
        self._pending = None

    def clear(self) -> None:
        """Delete everything that was created, if possible. The mark is deleted after the data."""
        if self._pending is None:
            raise AssertionError(f"{self.path} is in use")
        try:
            folder = self.lock.reach(self.path)
            _delete_engines(folder)
            (folder / self._pending).unlink(missing_ok=True)
        except OSError, StorageError:
            return  # the mark still prevents nodes from using the rest
        self.lock.remove(self._made)

    def mark_corrupt(self, why: str) -> None:
        """Prevent the directory from being opened again. Durable when this returns."""
        _write(self.lock, _CORRUPT, f"{why}\n".encode())

    def replace_identity(self, identity: Identity) -> None:
        """Assign the directory to another cluster, without known peers. Close it afterwards.

        Raises:
            StorageError: the identity is unchanged.
        """
        self._save(_Content(identity, format=self._content.format))

    def hand_over(self) -> None:
        """In a process of root, give all new files to the user of the store. For any thread."""
        if is_root() and self._user.st_uid != 0:
            with suppress(StorageError):
                hand_over(self.lock.reach(self.path), _OWN, self._user)

    def raise_format(self) -> None:
        """Record that the directory has a database in states/."""
        if self._content.format < FORMAT:
            self._save(replace(self._content, format=FORMAT))

    def _save_peers(self, peers: Mapping[NodeId, str]) -> None:
        self._save(replace(self._content, peers=peers))

    def _save(self, content: _Content) -> None:
        _write(self.lock, self._pending or _IDENTITY, _encode(content))
        self._content = content

    def close(self) -> None:
        """Release the lock. May be called twice."""
        self.hand_over()
        self.lock.release()


@dataclass(frozen=True, slots=True)
class Storage:
    """The log of a node, the state databases of its groups, and its identity."""

    identity: Identity
    log: Engine
    databases: Databases
    _resources: ExitStack = field(repr=False)
    known_peers: KnownPeers = field(default_factory=KnownPeers, repr=False)
    directory: DataDirectory | None = field(default=None, repr=False)
    """None for a store in memory."""
    uses_fsync: bool = False
    states: dict[GroupId, StateDatabase] = field(default_factory=dict, init=False, repr=False)
    """The groups for which `state_of` was called."""

    @property
    def path(self) -> Path | None:
        return None if self.directory is None else self.directory.path

    def check_place(self, max_age_seconds: float = 0.0) -> None:
        """Raise StorageError if the directory was moved or deleted. See DirectoryLock.check."""
        if self.directory is not None:
            self.directory.lock.check(max_age_seconds)

    def mark_corrupt(self, why: str) -> None:
        """See DataDirectory.mark_corrupt. A store in memory is never opened again."""
        if self.directory is not None:
            self.directory.mark_corrupt(why)

    def replace_identity(self, identity: Identity) -> None:
        """See DataDirectory.replace_identity."""
        if self.directory is not None:
            self.directory.replace_identity(identity)

    def state_of(self, group: GroupId) -> StateDatabase:
        """The state database of the group, which the first call opens. Raises StorageError."""
        if group not in self.states:
            self.states[group] = StateDatabase(group, self.log, self.databases)
        return self.states[group]

    @property
    def state(self) -> Engine:
        """The current engine of the first group."""
        return self.state_of(FIRST.group).engine

    @classmethod
    def open(
        cls,
        path: Path,
        identity: Identity | None,
        *,
        fsync: bool = True,
        budget: MemoryBudget = MemoryBudget(),  # noqa: B008 - it is frozen
    ) -> Self:
        """Open or create a node's data directory.

        Args:
            identity: see DataDirectory.open.
            fsync: if False, a power failure can lose acknowledged writes.
            budget: the memory that the engines may use.

        Raises:
            DataDirectoryInUse, DataDirectoryMismatch, StateCorrupt: see DataDirectory.open.
            StorageError: see DataDirectory.open. Also if an engine is damaged, or RocksDB is not
                installed.
        """
        require_rocksdb()
        with ExitStack() as resources:
            directory = DataDirectory.open(path, identity)
            resources.callback(directory.close)
            storage = cls._open_engines(directory, resources, budget, fsync=fsync)
            if directory.is_new:
                directory.finish_creation()
            directory.hand_over()
            return storage

    @classmethod
    @contextmanager
    def create(
        cls,
        path: Path,
        identity: Identity,
        fill_state: Callable[[CheckpointWriter], None] | None = None,
    ) -> Iterator[Self]:
        """Create an empty storage. It becomes a node's data directory if the block succeeds.

        If the block fails, the content is deleted. If that is not possible, no node starts from it.

        Args:
            fill_state: writes the files of the first state, before it is opened.

        Raises:
            DataDirectoryInUse, StorageError: see create_unfinished; nothing was changed.
        """
        require_rocksdb()
        directory = DataDirectory.create_unfinished(path, identity)
        with closing(directory):
            try:
                if fill_state is not None:
                    fill_state(CheckpointWriter(directory.state, directory.lock.reach))
                with ExitStack() as resources:
                    storage = cls._open_engines(directory, resources, MemoryBudget(), fsync=True)
                    with closing(storage):
                        yield storage
            except BaseException:
                directory.clear()
                raise
            directory.finish_creation()

    @classmethod
    def _open_engines(
        cls, directory: DataDirectory, resources: ExitStack, budget: MemoryBudget, *, fsync: bool
    ) -> Self:
        """Open the log and the first group's state. The storage takes over closing them."""
        from kvorum_node.storage.rocks import RocksEngine, Role  # noqa: PLC0415 - needs an extra
        from kvorum_node.storage.state_folders import StateFolders  # noqa: PLC0415 - the same

        log = RocksEngine.open(
            directory.log,
            Role.LOG,
            create=directory.is_new,
            fsync=fsync,
            budget=budget.log,
            reach=directory.lock.reach,
        )
        resources.callback(log.close)
        folders = StateFolders(
            directory.state,
            directory.path / _STATES,
            directory.path / _CHECKPOINTS,
            budget.state,
            create_first=directory.is_new,
            raise_format=directory.raise_format,
            reach=directory.lock.reach,
        )
        resources.callback(folders.close)
        storage = cls(
            directory.identity, log, folders, ExitStack(), directory.known_peers, directory, fsync
        )
        storage.state_of(FIRST.group)
        storage._resources.push(resources.pop_all())
        return storage

    @classmethod
    def memory(cls, identity: Identity | None = None) -> Self:
        """Engines in memory."""
        log, databases = MemoryEngine(), MemoryDatabases()
        with ExitStack() as resources:
            resources.callback(log.close)
            resources.callback(databases.close)
            return cls(identity or Identity.single(), log, databases, resources.pop_all())

    def close(self) -> None:
        """Close all engines, and then release the directory. May be called twice."""
        self._resources.close()


def require_rocksdb() -> None:
    """Raise an error without RocksDB, which `memory:` does not need."""
    try:
        import_module("kvorum_node.storage.rocks")
    except ModuleNotFoundError as error:
        if error.name != "rocksdict":
            raise
        raise StorageError(f"a store on a disk needs RocksDB: {how_to_install('node')}") from error
    except ImportError as error:
        if "DLL load failed" not in str(error):
            raise
        raise StorageError(
            f"cannot load RocksDB ({error}): install the Microsoft Visual C++ Redistributable"
        ) from error


def stored_identity(path: Path) -> Identity | None:
    """The identity of the directory; None if it does not contain a complete node.

    Raises:
        DataDirectoryMismatch, StorageError: see DataDirectory.open.
    """
    try:
        return _read_content(path / _IDENTITY).identity
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise unusable(path, error) from error


def folder_of_group(path: Path, group: GroupId) -> Path:
    """The folder with the databases of a group other than the first one."""
    return path / _STATES / str(group)


def check_usable(path: Path) -> None:
    """Check that a new node can use the directory, before it joins a cluster.

    Raises:
        DataDirectoryInUse, StateCorrupt, StorageError: see DataDirectory.open.
    """
    with using(path):
        make_directory(path)
        _refuse_foreign(path)
        DirectoryLock(path).release()
        _refuse_corrupt(path)


def discard_unfinished(path: Path) -> None:
    """Delete the files of an interrupted creation, with which no node has ever run.

    Raises:
        DataDirectoryInUse, StorageError: see DataDirectory.open.
    """
    with using(path):
        make_directory(path)
        with ExitStack() as held:
            lock = DirectoryLock(path)
            held.callback(lock.release)
            folder = lock.reach(path)
            if (folder / _IDENTITY).exists():
                return
            marks = (_UNFINISHED, _NEW_IDENTITY)
            if any((folder / mark).exists() for mark in marks):
                _delete_engines(folder)
                sync_directory(folder)  # without a mark, the rest would look like foreign files
            for mark in marks:
                (folder / f"{mark}.tmp").unlink(missing_ok=True)
                (folder / mark).unlink(missing_ok=True)


def _delete_engines(folder: Path) -> None:
    for name in (_LOG, _STATE, _STATES):
        if (folder / name).exists():
            shutil.rmtree(folder / name)


@contextmanager
def using(path: Path) -> Iterator[None]:
    """Turn an OSError of the block into the error for a directory that cannot be used."""
    try:
        yield
    except OSError as error:
        raise unusable(path, error) from error


def unusable(path: Path, error: OSError) -> StorageError:
    file = f" ({error.filename})" if error.filename else ""
    return StorageError(f"the data directory {path} cannot be used: {error.strerror}{file}")


def _write(lock: DirectoryLock, name: str, content: bytes) -> None:
    with reporting("write", lock.path / name):
        write_durably(lock.reach(lock.path / name), content)


def _refuse_foreign(path: Path) -> None:
    """Raise StorageError if the directory has other content than a node's data."""
    names = {entry.name for entry in path.iterdir()} - _IGNORED
    if _IDENTITY in names or _NEW_IDENTITY in names:
        return
    if any(name.startswith(_UNFINISHED) for name in names):
        raise StorageError(
            f"{path} is not complete: a `kvorum init` or a `kvorum snapshot restore` is in"
            " progress there, or was interrupted. If it was interrupted, delete the directory and"
            " run the command again"
        )
    foreign = names - {LOCK, f"{_NEW_IDENTITY}.tmp"}
    if foreign:
        raise StorageError(
            f"{path} is not a kvorum data directory, and is not empty: it contains"
            f" {min(foreign)}. Choose a new or an empty directory"
        )


def _refuse_nonempty(path: Path) -> None:
    """Raise StorageError if the directory is not empty: a new cluster never replaces data."""
    names = {entry.name for entry in path.iterdir()} - _IGNORED - {LOCK}
    if not names:
        return
    if _IDENTITY in names:
        held = f"holds {stored_identity(path)}"
    elif any(name.startswith(_UNFINISHED) for name in names):
        held = (
            "contains an interrupted `kvorum init` or `kvorum snapshot restore`, or a running one"
        )
    else:
        held = f"is not empty: it contains {min(names)}"
    raise StorageError(f"{path} {held}. Choose a new or an empty directory")


def _refuse_corrupt(path: Path) -> None:
    try:
        why = (path / _CORRUPT).read_text("utf-8", "replace").strip()
    except FileNotFoundError:
        return
    raise StateCorrupt(why)


def _find_content(lock: DirectoryLock, expected: Identity | None) -> tuple[_Content, bool]:
    """The content of kvorum.json, and whether the directory must still be created."""
    path = lock.path
    if (path / _IDENTITY).exists():
        found = _read_content(path / _IDENTITY)
        if expected is not None and found.identity != expected:
            raise DataDirectoryMismatch(
                f"the data directory {path} belongs to {found.identity}, not to {expected}"
            )
        return found, False
    # No node has run with an unfinished identity, so it can be replaced.
    created = _Content(expected or Identity.single())
    _write(lock, _NEW_IDENTITY, _encode(created))
    return created, True


def _encode(content: _Content) -> bytes:
    identity = content.identity
    encoded = {
        "format": content.format,
        "cluster_id": identity.cluster_id,
        "node_id": identity.node_id,
        "directory_id": identity.directory_id,
        "peers": {str(peer): content.peers[peer] for peer in sorted(content.peers)},
    }
    return json.dumps(encoded, indent=2).encode() + b"\n"


def _read_content(path: Path) -> _Content:
    try:
        content = json.loads(path.read_bytes())
        version = content["format"]
    except (ValueError, KeyError, TypeError) as error:
        raise StorageError(f"{path} is damaged: {error!r}; {REPLACE_NODE}") from error
    if not isinstance(version, int) or version > FORMAT:
        raise DataDirectoryMismatch(
            f"{path.parent} has format {version}, but this version only supports formats"
            f" up to {FORMAT}. A newer version of kvorum has written it; run that one"
        )
    match content:
        case {
            "cluster_id": str(cluster_id),
            "node_id": int(node_id),
            "directory_id": str(directory_id),
            "peers": dict(peers),
        } if cluster_id and node_id > 0 and directory_id and _are_peers(peers):
            known = {NodeId(int(peer)): known_as for peer, known_as in peers.items()}
            return _Content(Identity(cluster_id, NodeId(node_id), directory_id), known, version)
        case _:
            raise StorageError(
                f"{path} is damaged: it does not contain a cluster, a node, a directory and peers;"
                f" {REPLACE_NODE}"
            )


def _are_peers(peers: Mapping[str, object]) -> bool:
    return all(
        peer.isdecimal() and isinstance(directory_id, str) and directory_id
        for peer, directory_id in peers.items()
    )
