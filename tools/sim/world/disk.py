"""A simulated disk, which can fail, and which loses unsynced writes in a crash.

    Disk        the disk of one engine. It outlives processes
    DiskEngine  the Engine (storage/engine.py) that one process has opened on it

The simulation follows the contract of the engine: a batch is atomic, reads see every write, and a
sync makes all earlier writes durable. After a crash, the disk has everything that was synced and
the first few of the later batches. Incomplete batches are not simulated. The real engine must drop
them, and tests/node/storage checks this.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from random import Random

from kvorum.errors import StorageError
from kvorum_node.storage.engine import Batch, Family, FileHold, RowKey

type Change = tuple[bytes, bytes | None]
"""A key, which begins with the tag of its family, and its new value. None deletes the key."""

type Watch = Callable[[Sequence[Change]], None]


class Disk:
    def __init__(self) -> None:
        self.content: dict[bytes, bytes] = {}
        """The data that reads see."""
        self.synced: dict[bytes, bytes] = {}
        """The data that remains after every crash."""
        self.ballast_bytes = 0
        """Counts as data, but is not stored (namespaces/capacity.py)."""
        self.is_damaged = False
        """Whether `check_files` fails."""
        self.scans = 0
        """How many more times `has_scans` is true."""
        self.fail_write = False
        self.fail_sync = False
        self.failed: str | None = None
        """The first operation that has failed since the start of the process: "write" or "sync"."""
        self.written: Watch = lambda changes: None
        self.made_durable: Watch = lambda changes: None
        self._journal: deque[Sequence[Change]] = deque()
        self._dropped = 0  # the number of batches that were removed from the journal
        self._engine: DiskEngine | None = None

    def open(self) -> DiskEngine:
        if self._engine is not None:
            raise AssertionError("the disk is open in another process")
        self._engine = DiskEngine(self)
        return self._engine

    def crash(self, random: Random) -> int:
        """Close the engine, and lose some unsynced batches. Returns the number of lost batches."""
        if self._engine is not None:
            self._engine.close()
        batches = len(self._journal)
        kept = random.choice((0, batches, random.randint(0, batches)))
        self.content = dict(self.synced)
        for changes in list(self._journal)[:kept]:
            _apply(self.content, changes)
        # The next process may read this data, so a later crash must not lose it.
        self.synced = dict(self.content)
        for changes in list(self._journal)[:kept]:
            self.made_durable(changes)
        self._dropped += batches
        self._journal.clear()
        self.fail_write = self.fail_sync = False
        self.failed = None
        return batches - kept

    @property
    def unsynced_batches(self) -> int:
        return len(self._journal)

    # Called by the engine.

    def released(self) -> None:
        self._engine = None

    def write(self, changes: Sequence[Change]) -> None:
        _apply(self.content, changes)
        self._journal.append(changes)
        self.written(changes)

    def begin_sync(self) -> int:
        """Returns the argument for `finish_sync`."""
        return self._dropped + len(self._journal)

    def finish_sync(self, mark: int) -> None:
        """Make everything durable that was written before `begin_sync`."""
        while self._dropped < mark:
            changes = self._journal.popleft()
            self._dropped += 1
            _apply(self.synced, changes)
            self.made_durable(changes)


class DiskEngine:
    """An `Engine`. It refuses every call after it was closed or its process has died."""

    def __init__(self, disk: Disk) -> None:
        self._disk: Disk | None = disk
        self._scanned = disk
        """Scans can outlast the engine."""

    @property
    def disk(self) -> Disk:
        if self._disk is None:
            raise StorageError("the engine is closed")
        return self._disk

    def get(self, family: Family, key: bytes) -> bytes | None:
        return self.disk.content.get(family.value + key)

    def get_cached(self, family: Family, key: bytes) -> bytes | None:
        return self.get(family, key)

    def load(self, rows: Sequence[RowKey]) -> list[bytes | None]:
        return [self.get(*row) for row in rows]

    def scan(
        self, family: Family, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        content = self.disk.content
        keys = _keys(content, family.value, start, end)
        if reverse:
            keys.reverse()
        return iter([(key[1:], content[key]) for key in keys])

    def count(self, family: Family, start: bytes, end: bytes | None) -> Iterator[int]:
        return (1 for _ in self.scan(family, start, end))

    def has_scans(self) -> bool:
        """A scan is a copy, which does not need the engine. Only a delay is simulated."""
        self._scanned.scans -= 1
        return self._scanned.scans >= 0

    def hold_files(self) -> FileHold:
        return FileHold()

    def check_files(self) -> Iterator[int]:
        yield 1
        if self.disk.is_damaged:
            raise StorageError("simulated: a checksum does not match")

    def write(self, batch: Batch) -> None:
        disk = self.disk
        if disk.fail_write:
            disk.failed = disk.failed or "write"
            raise StorageError("simulated: no space left on the disk")
        changes: list[Change] = [
            (key, None)
            for family, start, end in batch.range_deletes
            for key in _keys(disk.content, family.value, start, end)
        ]
        changes += [(family.value + key, None) for family, key in batch.deletes]
        changes += [(family.value + key, value) for family, key, value in batch.puts]
        if not all(type(key) is bytes and type(value) in _STORED for key, value in changes):
            raise AssertionError(f"an engine takes bytes alone: {changes}")
        disk.write(changes)

    def sync(self) -> None:
        """Sync immediately, without simulated time. Processes do this only while they start."""
        self.finish_sync(self.disk.begin_sync())

    def finish_sync(self, mark: int) -> None:
        disk = self.disk
        if disk.fail_sync:
            disk.failed = "sync"
            raise StorageError("simulated: the disk could not be synced")
        disk.finish_sync(mark)

    def review_garbage(self, quota_bytes: int = 0, work_seconds: float = 0.0) -> bool:
        return False

    def reclaim(self, min_free_bytes: int | None = None, max_held_bytes: int | None = None) -> bool:
        return True

    def estimate_rows(self) -> int:
        return len(self.disk.content)

    def data_bytes(self) -> int:
        return self.size_bytes() + self.disk.ballast_bytes

    def size_bytes(self) -> int:
        return sum(len(key) + len(value) for key, value in self.disk.content.items())

    def close(self) -> None:
        if self._disk is not None:
            self._disk.released()
            self._disk = None


_STORED = (bytes, type(None))


def _apply(content: dict[bytes, bytes], changes: Sequence[Change]) -> None:
    for key, value in changes:
        if value is None:
            content.pop(key, None)
        else:
            content[key] = value


def _keys(content: dict[bytes, bytes], tag: bytes, start: bytes, end: bytes | None) -> list[bytes]:
    low = tag + start
    if end is not None:
        high = tag + end
        return sorted(key for key in content if low <= key < high)
    return sorted(key for key in content if low <= key and key[:1] == tag)
