"""Storage engines for the state machine, which can be restarted and can crash."""

import shutil
from collections.abc import Iterator
from pathlib import Path

from kvorum_node.raft.types import GroupId
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.storage.rocks import RocksEngine, Role

GROUP = GroupId(1)


class MemoryDisk:
    """Loses all data in a crash."""

    def __init__(self) -> None:
        self.engine: Engine = MemoryEngine()

    def restart(self) -> None:
        pass

    def crash(self) -> None:
        self.engine.close()
        self.engine = MemoryEngine()

    def close(self) -> None:
        self.engine.close()


class RocksDisk:
    """Returns to the state of its last restart in a crash. No real crash can lose more."""

    def __init__(self, directory: Path) -> None:
        self._state, self._kept = directory / "state", directory / "kept"
        self._kept.mkdir()
        self._open()

    def restart(self) -> None:
        self.engine.sync()
        self.engine.close()
        shutil.rmtree(self._kept)
        shutil.copytree(self._state, self._kept)
        self._open()

    def crash(self) -> None:
        self.engine.close()
        shutil.rmtree(self._state)
        shutil.copytree(self._kept, self._state)
        self._open()

    def close(self) -> None:
        self.engine.close()

    def _open(self) -> None:
        self.engine: Engine = RocksEngine.open(self._state, Role.STATE)


type Disk = MemoryDisk | RocksDisk


class CountingEngine(MemoryEngine):
    """Counts the scans and the rows that they return, and measures the writes."""

    def __init__(self) -> None:
        super().__init__()
        self.scans = self.scanned = 0
        self.batches: list[int] = []

    def scan(
        self, family: Family, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        self.scans += 1
        return self._counted(super().scan(family, start, end, reverse=reverse))

    def _counted(self, pairs: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        for pair in pairs:
            self.scanned += 1
            yield pair

    def write(self, batch: Batch) -> None:
        self.batches.append(sum(len(key) + len(value) for _, key, value in batch.puts))
        super().write(batch)
