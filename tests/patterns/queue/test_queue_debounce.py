"""A job begins after the last call of `debounce`, and never beside the previous one."""

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from kvorum import KV, InvalidArgument
from kvorum.patterns import Queue
from kvorum.patterns.queue import debouncing
from kvorum.testing import advance
from tests.support.client.jobs import fail, finish, take, worker
from tests.support.client.round_trips import counting
from tests.support.eventually import DEADLINE_SECONDS, eventually


async def test_the_waiting_job_is_replaced_and_its_delay_begins_again(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.put("first", key=7)
    ids = await asyncio.gather(*(queue.debounce(n, key=7, delay=3600) for n in range(5)))
    [job] = (await queue.jobs("delayed")).jobs
    assert (job.id, (await queue.statistics()).waiting) == (ids[job.value], 0)
    await queue.debounce("last", key="7", delay=0.001)
    assert await finish(queue, 1) == ["last"]
    assert not await memory.list("queue:")


@pytest.mark.parametrize(("attempts", "runs"), [(0, ["c"]), (1, ["c"]), (2, ["c"])])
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


async def test_a_burst_of_one_store_costs_few_calls_and_its_last_call_wins(memory: KV) -> None:
    with counting(memory) as round_trips:
        calls = (Queue(memory, "q").debounce(n, key="k", delay=600) for n in range(500))
        ids = await asyncio.gather(*calls)
    [job] = (await Queue(memory, "q").jobs("delayed")).jobs
    assert (job.value, job.id) == (499, ids[-1])
    assert round_trips.count <= 5


@pytest.mark.parametrize(("rival", "value"), [("debounce", "rival"), ("put", "own")])
async def test_a_call_that_loses_against_another_debounce_is_complete(
    memory: KV, monkeypatch: pytest.MonkeyPatch, rival: str, value: str
) -> None:
    queue, plan = Queue(memory, "q"), debouncing._Writer._plan

    async def lose(writer: Any, *arguments: Any) -> str:
        monkeypatch.setattr(debouncing._Writer, "_plan", plan)
        job = await plan(writer, *arguments)
        if rival == "put":
            await queue.put("rival", key="k", delay=600)
        else:  # as in another process
            call = debouncing.Call(b'"rival"', arguments[1].delay, None, "a0", "")
            burst = debouncing._Burst(calls=[call])
            await debouncing._Writer(memory, queue._keys, "k", burst, writer.deadline).complete(
                call
            )
        return job

    monkeypatch.setattr(debouncing._Writer, "_plan", lose)
    result = await queue.debounce("own", key="k", delay=600)
    assert [(job.id, job.value) for job in (await queue.jobs("delayed")).jobs] == [(result, value)]


async def test_a_call_does_not_lose_against_one_that_has_returned_before_it(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, find, later = Queue(memory, "q"), debouncing._Writer._find, []

    async def answer_late(writer: Any) -> Any:
        monkeypatch.setattr(debouncing._Writer, "_find", find)
        entry = await find(writer)
        call = debouncing.Call(b'"rival"', timedelta(seconds=600), None, "a0", "")
        burst = debouncing._Burst(calls=[call])  # as in another process
        await debouncing._Writer(memory, queue._keys, "k", burst, writer.deadline).complete(call)
        later.append(asyncio.create_task(queue.debounce("newest", key="k", delay=600)))
        await eventually(lambda: len(writer.burst.calls) == 2)
        return entry

    monkeypatch.setattr(debouncing._Writer, "_find", answer_late)
    await queue.debounce("oldest", key="k", delay=600)
    await later[0]
    assert [job.value for job in (await queue.jobs("delayed")).jobs] == ["newest"]


@pytest.mark.parametrize("group", [None, "g"])
async def test_calls_that_never_pause_do_not_delay_a_job_beyond_its_maximum(
    memory: KV, group: str | None
) -> None:
    queue = Queue(memory, "q")

    async def call(value: object) -> str:
        return await queue.debounce(value, key="k", delay=600, max_delay=1000, group=group)

    async with queue.consumer() as consumer:
        for number in range(4):
            assert await consumer.take(0) is None
            last = await call(number)
            await advance(memory, 300)
        await queue.put("later", group=group)
        assert await call("last") == last  # It keeps its turn.
        job = await consumer.take(0)
        assert job.value == "last"
        await call("next")  # The maximum begins again.
        await job.finish()
        assert await finish(queue, 1) == ["later"]
        assert await consumer.take(0) is None


@pytest.mark.parametrize("is_running", [False, True])
async def test_the_new_job_stays_in_the_group(memory: KV, is_running: bool) -> None:
    queue = Queue(memory, "q")
    await queue.put("old", key="k", group="tenant:7")
    async with queue.consumer() as consumer:
        running = await consumer.take(0) if is_running else None
        await queue.pause("tenant:7")
        new = await queue.debounce("new", key="k", delay=0)
        if running:
            await running.finish()
        assert ((await queue.get(new)).group, await consumer.take(0)) == ("tenant:7", None)
        await queue.resume("tenant:7")
    assert await finish(queue, 1) == ["new"]


@pytest.mark.parametrize("end", ["failure", "crash and failure", "cancelled successor"])
async def test_a_job_that_has_a_successor_is_not_retried(memory: KV, end: str) -> None:
    queue = Queue(memory, "q")
    broken = await queue.debounce("broken", key="k", delay=0)
    job = await take(queue)
    corrected = await queue.debounce("corrected", key="k", delay=600)
    if end == "cancelled successor":
        await queue.cancel(corrected)
    if end == "crash and failure":
        await advance(memory, 61)
        await fail(queue, 1, max_attempts=10)
    else:
        async with job:
            raise ValueError("it cannot be rendered")
    left = [(job.id, job.key) for job in (await queue.jobs("delayed")).jobs]
    assert left == [(broken if end == "cancelled successor" else corrected, "k")]


async def test_a_job_that_has_put_its_own_key_is_still_retried(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.put("first", key="k")
    async with await take(queue):
        await queue.put("next", key="k", delay=600)
        raise ValueError("after the put")
    assert (await queue.statistics()).delayed == 2


async def test_a_schedule_is_not_replaced(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", 1, every=86_400)
    with pytest.raises(InvalidArgument, match="has a schedule"):
        await queue.debounce(2, key="k", delay=1)


async def test_put_new_says_whether_it_has_added_a_job(memory: KV) -> None:
    queue = Queue(memory, "q")
    job = await queue.put_new("a", key="k")
    assert (await queue.put_new("b", key="k"), await queue.put("c", key="k")) == (None, job)
