"""Tests when a state is flushed to save space or work, and how many bytes it writes for that."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import psutil
import pytest

from kvorum.limits import KIB, MIB
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.memory_budget import EngineBudget
from kvorum_node.storage.rocks import RocksEngine, Role, SharedMemory, garbage, options
from tests.support.eventually import eventually
from tests.support.platforms import needs_linux


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RocksEngine]:
    """Its files and levels have a 256th of their usual sizes."""
    monkeypatch.setattr(options, "DEFAULT_WRITE_BUFFER_BYTES", 128 * KIB)
    monkeypatch.setattr(options, "COMPACTION_BYTES", 256 * KIB)
    monkeypatch.setattr(garbage, "CHEAP_BLOB_BYTES", MIB)
    with closing(RocksEngine.open(tmp_path, Role.STATE)) as engine:
        yield engine


def put(state: RocksEngine, numbers: Iterable[int], size: int) -> None:
    batch = Batch()
    for number in numbers:
        batch.put(Family.VALUE, number.to_bytes(4), Random(number).randbytes(size))
    state.write(batch)


def delete(state: RocksEngine, numbers: Iterable[int], family: Family = Family.VALUE) -> None:
    batch = Batch()
    for number in numbers:
        batch.delete(family, number.to_bytes(4))
    state.write(batch)


async def flush_and_compact(state: RocksEngine) -> None:
    state.review_garbage()
    state.sync()
    work = ("rocksdb.compaction-pending", "rocksdb.num-running-compactions")
    await eventually(lambda: not any(map(state._property, work)))


@pytest.mark.slow
@pytest.mark.parametrize("size", [1_000, 70_000])
@needs_linux("the counter `write_chars`")
async def test_a_flush_with_many_deletes_does_not_rewrite_the_state(
    state: RocksEngine, size: int
) -> None:
    count, random = 10_000_000 // size, Random(1)
    for first in range(4):
        put(state, range(first, count, 4), size)
        state.sync()
    state.reclaim()
    before = psutil.Process().io_counters().write_chars
    for turn in range(8):
        put(state, random.sample(range(count), 70_000 // size), size)
        put(state, [0], size)
        delete(state, range(600 * turn, 600 * (turn + 1)), Family.HISTORY)
        await flush_and_compact(state)
    assert psutil.Process().io_counters().write_chars - before < 30 * 8 * 70_000


def set_free(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    name = "kvorum_node.storage.rocks.engine.disk_usage"
    monkeypatch.setattr(name, lambda _: SimpleNamespace(free=size))


def test_deleted_rows_can_be_erased_even_if_no_copy_fits(
    state: RocksEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(state, range(100), 1000)
    state.sync()
    delete(state, [50])
    state.sync()
    set_free(monkeypatch, 50_000)
    state.reclaim()  # A restore does this for the hashes of tokens.
    state.close()  # A compaction could delete a file while it is read below.
    secret = Random(50).randbytes(1000)[100:132]
    assert not any(secret in file.read_bytes() for file in tmp_path.glob("*.sst"))


def test_reviews_do_not_list_unchanged_blob_files_again(
    state: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(state, [0], 70_000)
    state.sync()
    set_free(monkeypatch, 0)
    listing = Mock(return_value={1: 70_000})
    monkeypatch.setattr("kvorum_node.storage.rocks.compaction_space.live_blob_bytes", listing)
    for _ in range(5):
        state.review_garbage()
    assert listing.call_count == 1


def test_a_rewrite_without_blob_files_changes_no_options(
    state: RocksEngine, tmp_path: Path
) -> None:
    """Each change syncs a file and holds the GIL, and a full cache is rewritten often."""
    files = set(tmp_path.glob("OPTIONS-*"))
    put(state, range(10), 1000)
    state.reclaim(0)
    state.review_garbage()
    assert set(tmp_path.glob("OPTIONS-*")) == files


async def test_a_nearly_full_disk_is_reclaimed_in_steps_that_fit(
    state: RocksEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def blob_files() -> set[Path]:
        return set(tmp_path.glob("*.blob"))

    set_free(monkeypatch, 0)
    for first in range(0, 160, 10):
        put(state, range(first, first + 10), 70_000)
        await flush_and_compact(state)
    files = blob_files()
    delete(state, (number for number in range(160) if number % 10 > 2))
    for _ in range(2):
        await flush_and_compact(state)
        state.reclaim(0)
    assert blob_files() == files
    set_free(monkeypatch, 2 * MIB)
    database = state._database

    def compact_range(*arguments: Any) -> None:
        files = blob_files()
        database.compact_range(*arguments)
        assert sum(new.stat().st_size for new in blob_files() - files) < 2 * MIB

    with patch.object(state, "_database", Mock(wraps=database, compact_range=compact_range)):
        state.reclaim(MIB)
    assert state.data_bytes() < 50 * 70_000


async def test_blob_files_with_much_garbage_are_copied(state: RocksEngine) -> None:
    for first in range(0, 80, 10):
        put(state, range(first, first + 10), 70_000)
        await flush_and_compact(state)
    delete(state, (number for number in range(80) if number % 10))
    await flush_and_compact(state)
    state.review_garbage()
    await eventually(lambda: state.data_bytes() < 2 * MIB)


def test_garbage_adds_up_until_any_flush(
    state: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage, "MAX_FLUSH_BYTES", 100_000)
    put(state, range(100), 10_000)
    for first, flush in enumerate((state.sync, state.start_flush, state.reclaim)):
        for number in range(first, 30, 3):
            assert not state.review_garbage()
            delete(state, [number])
        assert state.review_garbage()
        flush()
    assert not state.review_garbage()


def test_files_that_only_a_scan_needs_do_not_count(state: RocksEngine) -> None:
    put(state, range(100), 10_000)
    state.sync()
    scan = state.scan(Family.VALUE, b"", None)
    put(state, range(100), 10_000)
    state.reclaim()
    assert 1_000_000 < state.size_bytes() < 1_500_000
    assert len(list(scan)) == 100


@pytest.mark.parametrize("how", ["forward", "reverse", "count"])
async def test_tombstones_are_removed_if_scans_keep_passing_them(
    state: RocksEngine, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    def read(times: int) -> bool:
        for _ in range(times):
            if how == "count":
                sum(state.count(Family.DATA, b"", None))
            else:
                list(state.scan(Family.DATA, b"", None, reverse=how == "reverse"))
        return state.review_garbage()

    monkeypatch.setattr(garbage, "PASSED_TOMBSTONES", 20_000)
    batch = Batch()
    batch.put(Family.DATA, bytes(4), b"")
    batch.put(Family.META, b"", b"")
    state.write(batch)
    state.sync()  # RocksDB would only move a file that overlaps no other one.
    for _ in range(3):
        delete(state, range(1, 2_000), Family.DATA)
    for _ in range(50):  # These scans do not reach the tombstones.
        next(state.scan(Family.DATA, b"", None))
        list(state.scan(Family.INDEX, b"", None))
    assert not read(5)
    assert read(10)
    await flush_and_compact(state)
    assert sum(file["num_deletions"] for file in state._database.live_files()) == 0
    assert not read(50)


def test_the_states_of_a_node_share_one_limit_for_their_replay(tmp_path: Path) -> None:
    memory, limit = SharedMemory(EngineBudget()), garbage.REPLAY_SECONDS
    with ExitStack() as stack:
        idle, busy, quiet = states = [
            stack.enter_context(closing(RocksEngine.open(tmp_path / n, Role.STATE, budget=memory)))
            for n in "abc"
        ]
        for state, share in zip(states, (0.5, 0.3, 0.1), strict=True):
            put(state, [0], 1)
            assert not state.review_garbage(work_seconds=share * limit)
        assert busy.review_garbage(work_seconds=0.2 * limit)
        assert idle.review_garbage()
        assert not quiet.review_garbage()
        idle.start_flush()
        assert [state.review_garbage() for state in states] == [False, True, False]
        busy.sync()
        assert not any(state.review_garbage() for state in states)


def test_idle_states_leave_half_of_the_replay_limit_to_a_busy_one() -> None:
    limit = garbage.REPLAY_SECONDS
    states = [garbage.Unflushed(replay_seconds=limit / 21) for _ in range(20)]
    flushes = 0
    for _ in range(1_000):
        states[0].replay_seconds += limit / 100
        for number, state in enumerate(states):
            if garbage.slows_start(state, states):
                states[number] = garbage.Unflushed()
                flushes += number == 0
        assert sum(state.replay_seconds for state in states) <= limit
    assert 10 <= flushes <= 21
