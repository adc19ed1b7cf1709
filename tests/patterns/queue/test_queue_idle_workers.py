"""Only one of the idle workers tries to take a job, and no job waits for a worker that is gone."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvorum import KV
from kvorum.patterns import Outcome, Queue
from kvorum.patterns.queue import idle_workers, search
from tests.support.client.round_trips import counting
from tests.support.eventually import DEADLINE_SECONDS, eventually


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No worker passes another one, and none reads again, however busy the machine is."""
    monkeypatch.setattr(idle_workers, "_PATIENCE_SECONDS", 1000)
    monkeypatch.setattr(idle_workers, "_ECHO_SECONDS", 1000)
    monkeypatch.setattr(search, "_IDLE_SECONDS", 1000)


async def settled(kv: KV, idle: int) -> None:
    """Wait until so many workers are idle, and they have handled all changes of groups."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while [":idle:" in one.key for one in await kv.list("queue:q:")] != [True] * idle:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.005)


@asynccontextmanager
async def workers(kv: KV, count: int, **options: Any) -> AsyncIterator[asyncio.Queue[int]]:
    """Yield a queue that gets the number of a worker whenever it has finished a job."""
    stop, done = asyncio.Event(), asyncio.Queue[int]()

    async def handle(_: object) -> None:
        pass

    async def work(number: int) -> None:
        async def report(_: Outcome[Any]) -> None:
            done.put_nowait(number)

        await Queue(kv, "q").run(handle, stop=stop, on_outcome=report, lease=3000, **options)

    async with asyncio.timeout(DEADLINE_SECONDS), asyncio.TaskGroup() as tasks:
        for number in range(count):
            tasks.create_task(work(number))
        yield done
        stop.set()


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.parametrize(("group", "calls"), [(None, 3), ("g", 8)])
async def test_a_job_costs_the_same_with_any_number_of_workers(
    memory: KV, group: str | None, calls: int, concurrency: int
) -> None:
    takers = []
    async with workers(memory, 8, concurrency=concurrency) as done:
        await settled(memory, 8)
        with counting(memory) as round_trips:
            for number in range(8):
                await Queue(memory, "q").put(number, group=group)
                takers.append(await done.get())
                await settled(memory, 8)
    assert round_trips.requests.count("txn") == 8 * calls
    assert sorted(takers) == list(range(8))  # They take turns.
    assert not await memory.list("queue:")


async def test_a_single_worker_has_no_record_after_its_first_job(memory: KV) -> None:
    async with workers(memory, 1) as done:
        await settled(memory, 1)
        await Queue(memory, "q").put(1)
        await done.get()
        assert not await memory.list("queue:")
        async with workers(memory, 1):
            await settled(memory, 2)


async def test_workers_that_were_killed_are_passed_once(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idle_workers, "_PATIENCE_SECONDS", 0.01)
    for number in range(20):
        await memory.put(f"queue:q:idle:{number}", None)
    async with workers(memory, 1) as done:
        await settled(memory, 21)
        await Queue(memory, "q").put(1, group="g")
        await done.get()
        await settled(memory, 1)


@pytest.mark.usefixtures("patient")
async def test_a_worker_whose_record_is_gone_writes_it_again(memory: KV) -> None:
    async with workers(memory, 2):
        await settled(memory, 2)
        await memory.delete_range("queue:q:idle:")
        await settled(memory, 2)


@pytest.mark.usefixtures("patient")
async def test_a_worker_that_is_busy_with_another_queue_leaves_the_job_to_others(
    memory: KV,
) -> None:
    queue, other = Queue(memory, "q"), Queue(memory, "other")
    async with queue.consumer(also=[other], lease=3000) as busy:
        taking = asyncio.create_task(busy.take())
        await settled(memory, 1)
        await other.put("long")
        await taking
        async with workers(memory, 1) as done:
            await settled(memory, 2)
            await queue.put(1)
            await eventually(done.qsize)


@pytest.mark.usefixtures("patient")
async def test_jobs_that_reach_several_queues_at_once_begin_at_once(memory: KV) -> None:
    queue, other = Queue(memory, "q"), Queue(memory, "other")
    async with (
        asyncio.timeout(DEADLINE_SECONDS),
        other.consumer(also=[queue], lease=3000) as first,
        other.consumer(also=[queue], lease=3000) as second,
    ):
        takings = []
        for consumer in (first, second):
            takings.append(asyncio.create_task(consumer.take()))
            await settled(memory, len(takings))
        other.put_to(putting := memory.atomic(), 1)
        queue.put_to(putting, 2)
        await putting.commit()
        assert [job and job.value for job in await asyncio.gather(*takings)] == [1, 2]


async def test_the_urgent_job_comes_first_although_the_first_worker_was_killed(memory: KV) -> None:
    queue = Queue(memory, "q")
    await memory.put("queue:q:idle:killed", None)
    async with queue.consumer() as consumer:
        taking = asyncio.create_task(consumer.take())
        await settled(memory, 2)
        queue.put_to(putting := memory.atomic(), "urgent", priority=1)
        queue.put_to(putting, "bulk")
        await putting.commit()
        job = await taking
        assert job is not None
        assert job.value == "urgent"


@pytest.mark.parametrize("killed", [1, 2])
async def test_the_only_worker_keeps_the_order_although_earlier_ones_were_killed(
    memory: KV, killed: int
) -> None:
    queue = Queue(memory, "q")
    for number in range(killed):
        await memory.put(f"queue:q:idle:killed{number}", None)
    async with queue.consumer(limit=None) as consumer:
        taking = asyncio.create_task(consumer.take())
        await settled(memory, killed + 1)
        putting = memory.atomic()
        for number in range(4):
            queue.put_to(putting, number)
        await putting.commit()
        jobs = [await taking, *[await consumer.take() for _ in range(3)]]
        assert [job and job.value for job in jobs] == [0, 1, 2, 3]
