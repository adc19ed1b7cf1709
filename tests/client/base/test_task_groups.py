"""After an error, no concurrent work is left running."""

import asyncio

import pytest

from kvorum import Closed, Unavailable
from kvorum._base.task_groups import gather_or_cancel, gather_to_end


async def fail(error: Exception, turns: int = 0) -> None:
    for _ in range(turns):
        await asyncio.sleep(0)
    raise error


@pytest.mark.parametrize("gather", [gather_or_cancel, gather_to_end])
async def test_results_keep_their_order(gather) -> None:
    assert await gather([asyncio.sleep(0.001, "a"), asyncio.sleep(0, "b")]) == ["a", "b"]
    assert await gather([]) == []


async def test_an_error_cancels_the_reads_and_is_raised_itself() -> None:
    before, error = asyncio.all_tasks(), Unavailable("down")
    with pytest.raises(Unavailable) as raised:
        await gather_or_cancel([asyncio.Event().wait(), fail(error), fail(Closed("later"), 5)])
    assert (raised.value, error.__context__, asyncio.all_tasks()) == (error, None, before)
    await asyncio.sleep(0)  # The caller is not cancelled.


async def test_an_error_waits_for_the_writes() -> None:
    with pytest.raises(Closed):
        await gather_to_end([fail(Closed("later"), 5), fail(Unavailable("down"))])


@pytest.mark.parametrize("gather", [gather_or_cancel, gather_to_end])
async def test_a_cancelled_caller_cancels_all_work(gather) -> None:
    before = asyncio.all_tasks()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.001):
            await gather(asyncio.Event().wait() for _ in range(3))
    assert asyncio.all_tasks() == before
