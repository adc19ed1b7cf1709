"""Tests that lists of keys spare scans the tombstones, and never change what a scan returns."""

from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from kvorum.errors import StorageError
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.storage.rocks import RocksEngine, Role, key_lists, tombstones
from tests.support.seeds import seeds

DATA = Family.DATA


@pytest.fixture
def state(tmp_path: Path) -> Iterator[RocksEngine]:
    with closing(RocksEngine.open(tmp_path, Role.STATE)) as engine:
        yield engine


def write(state: RocksEngine, puts: Iterable[bytes] = (), deletes: Iterable[bytes] = ()) -> None:
    batch = Batch()
    batch.puts += [(DATA, key, b"") for key in puts]
    batch.deletes += [(DATA, key) for key in deletes]
    state.write(batch)


def callers(state: RocksEngine) -> list[bytes]:
    return [key for key, _ in state.scan(DATA, b"lock:", b"lock;")]


def listed(state: RocksEngine) -> list[bytes] | None:
    return state.unflushed.key_lists.between(DATA + b"lock:", DATA + b"lock;")


def use_lock(state: RocksEngine, times: int = 300) -> None:
    random = Random(1)
    for _ in range(times):
        key = b"lock:" + random.randbytes(8)
        write(state, [key])
        assert key in callers(state)
        write(state, deletes=[key])


def test_a_lock_does_not_cause_a_flush(state: RocksEngine) -> None:
    use_lock(state, 2_000)
    assert not state.review_garbage()
    assert listed(state) == []


@pytest.mark.parametrize(("count", "size"), [(300, 2), (40, 1_000)])
def test_a_range_has_no_list_while_it_is_large(state: RocksEngine, count: int, size: int) -> None:
    keys = [b"lock:" + number.to_bytes(size) for number in range(count)]
    use_lock(state)
    write(state, keys)
    use_lock(state, 40)
    assert listed(state) is None
    write(state, deletes=keys)
    use_lock(state, 40)
    assert listed(state) == []


def test_a_range_has_no_list_while_its_tombstones_cost_less_than_seeks(state: RocksEngine) -> None:
    write(state, [b"lock:%d" % number for number in range(150)])
    use_lock(state, 200)
    assert listed(state) is None
    use_lock(state, 800)
    assert listed(state)


def test_a_failed_write_neither_hides_nor_adds_a_key(state: RocksEngine) -> None:
    use_lock(state)
    write(state, [b"lock:b"])
    with patch.object(state, "_database", wraps=state._database) as database:
        database.write.side_effect = Exception("IO error: No space left on device")
        with pytest.raises(StorageError):
            write(state, [b"lock:a", b"lock:c"], [b"lock:b"])
    assert listed(state)
    assert callers(state) == [b"lock:b"]


@pytest.mark.parametrize("has_list", [False, True])
def test_damage_fails_scans_but_no_write(
    state: RocksEngine, tmp_path: Path, *, has_list: bool
) -> None:
    batch = Batch()
    batch.put(DATA, b"lock:a", Random(1).randbytes(70_000))  # No cache has a blob.
    state.write(batch)
    state.sync()
    write(state, deletes=[b"lock:%d" % number for number in range(300)])
    for _ in range(tombstones.SLOW_SCANS):
        callers(state)
    if has_list:
        write(state)
    [blob] = tmp_path.glob("*.blob")
    blob.write_bytes(bytes(blob.stat().st_size))
    write(state, [b"lock:b"])
    assert bool(listed(state)) == has_list
    scan = state.scan(DATA, b"lock:", b"lock;")
    for _ in range(2):
        with pytest.raises(StorageError):
            next(scan)


@seeds(10)
@pytest.mark.slow
def test_scans_agree_with_the_model(
    state: RocksEngine, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    for name in ("_KEYS_PER_SAMPLE", "SLOW_TOMBSTONES", "SLOW_SCANS"):
        monkeypatch.setattr(tombstones, name, 1)
    monkeypatch.setattr(key_lists, "MAX_KEYS", 6)
    monkeypatch.setattr(key_lists, "MAX_LISTS", 3)
    monkeypatch.setattr(key_lists, "MIN_TOMBSTONES_PER_KEY", 0)
    random, model, scans, listed_scans = Random(seed), MemoryEngine(), [], 0

    def family() -> Family:
        return random.choice((DATA, Family.HISTORY, Family.INDEX))

    def key() -> bytes:
        return bytes(random.choices(b"\0a\xff", k=random.randrange(3)))

    for step in range(2_000):
        batch = Batch()
        batch.puts += [(family(), key(), b"%d" % step) for _ in range(random.randrange(4))]
        batch.deletes += [(family(), key()) for _ in range(random.randrange(5))]
        if random.random() < 0.003:
            batch.delete_range(family(), key(), key())
        state.write(batch)
        model.write(batch)
        if random.random() < 0.003:
            random.choice((state.sync, state.start_flush, state.reclaim))()
        span, reverse = (family(), key(), key() or None), random.random() < 0.5
        scan = state.scan(*span, reverse=reverse)
        listed_scans += getattr(scan, "_listed", None) is not None
        scans.append((scan, model.scan(*span, reverse=reverse)))
        assert sum(state.count(*span)) == sum(model.count(*span))
        for pair in scans.copy():  # Each scan returns one row between two writes.
            row, expected = (next(one, None) for one in pair)
            assert row == expected
            if row is None:
                scans.remove(pair)
    assert listed_scans > 200
