"""The jobs of a group run in order, and groups take turns."""

import asyncio
import random
from typing import Any

import pytest

from kvorum import KV, InvalidArgument, Transaction
from kvorum.patterns import BlockingJob, GroupStatistics, Job, JobState, Queue
from kvorum.patterns.queue import groups
from kvorum.testing import advance
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.client.jobs import fail, finish, take, worker
from tests.support.eventually import eventually


async def drain(queue: Queue[Any], **options: Any) -> list[Any]:
    """Run all jobs that can run now, and return their values."""
    done = []

    async def handle(job: Job[Any]) -> None:
        done.append(job.value)

    await queue.run(handle, until_empty=True, **options)
    return done


async def fill(kv: KV, jobs: list[tuple[str, Any]]) -> Queue[Any]:
    queue = Queue(kv, "q")
    for first in range(0, len(jobs), 200):
        atomic = kv.atomic()
        for group, value in jobs[first : first + 200]:
            queue.put_to(atomic, value, group=group)
        await atomic.commit()
    return queue


async def test_the_commits_give_the_order(memory: KV) -> None:
    queue = Queue(memory, "q")
    queue.put_to(late := memory.atomic(), 4, group="chat:7", priority=9)
    await queue.put(1, group="chat:7", priority=-9)

    async def body(txn: Transaction) -> None:
        queue.put_to(txn, 2, group="chat:7")
        queue.put_to(txn, "3" * 5000, group="chat:7")

    await memory.transaction().run(body)
    await late.commit()
    async with await take(queue) as job:
        assert (job.value, job.group, await drain(queue)) == (1, "chat:7", [])
        queue.put_to(results := memory.atomic(), 5, group="chat:7")
        await job.finish(results)
    assert await drain(queue, concurrency=4) == [2, "3" * 5000, 4, 5]
    assert not await memory.list("queue:")


async def test_groups_take_turns(memory: KV) -> None:
    queue = await fill(memory, [("big", "big")] * 200 + [("small", "small")] * 2)
    await queue.put("plain")
    await queue.put("urgent", group="z", priority=1)
    assert await finish(queue, 7) == ["urgent", "plain", "big", "small", "big", "small", "big"]


async def test_a_waiting_worker_follows_puts_and_pauses(memory: KV) -> None:
    queue, done = Queue(memory, "q"), list[int]()
    async with worker(Queue(memory, "q"), done):
        await queue.put(0, group=7, delay=0.02)
        await eventually(lambda: done == [0])
        assert [await queue.pause(7), await queue.pause("7")] == [True, False]
        await queue.put(2, group=7)
        await queue.put(1, group=8)
        await eventually(lambda: done == [0, 1])
        assert [await queue.resume(7), await queue.resume(7)] == [True, False]
        await eventually(lambda: done == [0, 1, 2])


async def test_a_retry_holds_up_its_group_also_across_a_pause(memory: KV) -> None:
    queue = await fill(memory, [("g", 1), ("g", 2)])
    await fail(queue, 1, max_attempts=2)
    assert await drain(queue) == []
    await queue.pause("g")
    await advance(memory, 60)
    assert await drain(queue) == []
    await queue.resume("g")
    async with await take(queue) as job:
        assert (job.value, job.attempt, job.errors) == (1, 2, ("ValueError: 1",))
    assert await drain(queue) == [2]


async def test_dead_and_cancelled_jobs_do_not_hold_up_their_group(memory: KV) -> None:
    queue = Queue(memory, "q")
    ids = [await queue.put(n, group="g", key=n, delay=3600 if n == 1 else 0) for n in range(80)]
    await fail(queue, 1)
    assert await drain(queue) == []
    assert all([await queue.cancel(key=n) for n in range(1, 78)])
    assert await queue.retry(ids[0])
    assert await drain(queue) == [78, 79, 0]
    assert not await memory.list("queue:")


