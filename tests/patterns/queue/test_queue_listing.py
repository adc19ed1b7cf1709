"""Looking at queues without taking their jobs, and handling all dead jobs at once."""

from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from kvorum import KV, DecodeError, InvalidArgument, InvalidCursor, LimitExceeded, SyncKV, limits
from kvorum.patterns import JobInfo, JobState, Queue, RetriedJobs, queue_names, sync
from kvorum.patterns.queue import dead_jobs, listing
from kvorum.patterns.shared.leases import this_process
from tests.support.client.jobs import fail, finish, take
from tests.support.client.round_trips import counting

pytestmark = pytest.mark.slow


async def every_job(queue: Queue[Any], state: JobState, limit: int = 2) -> list[JobInfo[Any]]:
    page = await queue.jobs(state, limit=limit)
    jobs = list(page.jobs)
    while page.cursor is not None:
        page = await queue.jobs(state, limit=limit, cursor=page.cursor)
        assert 0 < len(page.jobs) <= limit
        jobs += page.jobs
    return jobs


async def expire_hold(kv: KV, job: str) -> None:
    """End the delay or the lease of a job."""
    (hold,) = [key async for entry in kv.scan("queue:mails:hold:") if job in (key := entry.key)]
    await kv.delete(hold)


async def test_names_skip_over_jobs_and_foreign_keys(memory: KV) -> None:
    filling = memory.atomic()
    for number in range(200):
        Queue(memory, "mails").put_to(filling, number)
    await filling.commit()
    for name in ("mails-eu", "mails2", "é", "a"):
        await Queue(memory, name).put(1, delay=60)
    for key in ("queue:", "queue:7", "queue:a:aside", "queue:x:y", "queue::job:1", "queues:b:job:"):
        await memory.put(key, 1)
    with counting(memory) as trips:
        assert await queue_names(memory) == ["a", "mails", "mails-eu", "mails2", "é"]
        assert len(trips.requests) == 2
    assert await queue_names(memory, "mails") == ["mails", "mails-eu", "mails2"]
    assert await queue_names(memory, "mails:") == ["mails"]
    assert await queue_names(memory, "nothing") == []


async def test_each_job_is_in_the_list_of_its_state(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "_PLACE_WINDOW", 2)
    queue = Queue(kv, "mails")
    await queue.put("dead", key="k")
    await fail(queue, 1)
    for value in ("running 1", "running 2", "abandoned"):
        await queue.put(value)
        taken = await take(queue)
    await expire_hold(kv, taken.id)
    await expire_hold(kv, await queue.put("due", delay=60))
    await queue.put("delayed", delay=120)
    await queue.schedule("report", "scheduled", cron="0 0 1 1 *", timezone="Europe/Berlin")
    for value, priority in (("old", 0), ("new", 0), ("urgent", 5)):
        await queue.put(value, priority=priority)

    expected: dict[JobState, list[str]] = {
        "waiting": ["abandoned", "due", "urgent", "old", "new"],
        "delayed": ["delayed", "scheduled"],
        "running": ["running 1", "running 2"],
        "dead": ["dead"],
    }
    counts, found = await queue.statistics(), {}
    for state, values in expected.items():
        jobs = await every_job(queue, state)
        assert [(job.value, job.state) for job in jobs] == [(value, state) for value in values]
        assert getattr(counts, state) == len(jobs)
        assert [await queue.get(job.id) for job in jobs] == jobs
        found |= {job.value: job for job in jobs}

    running, dead = found["running 1"], found["dead"]
    assert (running.worker, running.attempts, running.died_at) == (this_process(), 1, None)
    assert running.started_at is not None
    assert (found["abandoned"].worker, found["abandoned"].attempts) == (None, 1)
    assert (dead.key, dead.attempts, dead.errors) == ("k", 1, ("ValueError: dead",))
    assert dead.died_at is not None
    assert found["scheduled"].schedule == "0 0 1 1 * (Europe/Berlin)"
    assert found["urgent"].priority == 5
    assert await queue.get("unknown") is None


