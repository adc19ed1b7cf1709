"""Jobs: in order, at their time, once, and what becomes of those that fail."""

import asyncio
import logging
from contextlib import AsyncExitStack, suppress
from contextvars import Context
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

import kvorum
from kvorum import KV, Conflict, InvalidArgument, LimitExceeded, UniqueViolation, limits
from kvorum.patterns import Queue
from kvorum.patterns.queue import layout, search
from kvorum.patterns.queue import queue as module
from kvorum.patterns.queue.layout import JobPlace
from tests.support.client.jobs import finish, take, worker
from tests.support.client.round_trips import RoundTrips
from tests.support.client.targets import on_every_kind
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually

pytestmark = pytest.mark.slow


async def test_jobs_keep_their_order_if_the_clock_is_coarse(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, now = Queue(kv, "emails"), datetime.now(UTC)
    with monkeypatch.context() as patched:
        patched.setattr(module, "datetime", SimpleNamespace(now=lambda _: now))
        for number in range(8):
            await queue.put(number)
    assert await finish(queue, 8) == list(range(8))


@pytest.fixture
def nothing_gets_old(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a worker would read the places again after a second."""
    monkeypatch.setattr(search, "_FRESH_SECONDS", 1000)


@pytest.mark.usefixtures("nothing_gets_old")
async def test_each_step_is_one_round_trip(kv: KV, round_trips: RoundTrips) -> None:
    queue = Queue(kv, "emails")
    await kv.put("warm", 1)
    round_trips.reset()
    for number in range(4):
        await queue.put(number)
    assert round_trips.requests == ["txn"] * 4  # a put each
    round_trips.reset()
    calls = []
    async for job in queue.consume():
        calls.append(round_trips.count)
        round_trips.reset()
        async with job:
            if job.value == 3:
                await job.finish(kv.atomic().put("result", 1))
        calls.append(round_trips.count)
        round_trips.reset()
        if job.value == 3:
            break
    # To take a job is one, and to finish it is one. The first time, the worker looks for jobs.
    assert calls == [2, 1, 1, 1, 1, 1, 1, 1]


async def test_a_worker_waits_without_polling(kv: KV, round_trips: RoundTrips) -> None:
    queue, done = Queue(kv, "emails"), list[Any]()
    async with worker(queue, done):
        await eventually(lambda: round_trips.count == 2)  # It reads, and joins the idle workers.
        await asyncio.sleep(0.3)
        assert round_trips.count == 2
        await queue.put("a")
        await eventually(lambda: done == ["a"])


@pytest.mark.usefixtures("nothing_gets_old")
@pytest.mark.parametrize("loop", ["run", "consume"])
async def test_a_worker_that_keeps_up_keeps_its_watch(
    kv: KV, round_trips: RoundTrips, loop: str
) -> None:
    queue, done = Queue(kv, "emails"), asyncio.Queue[Any]()

    async def consume() -> None:
        async for job in queue.consume():
            async with job:
                pass
            await done.put(job)

    work = consume() if loop == "consume" else queue.run(id, on_outcome=done.put)
    working = asyncio.create_task(work)
    await eventually(lambda: round_trips.count == 2)
    for _ in range(3):
        await queue.put("a")
        await done.get()
    assert round_trips.count == 2 + 3 * 3  # It has read the places only once.
    await cancel(working)


async def test_a_worker_that_lags_behind_its_watch_takes_the_urgent_job_first(memory: KV) -> None:
    queue = Queue(memory, "emails")
    async with queue.consumer() as consumer:
        assert await consumer.take(0.01) is None
        for number in range(50):
            await queue.put(number)
        await queue.put("urgent", priority=1)
        await eventually(lambda: consumer._intake._lanes[0].search._watching is None)
        assert (await consumer.take()).value == "urgent"


@on_every_kind
async def test_many_workers_take_each_job_once(kv: KV) -> None:
    done = list[Any]()
    async with AsyncExitStack() as workers:
        for _ in range(4):  # as in so many processes
            queue = Queue(kv, "emails")
            for _ in range(2):
                await workers.enter_async_context(worker(queue, done))
        for number in range(100):
            await queue.put(number)
        await eventually(lambda: len(done) >= 100)
    assert sorted(done) == list(range(100))


async def test_results_that_conflict_do_not_finish_a_job(kv: KV) -> None:
    queue = Queue(kv, "emails")
    await queue.put("a")
    await kv.put("result", 1)
    async with await take(queue, backoff=0.001) as job:
        await job.finish(kv.atomic().check("result", exists=False).put("result", 2))
    async with await take(queue) as job:
        assert job.errors[0].startswith("Conflict")
        with suppress(Conflict):  # Then it is the end of the block that finishes the job.
            await job.finish(kv.atomic().check("result", exists=False).put("result", 2))
    assert (await kv.list("queue:")).entries == ()


async def test_a_delayed_job_is_taken_at_its_time_and_once(kv: KV) -> None:
    queue, done = Queue(kv, "emails"), list[Any]()
    before = asyncio.get_running_loop().time()
    await queue.put("now", delay=0)
    await queue.put("later", delay=timedelta(seconds=0.2))
    async with worker(queue, done), worker(queue, done):
        await eventually(lambda: len(done) == 2)
        assert asyncio.get_running_loop().time() - before >= 0.19  # the store rounds to 1 ms
    assert done == ["now", "later"]
    assert (await kv.list("queue:")).entries == ()


async def test_delayed_jobs_keep_their_priority(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "_WINDOW", 4)
    queue, done = Queue(memory, "emails"), list[Any]()
    priorities = [-1] * 3 + [0] * 15 + [9, 5]
    ids = [await queue.put(priority, priority=priority, delay=0.001) for priority in priorities]
    for _ in range(6):
        await queue.put(7, priority=7)
    while (await queue.statistics()).delayed:  # noqa: ASYNC110 - it sets no event
        await asyncio.sleep(0.001)
    assert await finish(queue, 1) == [9]
    assert await queue.delete(ids[3])  # it has been moved
    assert (await queue.statistics()).waiting == 24
    async with worker(queue, done):
        await eventually(lambda: len(done) == 24)
    assert done == [7] * 6 + [5] + [0] * 14 + [-1] * 3


async def test_schedule_does_not_replace_a_job_of_put(memory: KV) -> None:
    queue = Queue(memory, "reports")
    job_id = await queue.put("once", key="report")
    with pytest.raises(UniqueViolation, match="nothing was scheduled") as raised:
        await queue.schedule("report", "weekly", every=1000)
    assert raised.value.owner == job_id
    assert await finish(queue, 1) == ["once"]
    assert await queue.schedule("report", "weekly", every=1000) != job_id


async def test_a_key_is_in_the_queue_once(kv: KV, round_trips: RoundTrips) -> None:
    queue = Queue(kv, "emails")
    first = await queue.put("a", key="welcome:42")
    round_trips.reset()
    assert await queue.put("b", key="welcome:42") == first
    assert round_trips.count == 1
    atomic = kv.atomic()
    queue.put_to(atomic, "c", key="welcome:42")
    with pytest.raises(UniqueViolation):
        await atomic.commit()
    async with await take(queue) as job:
        assert (job.id, job.value) == (first, "a")
        other = asyncio.create_task(queue.put("d", key="welcome:42"), context=Context())
        await other
    assert other.result() == first  # while it runs, too
    assert await queue.put("e", key="welcome:42") != first
    assert await Queue(kv, "other").put("f", key="welcome:42") != first
    assert await finish(queue, 1) == ["e"]


async def test_a_failed_job_is_tried_again_and_dies_in_the_end(
    kv: KV, caplog: pytest.LogCaptureFixture
) -> None:
    queue = Queue(kv, "emails")
    job_id = await queue.put({"to": "ann"}, key="k", priority=3)
    seen = []
    for attempt in (1, 2, 3):
        async with await take(queue, max_attempts=3, backoff=0.02) as job:
            seen.append((job.attempt, job.errors))
            raise ValueError(f"no {attempt}")
    assert seen == [
        (1, ()),
        (2, ("ValueError: no 1",)),
        (3, ("ValueError: no 1", "ValueError: no 2")),
    ]
    assert [record.exc_info is not None for record in caplog.records] == [True] * 3
    assert caplog.records[0].levelno == logging.WARNING
    [dead] = [dead async for dead in queue.dead()]
    assert (dead.id, dead.value, dead.attempts) == (job_id, {"to": "ann"}, 3)
    assert dead.errors == ("ValueError: no 1", "ValueError: no 2", "ValueError: no 3")
    assert (await queue.statistics()).dead == 1
    other = await queue.put("other", key="k")  # a dead job does not keep its key
    assert other != job_id
    with pytest.raises(UniqueViolation, match="stays dead"):
        await queue.retry(job_id)
    assert await queue.delete(other)
    # It is tried again by hand, and keeps its errors and its key.
    assert await queue.retry(job_id)
    assert await queue.put("other", key="k") == job_id
    assert not await queue.retry(job_id)
    async with await take(queue) as job:
        assert (job.id, job.attempt, len(job.errors)) == (job_id, 1, 3)
    assert (await kv.list("queue:")).entries == ()


async def test_errors_have_little_room(memory: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.patterns.queue.attempt._MAX_BACKOFF_SECONDS", 0.001)
    queue = Queue(memory, "emails")
    await queue.put(1)
    for attempt in range(1, 16):
        async with await take(queue, max_attempts=15, backoff=0.001) as job:
            assert job.attempt == attempt
            raise ValueError(f"{attempt} " + "ü" * 1000)
    [dead] = [dead async for dead in queue.dead()]
    assert 3 <= len(dead.errors) < 15
    assert dead.errors[-1].startswith("ValueError: 15 ü")


class UnreadableError(Exception):
    def __str__(self) -> str:
        raise RuntimeError


@pytest.mark.parametrize(
    ("error", "noted"),
    [
        (ValueError("no file \udcff"), r"ValueError: no file \udcff"),
        (UnreadableError(), "UnreadableError: str() has raised RuntimeError"),
    ],
    ids=["surrogate", "unreadable"],
)
async def test_any_error_of_a_job_can_be_stored(
    memory: KV, error: Exception, noted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would otherwise end each worker that takes the job."""
    # pytest-xdist cannot transfer a log with a lone surrogate.
    monkeypatch.setattr(logging.getLogger("kvorum.patterns"), "disabled", True)
    queue = Queue(memory, "emails")
    await queue.put(1)
    async with await take(queue, backoff=0.001):
        raise error
    assert (await take(queue)).errors == (noted,)


async def test_a_value_of_another_type_does_not_stop_the_worker(kv: KV) -> None:
    await Queue(kv, "emails", type="bytes").put(b"\xff")
    queue, done = Queue(kv, "emails"), list[Any]()
    await queue.put("good")
    async with worker(queue, done, max_attempts=1):
        await eventually(lambda: done == ["good"])
    [dead] = [dead async for dead in queue.dead()]
    assert dead.errors[0].startswith("DecodeError")
    with pytest.raises(kvorum.DecodeError):
        assert dead.value
    assert await queue.delete(dead.id)
    assert not await queue.delete(dead.id)
    assert (await kv.list("queue:")).entries == ()


async def test_many_jobs_that_wait_for_their_time_disturb_nobody(memory: KV) -> None:
    queue = Queue(memory, "emails")
    for _ in range(10):
        atomic = memory.atomic()
        for number in range(300):
            queue.put_to(atomic, number, delay=1000, priority=9)
        await atomic.commit()
    await queue.put("now")
    await queue.put("soon", delay=0.01)
    assert sorted(await finish(queue, 2)) == ["now", "soon"]
    assert (await queue.statistics()).delayed == 3000


async def test_a_job_too_large_is_refused(memory: KV) -> None:
    queue = Queue(memory, "emails", type="bytes")
    with pytest.raises(LimitExceeded, match="queue:emails:job:") as raised:
        await queue.put(bytes(limits.MAX_VALUE_BYTES + 1))
    assert raised.value.metadata["limit"] == "MAX_VALUE_BYTES"
    assert (await memory.list("queue:")).entries == ()


async def test_a_scheduled_job_runs_once_for_all_schedulers(kv: KV) -> None:
    queue, done = Queue(kv, "reports"), list[Any]()
    before = asyncio.get_running_loop().time()
    ids = await asyncio.gather(*(queue.schedule("daily", "report", every=0.5) for _ in range(9)))
    assert len(set(ids)) == 1
    statistics = await queue.statistics()
    assert statistics.delayed + statistics.waiting == 1  # the first run may be due already
    async with worker(queue, done), worker(queue, done), worker(queue, done):
        await eventually(lambda: len(done) >= 3)
        assert asyncio.get_running_loop().time() - before >= 0.9
        assert await queue.schedule("daily", "report", every=0.5) == ids[0]
    # Another interval replaces it.
    changed = await queue.schedule("daily", "report", every=timedelta(days=1))
    assert changed == ids[0]
    statistics = await queue.statistics()
    assert statistics.delayed + statistics.waiting == 1
    assert await queue.delete(changed)
    assert not await queue.delete(ids[0])


async def test_a_scheduled_run_that_fails_does_not_end_the_schedule(kv: KV) -> None:
    queue = Queue(kv, "reports")
    job_id = await queue.schedule("often", "report", every=0.1)
    async with await take(queue, max_attempts=1) as job:
        raise ValueError("no")
    async with await take(queue, max_attempts=1) as job:
        assert (job.id, job.attempt, job.errors) == (job_id, 1, ())
    [dead] = [dead async for dead in queue.dead()]
    assert (dead.value, dead.errors) == ("report", ("ValueError: no",))
    assert await queue.retry(dead.id)
    assert (await take(queue)).value == "report"


async def test_statistics_tell_what_jobs_wait_for(kv: KV) -> None:
    queue = Queue(kv, "emails")
    empty = await queue.statistics()
    assert (empty.waiting, empty.oldest_seconds) == (0, 0)
    await queue.put("low", priority=-1)
    await asyncio.sleep(0.2)
    for _ in range(4):
        await queue.put("a")
    await queue.put("b", delay=1000)
    async with await take(queue):
        found = await queue.statistics()
    assert (found.waiting, found.delayed, found.running, found.dead) == (4, 1, 1, 0)
    assert 0.19 <= found.oldest_seconds < DEADLINE_SECONDS  # the store rounds to 1 ms


async def test_a_deleted_job_is_not_done(kv: KV) -> None:
    queue = Queue(kv, "emails")
    job_id = await queue.put("a")
    await queue.put("b")
    assert await queue.delete(job_id)
    assert await finish(queue, 1) == ["b"]
    # Nor is one that is deleted while it runs, and fails.
    job_id = await queue.put("c")
    async with await take(queue, backoff=0.001):
        await queue.delete(job_id)
        raise ValueError("no")
    await queue.put("d")
    assert await finish(queue, 1) == ["d"]
    assert (await kv.list("queue:")).entries == ()


async def test_what_cannot_be_is_refused_at_once(memory: KV) -> None:
    with pytest.raises(InvalidArgument):
        Queue(memory, "a:b")
    queue = Queue(memory, "a")
    for options in ({"lease": 0}, {"max_attempts": 0}, {"backoff": -1}):
        with pytest.raises(InvalidArgument):
            await take(queue, **options)
    with pytest.raises(InvalidArgument):
        await queue.put(1, delay=-1)
    with pytest.raises(InvalidArgument):
        await queue.schedule("a", 1, every=0)
    assert "queue:a" in repr(queue)


def test_places_are_sorted_by_turn() -> None:
    place = JobPlace("ready", "a0", "20261222T120000.000000Z", 2, "id")
    assert JobPlace.parse(str(place)) == place
    later = JobPlace("later", "a0", "20261222T120000.000000Z", 2, "id")
    assert str(later) == "later:20261222T120000.000000Z:a0:2:id"
    assert JobPlace.parse(str(later)) == later
