"""A job begins after the last call of `debounce`, and never beside the previous one."""

import asyncio

import pytest

from kvorum import KV, InvalidArgument
from kvorum.patterns import Queue
from tests.support.client.jobs import finish, take, worker
from tests.support.eventually import DEADLINE_SECONDS


async def test_the_waiting_job_is_replaced_and_its_delay_begins_again(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.put("first", key=7)
    ids = await asyncio.gather(*(queue.debounce(n, key=7, delay=3600) for n in range(5)))
    [job] = (await queue.jobs("delayed")).jobs
    assert (job.id, (await queue.statistics()).waiting) == (ids[job.value], 0)
    await queue.debounce("last", key="7", delay=0.001)
    assert await finish(queue, 1) == ["last"]
    assert not await memory.list("queue:")


@pytest.mark.parametrize(("attempts", "runs"), [(0, ["c"]), (1, ["c"]), (2, ["a", "c"])])
async def test_one_more_job_runs_after_the_running_one(
    memory: KV, attempts: int, runs: list[str]
) -> None:
    queue = Queue(memory, "q")
    done: list[str] = []
    await queue.debounce("a", key="k", delay=0)
    running = await take(queue, max_attempts=attempts or 1, backoff=0.3)
    await queue.debounce("b", key="k", delay=0)
    await queue.debounce("c", key="k", delay=0)
    async with worker(queue, done), asyncio.timeout(DEADLINE_SECONDS):
        async with running:
            while not (await queue.statistics()).delayed:  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.01)
            assert not done
            if attempts:
                raise ValueError("the first job fails")
        while "c" not in done:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.01)
    assert done == runs


@pytest.mark.parametrize("has_first_ended", [False, True])
async def test_a_job_is_replaced_while_a_worker_has_taken_it_too_early(
    memory: KV, monkeypatch: pytest.MonkeyPatch, has_first_ended: bool
) -> None:
    queue = Queue(memory, "q")
    await queue.debounce("a", key="k", delay=0)
    running = await take(queue)
    await queue.debounce("b", key="k", delay=0)
    is_taken, may_go_on = asyncio.Event(), asyncio.Event()

    async def hesitate(*_: object) -> None:
        is_taken.set()
        await may_go_on.wait()

    monkeypatch.setattr("kvorum.patterns.queue.taken_job.refusal_of", hesitate)
    finishing = asyncio.create_task(finish(queue, 1))
    async with running, asyncio.timeout(DEADLINE_SECONDS):
        await is_taken.wait()
        await queue.debounce("c", key="k", delay=0)
        if not has_first_ended:
            may_go_on.set()
            while not (await queue.statistics()).delayed:  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.01)
    may_go_on.set()
    assert await finishing == ["c"]
    assert not await memory.list("queue:")


async def test_a_schedule_is_not_replaced(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", 1, every=86_400)
    with pytest.raises(InvalidArgument, match="has a schedule"):
        await queue.debounce(2, key="k", delay=1)


async def test_put_new_says_whether_it_has_added_a_job(memory: KV) -> None:
    queue = Queue(memory, "q")
    job = await queue.put_new("a", key="k")
    assert (await queue.put_new("b", key="k"), await queue.put("c", key="k")) == (None, job)
