"""Tests when a state frees the space of deleted history, and how many bytes it writes for that."""

from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import psutil
import pytest

from kvorum.limits import KIB, MIB
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.rocks import RocksEngine, Role, garbage, options
from tests.support.eventually import eventually


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RocksEngine]:
    """Its files and levels have a 256th of their usual sizes."""
    monkeypatch.setattr(options, "DEFAULT_WRITE_BUFFER_BYTES", 128 * KIB)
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
