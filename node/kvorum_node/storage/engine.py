"""The interface of a storage engine: an ordered map on disk, with one rule about crashes.

    write(batch)    atomic: all of the batch or nothing, visible to all later reads
    sync()          everything that was written before the call survives a crash

A crash can lose only the newest writes since the last sync. It never loses a part of a batch, and
never a batch without all later ones. A node opens one engine for the Raft log, and one for the
state of each group. rocks/engine.py describes how they follow this rule, and memory.py is
a model of it.

All methods except `sync`, `reclaim` and `size_bytes` are called from one thread. These three may
run in other threads at the same time. Only `sync` and `reclaim` wait for the disk. Other threads
may also call `get` and `scan`, if they discard what they have read during a write. Any number of
threads may call `load` at any time.
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from itertools import islice
from typing import Final, Protocol
from weakref import ref

from kvorum._base.protocol.declined import Declined
from kvorum.errors import KvorumError, StorageError

COUNTED_ROWS: Final = 200
"""The size of a part of `Engine.count`. Each row can have its own block on the disk."""

REPLACE_NODE: Final = (
    "replace this node, but keep its data directory, which may have the only copy of some data."
    " If no other node has the data, restore a backup into another directory."
    " See docs/operations/members.md#replace-a-node"
)
"""The end of each message about lost or damaged data. The store may have no other node."""


def damage_error(message: str) -> StorageError:
    """The error for data that is altered or lost. Other errors of a read may be temporary."""
    return StorageError(message, damaged="true")


def unreadable_error(message: str) -> StorageError:
    """The error for an I/O error of the disk. It counts as damage, but the data may be intact."""
    return StorageError(message, damaged="maybe")


def is_lasting_damage(error: KvorumError) -> bool:
    return error.metadata.get("damaged") == "true"


def is_damage(error: KvorumError) -> bool:
    return "damaged" in error.metadata


class Family(bytes, Enum):
    """A separate ordered key space within an engine. layout.py lists the contents of each one.

    The value (one byte) is the first byte of each key if an engine stores several families in one
    database. It must never change.
    """

    LOG = b"L"
    DATA = b"D"
    META = b"M"
    CLIENT = b"C"
    HISTORY = b"H"
    INDEX = b"I"
    KEYS = b"K"
    LIMIT = b"R"
    LEASE = b"T"
    VALUE = b"V"
    EXPIRY = b"X"


type RowKey = tuple[Family, bytes]


class Batch:
    """Writes that are applied together. Write a batch only once."""

    __slots__ = ("deletes", "puts", "range_deletes")

    def __init__(self) -> None:
        self.puts: list[tuple[Family, bytes, bytes]] = []
        self.deletes: list[tuple[Family, bytes]] = []
        self.range_deletes: list[tuple[Family, bytes, bytes]] = []

    @property
    def is_empty(self) -> bool:
        return not (self.puts or self.deletes or self.range_deletes)

    def put(self, family: Family, key: bytes, value: bytes) -> None:
        self.puts.append((family, key, value))

    def delete(self, family: Family, key: bytes) -> None:
        self.deletes.append((family, key))

    def delete_range(self, family: Family, start: bytes, end: bytes) -> None:
        """Delete the keys from start (included) to end (excluded)."""
        self.range_deletes.append((family, start, end))


class WeakScans[S]:
    """The scans of an engine that callers still refer to.

    A `WeakSet` does not suit the direct reads of an embedded store. Its iteration fails if another
    thread adds a scan, and its callbacks in Python swallow the exceptions of signal handlers.
    """

    def __init__(self) -> None:
        self._references: set[ref[S]] = set()

    def add(self, scan: S) -> None:
        self._references.add(ref(scan, self._references.discard))

    def __bool__(self) -> bool:
        return bool(self._references)

    def __iter__(self) -> Iterator[S]:
        return iter([scan for weak in self._references.copy() if (scan := weak()) is not None])


class FileHold:
    """Tells an engine that a long reader keeps its present files, even if they are replaced.

    Like a scan, it also ends when no caller refers to it.
    """

    def __init__(self, files: Iterable[int] = ()) -> None:
        self.files = frozenset(files)
        """The numbers of the files."""

    def close(self) -> None:
        self.files = frozenset()


def count_in_parts(rows: Iterator[object]) -> Iterator[int]:
    """The number of rows, as `Engine.count` returns it."""
    while part := len(list(islice(rows, COUNTED_ROWS))):
        yield part


class Engine(Protocol):
    def get(self, family: Family, key: bytes) -> bytes | None:
        """The value of the key; None if there is none."""

    def get_cached(self, family: Family, key: bytes) -> bytes | Declined | None:
        """Like `get`, but decline if it might have to read a file."""

    def load(self, rows: Sequence[RowKey]) -> list[bytes | None]:
        """Like `get` for each row, but other threads can run meanwhile. `close` waits for it."""

    def scan(
        self, family: Family, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values from start (included) to end (excluded; None: to the last key).

        The scan returns the state at the time of the call, regardless of later writes.
        """

    def count(self, family: Family, start: bytes, end: bytes | None) -> Iterator[int]:
        """Like `scan`, but return only the number of keys, in parts that are quick to count."""

    def has_scans(self) -> bool:
        """Whether a caller still refers to a scan, which `close` would end."""

    def hold_files(self) -> FileHold:
        """Call this beside a checkpoint or a scan of the whole state: see rewrites.py."""

    def check_files(self) -> Iterator[int]:
        """Read all rows, in short steps. Yields the number of rows in each step.

        Raises StorageError if a checksum does not match.
        """

    def write(self, batch: Batch) -> None:
        """Apply the batch: first its range deletes, then its deletes, then its puts."""

    def sync(self) -> None:
        """Return once everything that was written before the call is durable."""

    def review_garbage(self, quota_bytes: int = 0, work_seconds: float = 0.0) -> bool:
        """Adapt the background work to the amount of deleted history. Call this regularly.

        Returns whether a `sync` would save enough space or work to be worth its cost. `quota_bytes`
        is the limit for `data_bytes`, or 0. `work_seconds` is the CPU time that was needed to
        compute the writes since the last call.
        """

    def reclaim(self, min_free_bytes: int | None = None, max_held_bytes: int | None = None) -> bool:
        """Free the disk space of deleted and replaced data. Reads and rewrites the whole store.

        The new files leave `min_free_bytes` free. The call works in steps, and ends early if the
        next step does not fit on the disk. With None, the tables are always rewritten, for callers
        that must erase deleted rows.

        Returns False if it stops before a step, because held files have too much data for
        `max_held_bytes` (`rewrites.must_wait`). The next call with a limit continues at this step.
        """

    def size_bytes(self) -> int:
        """The approximate disk space (or memory) that the engine uses.

        Temporary files do not count: those that are being written, and replaced ones that remain
        only for a running scan. No deletion could free them.
        """

    def data_bytes(self) -> int:
        """The size of the data in files and in write buffers. Cheap to call."""

    def estimate_rows(self) -> int:
        """The approximate number of keys in all families. Cheap to call."""

    def close(self) -> None:
        """Release the engine, without a sync."""