async def test_a_job_is_found_while_it_changes(memory: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    queue = Queue(memory, "mails")
    job, get = await queue.put("a"), type(memory).get

    async def get_and_fail(kv: KV, *arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        entry = await get(kv, *arguments, **options)
        await fail(queue, 1, max_attempts=2)
        return entry

    monkeypatch.setattr(type(memory), "get", get_and_fail)
    found = await queue.get(job)
    assert found is not None
    assert (found.state, found.errors) == ("delayed", ("ValueError: a",))


async def test_waiting_jobs_are_found_without_reading_all_delayed_ones(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "_PLACE_WINDOW", 2)
    queue = Queue(memory, "mails")
    for number in range(20):
        await queue.put(number, delay=60 if number else None)
    with counting(memory) as trips:
        assert [job.value for job in (await queue.jobs("waiting")).jobs] == [0]
        assert len(trips.requests) == 6  # running, delayed, parked, ready, groups, and the records


async def test_a_list_decodes_no_value(memory: KV) -> None:
    await Queue(memory, "mails", type="bytes").put(b"\x80\x04 a pickle")
    (job,) = (await Queue(memory, "mails").jobs("waiting")).jobs
    assert job.data == b"\x80\x04 a pickle"
    with pytest.raises(DecodeError):
        _ = job.value


async def test_wrong_states_and_cursors_are_refused(memory: KV) -> None:
    queue: Any = Queue(memory, "mails")
    for number in range(2):
        await queue.put(number)
    with pytest.raises(InvalidArgument, match="'failed'"):
        await queue.jobs("failed")
    for cursor in ("nonsense", (await queue.jobs("waiting", limit=1)).cursor):
        with pytest.raises(InvalidCursor):
            await queue.jobs("delayed", cursor=cursor)


async def test_all_dead_jobs_are_retried_or_deleted(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_jobs, "_BATCH_JOBS", 4)
    queue = Queue(memory, "mails")
    for number in range(9):  # Two dead jobs have the key "0", and two the key "1".
        await queue.put(number, key=str(number % 7))
        await fail(queue, 1)
    await queue.put("alive", key="2")
    assert await queue.retry_dead() == RetriedJobs(retried=6, refused=3)
    assert sorted([job.key or "" for job in await every_job(queue, "dead")]) == ["0", "1", "2"]
    await fail(queue, 6)
    on_progress = AsyncMock()
    assert await queue.delete_dead(on_progress=on_progress) == 9
    assert [call.args for call in on_progress.await_args_list] == [(4,), (8,), (9,)]
    await finish(queue, 1)
    assert (await memory.list("queue:")).entries == ()


@pytest.mark.slow
async def test_jobs_of_the_largest_size(memory: KV) -> None:
    queue = Queue(memory, "mails", type="bytes")
    for size in (1, *[limits.MAX_VALUE_BYTES] * 3):
        await queue.put(bytes(size))
    assert len((await queue.jobs("waiting", limit=3)).jobs) == 3
    assert len(await every_job(queue, "waiting", 100)) == 4
    await fail(queue, 4)
    assert await queue.retry_dead() == RetriedJobs(retried=4, refused=0)
    await fail(queue, 4)
    assert await queue.delete_dead() == 4


def test_threads_list_queues_and_jobs(sync_kv: SyncKV) -> None:
    queue = sync.Queue(sync_kv, "mails")
    job = queue.put("a")
    assert sync.queue_names(sync_kv) == ["mails"]
    assert queue.jobs("waiting").jobs == (queue.get(job),)
    sync_kv.run(lambda kv: fail(Queue(kv, "mails"), 1))
    progress: list[int] = []
    assert (queue.retry_dead(on_progress=progress.append).retried, progress) == (1, [1])


async def test_few_pages_of_dead_jobs_read_all_keys(memory: KV) -> None:
    queue, ids = Queue(memory, "mails"), []
    for number in range(60):
        ids.append(await queue.put(number))
        await fail(queue, 1)
    with patch.object(KV, "scan", autospec=True, side_effect=KV.scan) as scan:
        pages = [await queue.search_dead(limit=1)]
        while cursor := pages[-1].cursor:
            pages.append(await queue.search_dead(limit=1, cursor=cursor))
            if len(pages) == 5:  # The queue has read these deaths ahead.
                await queue.delete(ids.pop(50))
                await queue.retry(again := ids.pop(40))
                await fail(queue, 1)
    assert [job.id for page in pages for job in page.jobs] == ids[::-1]
    assert scan.call_count == 3
    assert (await queue.search_dead(limit=1)).jobs[0].id == again
    assert await queue.search_dead(limit=1, cursor=pages[2].cursor) == pages[3]


async def test_without_a_limit_a_list_is_complete_or_raises(memory: KV) -> None:
    queue, putting = Queue(memory, "mails"), memory.atomic()
    ids = [queue.put_to(putting, "text") for _ in range(101)]
    await putting.commit()
    with patch.object(listing, "_MAX_PAGE_JOBS", 40):
        page = await queue.jobs("waiting")
        assert ([job.id for job in page.jobs], page.cursor) == (ids, None)
        assert [job.id for job in (await queue.jobs("waiting", limit=90)).jobs] == ids[:90]
        with patch.object(limits, "MAX_LIST_BYTES", 30_000), pytest.raises(LimitExceeded):
            await queue.jobs("waiting")
    await fail(queue, 101)
    assert len((await queue.search_dead()).jobs) == len((await queue.jobs("dead")).jobs) == 101
    for first in await queue.search_dead(cursor=None), await queue.jobs("dead", cursor=None):
        assert (len(first.jobs), bool(first.cursor)) == (100, True)
