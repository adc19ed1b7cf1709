"""A program takes jobs, and ends them later. It can also purge a queue."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, Conflict, InvalidArgument, NoNodeReachable
from kvorum.patterns import FinalError, Postpone, Queue, RetryLater, sync
from kvorum.patterns.queue import records, taken_job
from kvorum.testing import advance
from tests.support.client.jobs import fail, finish, take
from tests.support.client.round_trips import counting
from tests.support.eventually import DEADLINE_SECONDS


async def test_each_way_to_end_a_job(memory: KV) -> None:
    queue = Queue(memory, "q")
    ids = [await queue.put(number) for number in range(6)]
    async with queue.consumer(limit=None, backoff=100) as consumer:
        done, failed, final, postponed, released, kept = [await consumer.take() for _ in ids]
        assert (done.queue, done.id, done.value, done.attempt) == ("q", ids[0], 0, 1)
        assert await done.finish()
        assert await failed.fail("no luck")
        assert await final.fail(FinalError("never"))
        assert await postponed.fail(Postpone(100))
        await released.release()
        assert (await done.finish(), await released.fail("late")) == (False, False)
        assert (await queue.get(kept.id)).state == "running"
    found = [await queue.get(job) for job in ids]
    assert [job and (job.state, job.attempts, job.errors) for job in found] == [
        None,
        ("delayed", 1, ("no luck",)),
        ("dead", 1, ("FinalError: never",)),
        ("delayed", 0, ()),
        ("waiting", 0, ()),
        ("waiting", 0, ()),
    ]


async def test_results_are_written_once(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.put(1)
    async with queue.consumer() as consumer:
        job = await consumer.take()
        with pytest.raises(Conflict):
            await job.finish(memory.atomic().check("sum", exists=True))
        assert await job.finish(memory.atomic().add("sum"))
        with pytest.raises(Conflict, match="is over"):
            await job.finish(memory.atomic().add("sum"))
    assert [(one.key, one.value) for one in await memory.list("")] == [("sum", 1)]


async def test_queues_take_turns_within_one_limit(memory: KV) -> None:
    first, second = Queue(memory, "a"), Queue(memory, "b")
    for number in range(3):
        await first.put(number)
        await second.put(number)
    async with first.consumer(also=[second], limit=3) as consumer:
        jobs = [await consumer.take(0) for _ in range(3)]
        assert [(job.queue, job.value) for job in jobs] == [("a", 0), ("b", 0), ("a", 1)]
        assert (await consumer.take(0), await consumer.take(0.01)) == (None, None)
        waiting = asyncio.create_task(consumer.take())
        await jobs[0].finish()
        assert (await waiting).queue == "b"
        waiting = asyncio.create_task(consumer.take())
        await consumer.set_queues([second])
        await consumer.set_limit(10)
        assert ((await waiting).queue, await consumer.take(0)) == ("b", None)
        assert await jobs[2].finish()  # Its queue was removed.
        waiting = asyncio.create_task(consumer.take())
        await asyncio.sleep(0)
    assert (await waiting, await consumer.take()) == (None, None)
    assert not await memory.list("queue:b:idle:")


@pytest.mark.parametrize("group", [None, "g"])
async def test_a_take_without_waiting_is_exact(kv: KV, group: str | None) -> None:
    queue = Queue(kv, "q")
    async with queue.consumer() as consumer:
        for number in range(4):
            assert await consumer.take(0.01 * (number % 2)) is None  # It may have a watch.
            await queue.put(number, group=group)
            job = await consumer.take(0)
            assert job.value == number
            await job.finish()
        with patch.object(kv._backend, "call", side_effect=NoNodeReachable("away", nodes=[])):
            with pytest.raises(NoNodeReachable):
                await consumer.take(0)
            assert await consumer.take(0.01) is None


async def test_the_lease_is_renewed_until_the_end(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.put(1)
    async with queue.consumer(lease=60) as consumer, queue.consumer() as rival:
        job = await consumer.take()
        for _ in range(5):
            await advance(memory, 30)
            assert (await rival.take(0), job.is_lost) == (None, False)
        job._attempt._taken.lease.end()  # as after an outage
        await advance(memory, 61)
        rival._intake._lanes[0].search._read_at -= 2
        assert ((await rival.take(0)).attempt, job.is_lost) == (2, True)
        assert not await job.finish()


async def test_a_job_that_kills_its_workers_is_dead(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.put("poison")
    await take(queue)
    await advance(memory, 61)
    await queue.put("good")
    async with queue.consumer(max_attempts=1) as consumer:
        assert (await consumer.take(0)).value == "good"
    assert [dead.value async for dead in queue.dead()] == ["poison"]


async def test_a_cancelled_take_loses_no_job_and_no_place(memory: KV) -> None:
    queue, values = Queue(memory, "q"), list[int]()
    async with queue.consumer(lease=1000) as consumer, asyncio.timeout(DEADLINE_SECONDS):
        for number in range(30):
            await queue.put(number)
            taking = asyncio.create_task(consumer.take())
            for _ in range(number):
                await asyncio.sleep(0)
            taking.cancel()
            await asyncio.wait([taking])
            job = await consumer.take() if taking.cancelled() else taking.result()
            assert (job.attempt, await job.finish()) == (1, True)
            values.append(job.value)
    assert values == list(range(30))


def test_other_threads_end_the_jobs() -> None:
    with kvorum.open_sync("memory:") as kv, ThreadPoolExecutor(3) as threads:
        queue, other = sync.Queue(kv, "a"), sync.Queue(kv, "b")
        for number in range(10):
            (queue if number % 2 else other).put(number)

        def end(job: sync.HeldJob[int]) -> bool:
            return job.finish(kv.atomic().add("sum", job.value))

        with queue.consumer(limit=3) as consumer:
            consumer.set_queues([queue, other])
            ends = [threads.submit(end, consumer.take()) for _ in range(10)]
            assert all(one.result() for one in ends)
            assert consumer.take(timeout=0.01) is None
        assert [(one.key, one.value) for one in kv.list("")] == [("sum", 45)]


@pytest.mark.parametrize("options", [{"limit": -1}, {"limit": "1"}, {"also": [1]}, {"lease": 0}])
async def test_wrong_options_are_refused(memory: KV, options: Any) -> None:
    with pytest.raises(InvalidArgument):
        Queue(memory, "q").consumer(**options)


async def test_purge_leaves_running_dead_and_scheduled_jobs(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.put("dead")
    await fail(queue, 1)
    await queue.put("running", group="g")
    await queue.put("admitted", group="h")
    running = await take(queue)
    await queue.schedule("small", 1, every=1000)
    await queue.schedule("large", "x" * 5000, every=1000)
    for group in None, "g":
        await queue.put("x" * 5000, group=group, key=f"key {group}")
        await queue.put("delayed", group=group, delay=1000)
    assert await queue.purge() == 5
    found = await queue.statistics()
    assert (found.waiting + found.delayed, found.running, found.dead) == (2, 1, 1)
    assert await queue.put_new("next", group="g", key="key g")
    async with running:
        pass
    assert (await queue.unschedule("small"), await queue.unschedule("large")) == (True, True)
    assert (await finish(queue, 1), await queue.delete_dead()) == (["next"], 1)
    await queue.run(print, until_empty=True)
    assert not await memory.list("queue:")


@pytest.mark.slow
@pytest.mark.parametrize(("group", "most_calls"), [(None, 12), ("g", 26)])
async def test_purge_needs_few_calls(memory: KV, group: str | None, most_calls: int) -> None:
    queue = Queue(memory, "q")
    for _ in range(5):
        atomic = memory.atomic()
        for number in range(200):
            queue.put_to(atomic, number, group=group)
        await atomic.commit()
    with counting(memory) as round_trips:
        assert await queue.purge() == 1000
    assert round_trips.count <= most_calls
    assert len((await memory.list("queue:")).entries) <= 2  # the state and the mark of the group


async def test_each_job_is_either_purged_or_run(memory: KV) -> None:
    queue, done, has_begun = Queue(memory, "q"), list[int](), asyncio.Event()
    atomic = memory.atomic()
    for number in range(150):
        queue.put_to(atomic, number, group=number % 3 or None)
    await atomic.commit()

    async def handle(job: Any) -> None:
        done.append(job.value)
        has_begun.set()

    working = asyncio.create_task(queue.run(handle, concurrency=4, until_empty=True))
    await has_begun.wait()
    purged = await queue.purge()
    await asyncio.wait_for(working, DEADLINE_SECONDS)
    assert len(set(done)) == len(done) == 150 - purged


async def test_jobs_that_fail_together_return_in_this_order(memory: KV) -> None:
    """Each job has its own estimate of the store's clock, and these differ slightly."""
    queue = Queue(memory, "q")
    for number in range(20):
        await queue.put(number)
    async with queue.consumer(limit=None) as consumer:
        held = [await consumer.take() for _ in range(20)]
        with patch.object(records, "_CLOCK_STEP", timedelta(seconds=DEADLINE_SECONDS)):
            await asyncio.gather(*(job.fail(RetryLater(100)) for job in reversed(held)))
    page = await queue.jobs("delayed")
    assert [job.value for job in page.jobs] == list(reversed(range(20)))


async def test_the_order_of_failed_jobs_does_not_extend_their_pause(memory: KV) -> None:
    """Otherwise, a job that has failed later could become free first."""
    queue = Queue(memory, "q")
    await queue.put("a")
    async with queue.consumer() as consumer:
        job = await consumer.take()
        with patch.object(taken_job, "distinct", lambda now: now + timedelta(hours=1)):
            await job.fail(RetryLater(0))
        await advance(memory, 1)
        assert (await consumer.take(timeout=0)).value == "a"
