"""Tests the division of a process's memory."""

import pytest

from kvorum.limits import MIB
from kvorum_node.storage.memory_budget import (
    DEFAULT_WRITE_BUFFER_BYTES,
    MAX_WRITE_BUFFERS,
    MIN_MEMORY_BYTES,
    PROCESS_BYTES,
    MemoryBudget,
)


def total(budget: MemoryBudget) -> int:
    return budget.log.total_bytes + budget.state.total_bytes


def test_one_gibibyte_results_in_the_default_sizes() -> None:
    assert MemoryBudget.of(1024 * MIB) == MemoryBudget.of(0) == MemoryBudget()
    assert total(MemoryBudget()) == 384 * MIB


@pytest.mark.parametrize("memory", [384, 500, 1000, 1024, 1025, 4096, 65536])
def test_rocksdb_uses_half_of_the_remaining_memory(memory: int) -> None:
    budget = MemoryBudget.of(memory * MIB)
    assert total(budget) == (memory * MIB - PROCESS_BYTES) // 2
    for engine in (budget.log, budget.state):
        assert 5 * MIB < engine.write_buffer_bytes <= DEFAULT_WRITE_BUFFER_BYTES
        assert engine.cache_bytes >= 10 * MIB
    assert budget.state.cache_bytes >= budget.log.cache_bytes


def test_more_memory_enlarges_the_cache_of_the_state() -> None:
    small, large = MemoryBudget.of(2048 * MIB), MemoryBudget.of(4096 * MIB)
    assert large.log == small.log
    assert large.state.cache_bytes - small.state.cache_bytes == 1024 * MIB
    assert large.state.write_buffer_bytes * MAX_WRITE_BUFFERS == 128 * MIB


def test_too_little_memory_is_refused() -> None:
    assert total(MemoryBudget.of(MIN_MEMORY_BYTES)) == 64 * MIB
    with pytest.raises(ValueError, match=r"memory_bytes \(402653183\) must be at least 402653184"):
        MemoryBudget.of(MIN_MEMORY_BYTES - 1)