async def test_all_dead_jobs_are_retried_in_the_order_of_their_group(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.patterns.queue.dead_jobs._BATCH_JOBS", 5)
    queue, progress = await fill(memory, [("g", n) for n in range(12)]), list[int]()
    await queue.put("plain")
    await fail(queue, 13)

    async def note(jobs: int) -> None:
        progress.append(jobs)

    assert (await queue.retry_dead(on_progress=note)).retried == 13
    assert await drain(queue) == ["plain", *range(12)]
    assert progress[-1] == 13


@pytest.mark.parametrize("has_died", [False, True])
async def test_a_deleted_job_holds_up_its_group_while_it_runs(memory: KV, has_died: bool) -> None:
    queue = await fill(memory, [("g", 1), ("g", 2)])
    job = await take(queue)
    assert (await queue.cancel(job.id), await queue.delete(job.id)) == (False, True)
    assert await drain(queue) == []
    if has_died:
        await advance(memory, 120)
    else:
        async with job:
            raise ValueError("no retry follows")
    assert await drain(queue) == [2]
    assert not await memory.list("queue:")


async def test_a_delay_counts_from_the_put(memory: KV) -> None:
    queue = await fill(memory, [("g", 1)])
    await queue.put(2, group="g", delay=100)
    await queue.put(3, group="g")
    await advance(memory, 60)
    assert await drain(queue) == [1]
    await advance(memory, 41)
    assert await drain(queue) == [2, 3]


async def test_several_jobs_begin_in_order(memory: KV) -> None:
    queue = await fill(memory, [("g", n) for n in range(6)])
    jobs = [await take(queue, group_concurrency=3) for _ in range(3)]
    assert ([job.value for job in jobs], await drain(queue, group_concurrency=3)) == ([0, 1, 2], [])
    async with jobs[0]:
        raise ValueError("its retry uses one place")
    assert await drain(queue, group_concurrency=3) == []
    async with jobs[1]:
        pass
    fourth = await take(queue, group_concurrency=3)
    assert (fourth.value, await drain(queue, group_concurrency=3)) == (3, [])
    for job in jobs[2], fourth:
        async with job:
            pass
    assert await drain(queue, group_concurrency=3, concurrency=3) == [4, 5]
    await advance(memory, 60)
    assert await drain(queue, group_concurrency=3) == [0]
    assert not await memory.list("queue:")


async def test_a_delayed_job_uses_one_place_of_its_group(memory: KV) -> None:
    queue = Queue(memory, "q")
    for number in range(5):
        await queue.put(number, group="g", delay=600 if number in (0, 1, 3) else 0)
    assert await drain(queue, group_concurrency=3) == [2]
    await advance(memory, 601)
    assert sorted(await drain(queue, group_concurrency=3)) == [0, 1, 3, 4]


@pytest.mark.parametrize("change", ["none", "cancel", "pause", "delay", "delete the running one"])
async def test_a_worker_that_finishes_a_job_admits_the_next_one(memory: KV, change: str) -> None:
    queue = Queue(memory, "q")
    ids = [
        await queue.put(n, group="g", delay=600 * (n == 2 and change == "delay")) for n in range(4)
    ]
    async with queue.consumer() as consumer:
        await (await consumer.take(0)).finish()
        job = await consumer.take(0)
        await consumer._intake._lanes[0].search.successors._groups["g"].reading
        if change == "cancel":
            await queue.cancel(ids[2])
        elif change == "pause":
            await queue.pause("g")
        elif change == "delete the running one":
            await queue.delete(job.id)
        assert await job.finish()
        is_marked = bool(await memory.list("queue:q:group:changed:"))
        assert is_marked == (change in ("cancel", "pause", "delay"))
    assert await drain(queue) == {"cancel": [3], "pause": [], "delay": []}.get(change, [2, 3])


async def test_a_list_of_a_line_passes_few_finished_jobs(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.patterns.queue.groups._SPAN_ENTRIES", 4)
    queue, carry, spans = Queue(memory, "q"), memory._backend.call, list[tuple[int, int]]()

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        ranges = [one.list.range for one in call.txn.transaction.operations]
        lines = [one for one in ranges if b":line:" in one.start]
        spans.extend((int(one.start[-19:]), int(one.end[-19:])) for one in lines)
        return await carry(call, timeout_seconds=timeout_seconds)

    monkeypatch.setattr(memory._backend, "call", call)
    for count in 30, 2, 9:  # Each line of the group begins with the number 1.
        await fill(memory, [("g", n) for n in range(count)])
        for number in range(count):
            spans.clear()
            async with await take(queue) as job:
                assert job.value == number
                await job.finish(memory.atomic().put("result", number))
            assert number == 0 or all(
                number - 3 <= start and end <= count + 6 for start, end in spans
            )
        assert await drain(queue) == []
        assert not await memory.list("queue:")


@pytest.mark.parametrize("restored_jobs", [3, 12])
async def test_a_worker_finds_the_jobs_that_a_restore_has_brought_back(
    memory: KV, restored_jobs: int
) -> None:
    queue = await fill(memory, [("g", n) for n in range(restored_jobs)])
    state = await memory.get("queue:q:group:line:g:state")
    async with queue.consumer() as consumer:
        later = groups._Span(state.created_revision, first=9, end=209)
        consumer._intake._lanes[0].search._groups._spans["g"] = later
        assert (await consumer.take(0)).value == 0


async def test_waiting_times_include_paused_groups(memory: KV) -> None:
    queue = await fill(memory, [("paused", 1)])
    await queue.pause("paused")
    await advance(memory, 600)
    await queue.put(2, group="active")
    found = await queue.statistics()
    assert (found.oldest_seconds > 599, found.is_oldest_paused) == (True, True)
    assert [group.oldest_seconds > 599 for group in found.largest_groups] == [False, True]
    await queue.resume("paused")
    assert not (await queue.statistics()).is_oldest_paused


async def test_statistics_read_a_limited_number_of_groups(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.patterns.queue.statistics._PAGE_PLACES", 10)
    monkeypatch.setattr("kvorum.patterns.queue.statistics._MAX_GROUPS", 20)
    queue = await fill(memory, [("z", 0)] * 3 + [(f"g{n}", n) for n in range(100)])
    await queue.pause("z")
    found = await queue.statistics()
    assert (found.waiting, found.has_more_groups, found.is_oldest_paused) == (103, True, True)
    assert found.paused_groups == (GroupStatistics("z", 3, is_paused=True),)


async def test_a_damaged_job_is_dead_and_its_group_goes_on(memory: KV) -> None:
    queue = Queue(memory, "q")
    job, _ = await queue.put(1, group="g"), await queue.put(2, group="g")
    await memory.put(f"queue:q:job:{job}", 1, metadata=b"wrong")
    assert await drain(queue) == [2]
    statistics = await queue.statistics()
    assert (statistics.waiting, statistics.dead) == (0, 1)


async def test_statistics_and_lists_show_groups(memory: KV) -> None:
    queue = await fill(memory, [("a:%", n) for n in range(1100)] + [("b", 1), ("b", 2)])
    await queue.put(3, group="b", delay=3600)
    await queue.put("plain", delay=3600)
    await queue.pause("a:%")
    await queue.pause("empty")
    running = await take(queue)
    found = await queue.statistics()
    assert (found.waiting, found.delayed, found.running) == (1101, 2, 1)
    large = GroupStatistics("a:%", 1100, is_paused=True)
    assert found.largest_groups == (large, GroupStatistics("b", 3, is_paused=False))
    assert found.paused_groups == (large, GroupStatistics("empty", 0, is_paused=True))
    limits: dict[JobState, int] = {"waiting": 600, "delayed": 1, "running": 1}
    for state, limit in limits.items():
        page = await queue.jobs(state, limit=limit)
        rest = (
            (await queue.jobs(state, limit=limit, cursor=page.cursor)).jobs if page.cursor else ()
        )
        assert len({job.id for job in page.jobs + rest}) == getattr(found, state)
    job = await queue.get(running.id)
    assert job is not None
    assert (job.state, job.group) == ("running", "b")


async def test_a_blocking_handler_finishes_a_job_of_a_group(memory: KV) -> None:
    def handle(job: BlockingJob[int]) -> None:
        job.finish(job.kv.atomic().add(f"sum:{job.group}", job.value))

    await (await fill(memory, [("g", 1), ("g", 2)])).run(handle, until_empty=True)
    assert await memory.get_value("sum:g") == 3


@pytest.mark.parametrize("group", ["", "x" * 129, "\ud800", 1.5])
async def test_wrong_groups_are_refused(memory: KV, group: Any) -> None:
    with pytest.raises(InvalidArgument, match="group"):
        await Queue(memory, "q").put(1, group=group)


async def test_the_cost_of_a_job_depends_on_no_other_groups(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each second, a worker would admit more jobs ahead of those that this test finishes.
    monkeypatch.setattr("kvorum.patterns.queue.search._FRESH_SECONDS", 600.0)
    carry, rows = memory._backend.call, list[int]()

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        reply = await carry(call, timeout_seconds=timeout_seconds)
        rows.append(reply.SerializeToString().count(b"queue:q:"))
        return reply

    async def cost(jobs: list[tuple[str, int]]) -> tuple[int, int]:
        """The round trips and the returned rows of 200 jobs."""
        await memory.delete_range("queue:")
        queue = await fill(memory, jobs)
        await queue.pause("paused")
        with monkeypatch.context() as patch:
            rows.clear()
            patch.setattr(memory._backend, "call", call)
            await finish(queue, 200)
        return len(rows), sum(rows)

    few = [(f"g{n % 10}", n) for n in range(200)]
    trips, returned = await cost(few)
    assert trips < 3 * 200
    for jobs in [(f"g{n}", n) for n in range(1000)], [("paused", 0)] * 1000 + few:
        other_trips, other_returned = await cost(jobs)
        assert other_trips < 1.25 * trips
        assert other_returned < 1.25 * returned


@pytest.mark.parametrize(("seed", "several"), [(1, 1), (2, 1), (3, 2)])
async def test_rivals_keep_the_order(memory: KV, seed: int, several: int) -> None:
    chance, queue = random.Random(seed), Queue(memory, "q")
    begun: dict[str | None, list[int]] = {group: [] for group in "abc"}
    running = dict.fromkeys(begun, 0)
    expected: dict[str | None, list[int]] = {group: [] for group in "abc"}
    peaks, stop = [], asyncio.Event()

    async def handle(job: Job[int]) -> None:
        running[job.group] += 1
        peaks.append(running[job.group])
        if job.attempt == 1:
            begun[job.group].append(job.value)
        await asyncio.sleep(chance.random() / 200)
        running[job.group] -= 1
        if chance.random() < 0.1:
            raise ValueError("by chance")

    options: Any = {"concurrency": 3, "group_concurrency": several, "backoff": 0.001, "stop": stop}
    async with asyncio.TaskGroup() as tasks:
        for _ in range(3):
            tasks.create_task(Queue(memory, "q").run(handle, **options))
        for number in range(60):
            job = await queue.put(number, group=(group := chance.choice("abc")))
            if chance.random() > 0.2 or not await queue.cancel(job):
                expected[group].append(number)
            await chance.choice([queue.pause, queue.resume])(chance.choice("abc"))
        for group in "abc":
            await queue.resume(group)
        async with asyncio.timeout(15):  # A missed change would wait for 20 s.
            while any(":idle:" not in one.key for one in await memory.list("queue:")):  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.01)
        stop.set()
    assert not await memory.list("queue:")
    assert begun == expected
    assert max(peaks) <= several
