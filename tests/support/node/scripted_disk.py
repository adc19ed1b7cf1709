"""A storage engine that can block or fail at the request of a test, and records its calls."""

import threading
from collections.abc import Iterator, Sequence

from kvorum.errors import StorageError
from kvorum_node.storage.engine import Batch, Engine, Family, FileHold, RowKey
from kvorum_node.storage.memory import MemoryEngine

HELD_SECONDS = 30.0
"""A blocked sync fails after this time, so that a test with an error ends."""


class ScriptedDisk:
    """Passes all calls on to another engine, by default one in memory.

    disk.hold()            further syncs block until `release`
    disk.fail_writes = e   every write raises e, and nothing is written
    disk.fail_syncs = e    every sync raises e

    `events` lists the writes and syncs. Several disks can share one list.
    """

    def __init__(
        self, name: str = "log", *, engine: Engine | None = None, events: list[str] | None = None
    ) -> None:
        self.name = name
        self.engine: Engine = engine or MemoryEngine()
        self.events = [] if events is None else events
        self.batches: list[Batch] = []
        self.syncs_begun = 0
        self.syncs_done = 0
        self.fail_writes: StorageError | None = None
        self.fail_syncs: StorageError | None = None
        self._released = threading.Event()
        self._released.set()

    @property
    def is_held(self) -> bool:
        return not self._released.is_set()

    def hold(self) -> None:
        self._released.clear()

    def release(self) -> None:
        self._released.set()

    def get(self, family: Family, key: bytes) -> bytes | None:
        return self.engine.get(family, key)

    def get_cached(self, family: Family, key: bytes) -> bytes | None:
        return self.get(family, key)

    def load(self, rows: Sequence[RowKey]) -> list[bytes | None]:
        return [self.get(*row) for row in rows]

    def scan(
        self, family: Family, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self.engine.scan(family, start, end, reverse=reverse)

    def count(self, family: Family, start: bytes, end: bytes | None) -> Iterator[int]:
        return self.engine.count(family, start, end)

    def has_scans(self) -> bool:
        return self.engine.has_scans()

    def hold_files(self) -> FileHold:
        return self.engine.hold_files()

    def check_files(self) -> Iterator[int]:
        return self.engine.check_files()

    def write(self, batch: Batch) -> None:
        if self.fail_writes is not None:
            raise self.fail_writes
        self.batches.append(batch)
        self.events.append(f"{self.name} {'cut' if batch.range_deletes else 'write'}")
        self.engine.write(batch)

    def sync(self) -> None:
        self.syncs_begun += 1
        if not self._released.wait(HELD_SECONDS):
            raise StorageError("the test never released the sync")
        if self.fail_syncs is not None:
            raise self.fail_syncs
        self.engine.sync()
        self.syncs_done += 1
        self.events.append(f"{self.name} sync")

    def review_garbage(self, quota_bytes: int = 0, work_seconds: float = 0.0) -> bool:
        return self.engine.review_garbage(quota_bytes, work_seconds)

    def reclaim(self, min_free_bytes: int | None = None, max_held_bytes: int | None = None) -> bool:
        return self.engine.reclaim(min_free_bytes, max_held_bytes)

    def estimate_rows(self) -> int:
        return self.engine.estimate_rows()

    def data_bytes(self) -> int:
        return self.engine.data_bytes()

    def size_bytes(self) -> int:
        return self.engine.size_bytes()

    def close(self) -> None:
        self.engine.close()
