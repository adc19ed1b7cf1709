"""Job queues."""

from typing import Any

import pytest

from kvorum import KV, Conflict
from kvorum.patterns import BlockingJob, Job, Queue, queue_names
from tests.conformance.helpers import HOUR, A, B, T, present, value_of
from tests.conformance.with_tasks import meanwhile

MAILS = f"{T}mails"


async def finish(queue: Queue[Any], count: int) -> list[Any]:
    done = []
    async for job in queue.consume():
        async with job:
            done.append(job.value)
        if len(done) == count:
            break
    return done


async def test_jobs_are_done_by_priority_and_time(kv: KV) -> None:
    queue = Queue(kv, MAILS)
    first = await queue.put("a", key="once")
    assert await queue.put("again", key="once") == first
    await queue.put("late", priority=-5)
    await queue.put("urgent", priority=5)
    queue.put_to(order := kv.atomic().put(A, "book"), "atomic")
    await order.commit()
    queue.put_to(refused := kv.atomic().check(A, exists=False), "refused")
    with pytest.raises(Conflict):
        await refused.commit()

    async def body(txn: Any) -> None:
        queue.put_to(txn, await value_of(txn, A))

    await kv.transaction().run(body)
    scheduled = await queue.schedule("hourly", "report", every=1000 * HOUR)

    statistics = await queue.statistics()
    assert (statistics.waiting, statistics.delayed) == (5, 1)
    assert present(await queue.get(first)).value == "a"
    assert [job.id for job in (await queue.jobs("delayed")).jobs] == [scheduled]
    assert await queue_names(kv) == [MAILS]
    assert await queue.delete(scheduled)
    assert await finish(queue, 5) == ["urgent", "a", "atomic", "book", "late"]
    assert not await kv.list("queue:")


async def test_jobs_are_cancelled_and_schedules_are_replaced_and_ended(kv: KV) -> None:
    queue = Queue(kv, MAILS)
    running, waiting = await queue.put("a"), await queue.put("b", key="b", delay=HOUR)
    await queue.schedule("report", "old", every=1000 * HOUR)
    await queue.schedule("report", "new", cron="@yearly")
    async for job in queue.consume():
        async with job:
            cancelled = [await queue.cancel(one) for one in (job.run_id, waiting, waiting)]
        break
    assert (job.id, cancelled) == (running, [False, True, False])
    [report] = await queue.schedules()
    assert (report.key, report.value, report.schedule) == ("report", "new", "@yearly (UTC)")
    assert await queue.unschedule("report")
    assert not await kv.list("queue:")


async def test_a_waiting_worker_gets_a_delayed_job(kv: KV) -> None:
    async with meanwhile(lambda: finish(Queue(kv, MAILS), 1)) as done:
        await Queue(kv, MAILS).put("later", delay=0.01)
    assert done.result() == ["later"]


async def test_a_failed_job_is_repeated_and_dies(kv: KV) -> None:
    queue, seen = Queue(kv, MAILS), []
    job_id = await queue.put("bad")
    async for job in queue.consume(max_attempts=2, backoff=0.001):
        async with job:
            seen.append((job.attempt, job.errors))
            raise ValueError("no")
        if len(seen) == 2:
            break
    assert seen == [(1, ()), (2, ("ValueError: no",))]
    assert [(dead.id, dead.value) async for dead in queue.dead()] == [(job_id, "bad")]
    assert await queue.retry(job_id)

    async def handle(job: Job[Any]) -> None:
        await job.finish(kv.atomic().put(B, job.value))

    await queue.run(handle, until_empty=True)
    assert await value_of(kv, B) == "bad"
    assert not await kv.list("queue:")


async def test_a_blocking_handler_gets_the_store_of_its_queue(kv: KV) -> None:
    def handle(job: BlockingJob[str]) -> None:
        job.kv.put(A, job.value)
        job.finish(job.kv.atomic().put(B, present(job.kv.get(A)).value))

    await Queue(kv, MAILS).put("parcel")
    await Queue(kv, MAILS).run(handle, until_empty=True)
    assert await value_of(kv, B) == "parcel"
