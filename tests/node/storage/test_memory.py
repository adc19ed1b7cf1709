"""Tests that reading a page in the memory engine does not copy more than the page."""

import random
from collections.abc import Iterator
from itertools import islice

import pytest

from kvorum_node.storage import memory
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.memory import MemoryEngine

COUNT = 1_000


class CountedMap:
    """An ordered map that counts how often a value is read."""

    def __init__(self, inner: memory._OrderedMap) -> None:
        self._inner = inner
        self.reads = 0

    def __getitem__(self, key: bytes) -> bytes:
        self.reads += 1
        return self._inner[key]

    def __setitem__(self, key: bytes, value: bytes) -> None:
        self._inner[key] = value

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)


@pytest.fixture
def counted() -> Iterator[tuple[MemoryEngine, CountedMap]]:
    engine = MemoryEngine()
    batch = Batch()
    for number in range(COUNT):
        batch.put(Family.DATA, b"%06d" % number, b"value")
    engine.write(batch)
    counting = CountedMap(engine._maps[Family.DATA])
    engine._maps[Family.DATA] = counting  # counts reads, and forwards everything else
    yield engine, counting
    engine.close()


def write_one(engine: MemoryEngine) -> None:
    batch = Batch()
    batch.put(Family.META, b"any", b"")
    engine.write(batch)


def test_reading_a_page_does_not_read_more(counted: tuple[MemoryEngine, CountedMap]) -> None:
    engine, reads = counted
    assert len(list(islice(engine.scan(Family.DATA, b"000100", None), 10))) == 10
    assert reads.reads == 10


def test_a_released_scan_is_not_copied(counted: tuple[MemoryEngine, CountedMap]) -> None:
    engine, reads = counted
    list(islice(engine.scan(Family.DATA, b"", None), 10))
    write_one(engine)
    assert reads.reads == 10


@pytest.mark.parametrize("reverse", [False, True])
def test_a_write_does_not_copy_the_rest_of_a_running_scan(
    counted: tuple[MemoryEngine, CountedMap], reverse: bool
) -> None:
    engine, reads = counted
    expected = list(engine.scan(Family.DATA, b"", None, reverse=reverse))
    scan, found = engine.scan(Family.DATA, b"", None, reverse=reverse), []
    source = random.Random(1)
    while rows := list(islice(scan, 10)):
        found += rows
        first, second, third = (b"%06d" % source.randrange(COUNT) for _ in range(3))
        batch = Batch()
        batch.put(Family.DATA, first, b"changed")
        batch.put(Family.DATA, first + b"new", b"")
        batch.delete(Family.DATA, second)
        batch.delete_range(Family.DATA, third, third[:-1] + b"9")
        reads.reads = 0
        engine.write(batch)
        assert reads.reads == 0
    assert found == expected
