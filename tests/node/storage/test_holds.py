"""Tests that RocksDB copies no files in vain while long readers hold them."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from kvorum.limits import KIB, MIB
from kvorum_node.machine import ContentHasher
from kvorum_node.machine.snapshot import SnapshotReader
from kvorum_node.raft.types import GroupId, Index
from kvorum_node.storage import rewrites
from kvorum_node.storage.checkpoint import Checkpoint
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.layout import Space
from kvorum_node.storage.rocks import RocksEngine, Role, engine, garbage, options
from tests.support.eventually import eventually

SPACE = Space(GroupId(1), 0)
SMALL, LARGE = 10_000, 70_000
"""The sizes of a value in a table, and in a blob file."""


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RocksEngine]:
    """Its files and steps have a 256th of their usual sizes."""
    monkeypatch.setattr(options, "DEFAULT_WRITE_BUFFER_BYTES", 128 * KIB)
    monkeypatch.setattr(options, "BLOB_FILE_BYTES", 128 * KIB)
    monkeypatch.setattr(engine, "COMPACTION_BYTES", 256 * KIB)
    monkeypatch.setattr(rewrites, "STEP_BYTES", 512 * KIB)
    monkeypatch.setattr(garbage, "CHEAP_BLOB_BYTES", MIB)
    with closing(RocksEngine.open(tmp_path / "state", Role.STATE)) as state:
        yield state


def put(state: RocksEngine, numbers: Iterable[int], size: int) -> None:
    batch = Batch()
    for number in numbers:
        batch.put(Family.VALUE, number.to_bytes(4), Random(number).randbytes(size))
    state.write(batch)
    state.sync()


async def fill(state: RocksEngine, size: int) -> int:
    """Write 4 MB, and too little garbage for a compaction. Returns the live bytes."""
    count = 4_000_000 // size
    put(state, range(count), size)
    put(state, range(0, count, 7), size)
    state.reclaim()
    await settle(state)
    put(state, range(0, count, 20), size)
    await settle(state)
    assert state.data_bytes() > 1.04 * count * size
    return count * size


async def settle(state: RocksEngine) -> None:
    work = ("rocksdb.compaction-pending", "rocksdb.num-running-compactions")
    await eventually(lambda: not any(map(state._property, work)))


def files(folder: Path, suffixes: str = ".sst .blob") -> dict[str, int]:
    found = (file for file in (folder / "state").iterdir() if file.suffix in suffixes.split())
    return {file.name: file.stat().st_size for file in found}


READERS: dict[str, Callable[[RocksEngine], AbstractContextManager[object]]] = {
    "verification": lambda state: closing(ContentHasher(state, SPACE, Index(1), 1)),
    "rows": lambda state: closing(SnapshotReader(state, SPACE, Index(1))),
}


@pytest.mark.parametrize("reader", READERS)
async def test_a_rewrite_waits_for_a_long_scan(
    state: RocksEngine, tmp_path: Path, reader: str
) -> None:
    await fill(state, SMALL)
    before = files(tmp_path)
    with READERS[reader](state) as still_referenced:
        assert not state.reclaim(0, 0)
        assert files(tmp_path) == before
    assert state.reclaim(0, 0), still_referenced
    assert files(tmp_path) != before


@pytest.mark.parametrize("size", [SMALL, LARGE])
async def test_a_rewrite_copies_the_files_of_a_checkpoint_only_within_its_limit(
    state: RocksEngine, tmp_path: Path, size: int
) -> None:
    live_bytes = await fill(state, size)
    async with Checkpoint.take(state, tmp_path / "checkpoints"):
        before = files(tmp_path)
        assert not state.reclaim(0, live_bytes)
        assert files(tmp_path) == before
        assert state.reclaim(0, 2 * live_bytes)
        assert state.data_bytes() < 1.025 * live_bytes
        if size == LARGE:  # All files are replaced, so the checkpoint has only old ones.
            assert state.reclaim(0, 0)
    async with Checkpoint.take(state, tmp_path / "checkpoints") as still_referenced:
        assert not state.reclaim(0, 0)
    assert state.reclaim(0, 0), still_referenced


@pytest.mark.parametrize("size", [SMALL, LARGE])
async def test_a_hold_during_each_step_costs_only_that_step(
    state: RocksEngine, tmp_path: Path, size: int
) -> None:
    live_bytes, database = await fill(state, size), state._database
    holds, copied = ExitStack(), list[int]()

    def compact_range(*arguments: object) -> None:
        before = files(tmp_path)
        holds.enter_context(closing(state.hold_files()))
        database.compact_range(*arguments)
        copied.append(sum(size for name, size in files(tmp_path).items() if name not in before))

    with patch.object(state, "_database", Mock(wraps=database, compact_range=compact_range)):
        for calls in range(1, 30):
            with holds:
                if state.reclaim(0, 0):
                    break
                assert len(copied) == calls
    assert state.data_bytes() < 1.025 * live_bytes
    # The first step also merges the newest table, which has keys of the whole range.
    assert max(copied[1:]) < 2 * rewrites.STEP_BYTES
    assert sum(copied[1:]) < 1.5 * live_bytes


async def test_erasing_ignores_holds_and_the_progress_of_a_waiting_rewrite(
    state: RocksEngine, tmp_path: Path
) -> None:
    await fill(state, SMALL)
    database, holds = state._database, ExitStack()

    def compact_range(*arguments: object) -> None:
        database.compact_range(*arguments)
        holds.enter_context(closing(state.hold_files()))

    with holds:
        with patch.object(state, "_database", Mock(wraps=database, compact_range=compact_range)):
            assert not state.reclaim(0, 0)
        batch = Batch()
        batch.delete(Family.VALUE, (0).to_bytes(4))
        state.write(batch)
        assert state.reclaim()
    secret = Random(0).randbytes(SMALL)[100:132]
    assert not any(secret in (tmp_path / "state" / name).read_bytes() for name in files(tmp_path))


NEW = range(100, 220)
"""The keys that are written during the hold."""


@pytest.mark.parametrize(
    ("held_rows", "overwritten", "is_rewritten"),
    [(1, NEW[::2], True), (10, NEW[::2], False), (1, NEW[10:16:2], False)],
    ids=["a remainder", "too much held data", "too little garbage"],
)
async def test_a_remainder_of_held_data_does_not_keep_a_rewrite_from_other_garbage(
    state: RocksEngine, held_rows: int, overwritten: range, *, is_rewritten: bool
) -> None:
    put(state, range(1000, 1000 + held_rows), SMALL)
    state.reclaim()
    state._set_blob_cutoff(0.0)  # Compactions find the garbage, but do not free it.
    with closing(state.hold_files()):
        put(state, NEW, LARGE)
        put(state, overwritten, LARGE)
        state._database.compact_range(None, Family.VALUE + NEW[-1].to_bytes(4))
        await settle(state)
        assert state._blob_bytes()[0] >= len(overwritten) * LARGE / 2
        assert state.reclaim(0, 0) is is_rewritten
        assert (state._blob_bytes()[0] == 0) is is_rewritten


@pytest.mark.parametrize(
    ("free_mib", "overwritten", "is_copied"),
    [(100, range(0, 60, 2), False), (2, NEW[::2], False), (100, NEW[::2], True)],
    ids=["all garbage is held", "no room for a copy", "new garbage and room"],
)
async def test_compactions_copy_held_blob_files_only_to_reach_other_garbage(
    state: RocksEngine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    free_mib: int,
    overwritten: range,
    *,
    is_copied: bool,
) -> None:
    async def overwrite(numbers: range) -> None:
        for _ in range(2):  # The first compaction finds the garbage, and the second one may copy.
            state.review_garbage()
            put(state, numbers, LARGE)
            state._database.compact_range(None, None)
            numbers = range(1000, -1, -1000)
        await settle(state)

    monkeypatch.setattr(engine, "disk_usage", lambda _: SimpleNamespace(free=free_mib * MIB))
    put(state, range(60), LARGE)
    held = files(tmp_path, ".blob").keys()
    with closing(state.hold_files()):
        if overwritten[0] in NEW:
            put(state, NEW, LARGE)
        await overwrite(overwritten)
        assert (not held <= files(tmp_path, ".blob").keys()) is is_copied
    await overwrite(range(0))
    assert not held <= files(tmp_path, ".blob").keys()
