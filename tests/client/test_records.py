"""Calls that are too large for the conformance suite, and cancelled calls."""

import asyncio

import pytest

from kvorum import KV, LimitExceeded, RangeTooLarge, limits

pytestmark = pytest.mark.slow


@pytest.fixture
def kv(store: KV) -> KV:
    return store


async def test_the_limits_of_a_transaction(kv: KV) -> None:
    atomic = kv.atomic()
    for i in range(limits.MAX_TRANSACTION_OPERATIONS):
        atomic.put(f"k{i}", i)
    assert len((await atomic.commit()).results) == limits.MAX_TRANSACTION_OPERATIONS
    atomic = kv.atomic().check("k0", exists=True)
    for i in range(limits.MAX_TRANSACTION_OPERATIONS):
        atomic.put(f"k{i}", i)
    with pytest.raises(LimitExceeded, match=r"\(1,024\) with 1,025"):
        await atomic.commit()
    half = bytes(limits.MAX_TRANSACTION_BYTES // 2)
    with pytest.raises(LimitExceeded) as caught:
        await kv.atomic().put("a", half, type="bytes").put("b", half, type="bytes").commit()
    assert caught.value.metadata["limit"] == "MAX_TRANSACTION_BYTES"


async def test_a_cancelled_call_leaves_a_working_store(kv: KV) -> None:
    for _ in range(50):
        task = asyncio.create_task(kv.put("a", 1))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
    assert await kv.add("n") == 1


async def test_a_range_that_is_too_large_for_one_operation(kv: KV) -> None:
    count = limits.MAX_RANGE_RECORDS + 1
    for start in range(0, count, 1000):
        built = kv.atomic()
        for number in range(start, min(start + 1000, count)):
            built.put(f"many:{number:05}", number)
        await built.commit()
    with pytest.raises(RangeTooLarge):
        await kv.delete_range("many:")
    assert await kv.delete_range("many:", limit=limits.MAX_RANGE_RECORDS) == count - 1
    assert await kv.delete_range("many:", limit=limits.MAX_RANGE_RECORDS) == 1
