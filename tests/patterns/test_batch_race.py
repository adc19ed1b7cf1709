"""A bulk load continues after a leader was killed, and after it was interrupted by a lost
majority."""

import asyncio

import pytest

import kvorum
from kvorum import BatchInterrupted
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import BatchProgress, batch_get, batch_put
from tests.support.cluster import clusters

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

three_nodes = clusters.three_nodes  # new nodes start faster than these keys are deleted

ITEMS = 40_000
IN_FLIGHT = 2
"""So few chunks that most items are unsent at each fault."""


async def test_a_bulk_load_survives_failovers_and_can_be_resumed(three_nodes: LocalCluster) -> None:
    done = 0
    moved, never = asyncio.Event(), asyncio.Event()

    async def note(progress: BatchProgress) -> None:
        nonlocal done
        done = progress.done
        moved.set()
        if done > ITEMS * 0.6:  # so many items that the batch is still running when it is cancelled
            await never.wait()

    async def until(share: float) -> None:
        async with asyncio.timeout(60):
            while done < ITEMS * share:
                moved.clear()
                await moved.wait()

    async with kvorum.open(three_nodes.target, timeout=60) as kv:
        items = [(f"bulk:{number:06}", number) for number in range(ITEMS)]
        leader = await three_nodes.leader()
        loading = asyncio.create_task(batch_put(kv, items, in_flight=IN_FLIGHT, on_progress=note))
        await until(0.2)
        three_nodes.kill(leader)
        await three_nodes.restart(leader)
        await until(0.5)
        loading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await loading
        resumed_at = done
        assert resumed_at < ITEMS
        result = await batch_put(kv, items, skip=resumed_at)
        assert (result.done, result.changed) == (ITEMS, ITEMS - resumed_at)
        entries = [entry async for entry in kv.scan("bulk:")]
        assert [(entry.key, entry.value) for entry in entries] == items
        # Finished items were not written again. Items in flight may have been.
        assert {entry.version for entry in entries[:resumed_at]} == {1}
        assert {entry.version for entry in entries[resumed_at:]} <= {1, 2}


async def test_without_a_majority_the_error_says_where_to_continue(
    three_nodes: LocalCluster,
) -> None:
    async with kvorum.open(three_nodes.target, timeout=60) as kv:
        followers = [one.name for one in three_nodes.nodes]
        followers.remove(await three_nodes.leader())
        items = [(f"k{number:05}", number) for number in range(ITEMS // 2)]
        await batch_put(kv, items[:500])  # The short timeout below can end before any chunk.

        async def lose_the_majority(progress: BatchProgress) -> None:
            while followers:
                three_nodes.kill(followers.pop())

        with pytest.raises(BatchInterrupted) as raised:
            await batch_put(
                kv, items, skip=500, in_flight=IN_FLIGHT, on_progress=lose_the_majority, timeout=2
            )
        done = raised.value.done
        assert 500 <= done < len(items)
        assert done > 500 or followers
        await three_nodes.up()
        result = await batch_put(kv, items, skip=done)
        assert result.changed == len(items) - done
        assert (
            await batch_get(kv, [key for key, _ in items[done - 500 : done + 500]])
        ).missing == ()
