"""Workers that die, end, are paused or cannot reach the store: no job is lost or done by two."""

import asyncio
import subprocess
import sys
import threading
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, Closed, DeadlineExceeded, NoNodeReachable
from kvorum._calls import renewed_lease
from kvorum.patterns import Job, Queue, sync
from kvorum.patterns.queue import intake, layout, search, taken_job
from kvorum.patterns.queue.layout import QueueKeys, Window
from kvorum.patterns.queue.taken_job import TakenJob
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.client.jobs import finish, take, worker
from tests.support.client.round_trips import counting
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually

pytestmark = pytest.mark.slow


async def test_the_job_of_a_dead_worker_is_taken_by_another_one(kv: KV) -> None:
    queue = Queue(kv, "emails")
    await queue.put("a")
    for attempt in (1, 2):
        job = await take(queue, max_attempts=2)
        assert job.attempt == attempt
        await kv.touch(job._attempt._taken.lease.key, 0.001)  # Nobody renews the lease.
    # Now it has killed two workers.
    done = list[Any]()
    async with worker(queue, done, max_attempts=2):
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not (await queue.statistics()).dead:  # noqa: ASYNC110 - it sets no event
                await asyncio.sleep(0.01)
    [dead] = [dead async for dead in queue.dead()]
    assert (done, dead.errors) == ([], ("the worker has ended without a result",))


async def test_the_job_of_a_dead_worker_is_found_behind_many_running_ones(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "_WINDOW", 2)
    monkeypatch.setattr(layout, "_RUNNING_PAGE", 2)
    queue = Queue(memory, "emails")
    for value in ["long"] * 5 + ["orphan"]:
        await queue.put(value)
        job = await take(queue, lease=1000)
    await memory.delete(job._attempt._taken.lease.key)  # as if it had expired
    assert await finish(Queue(memory, "emails"), 1) == ["orphan"]


async def test_a_job_that_exits_ends_its_worker_and_dies_in_the_end(memory: KV) -> None:
    queue = Queue(memory, "emails")
    await queue.put("a")
    for attempt in (1, 2):
        with pytest.raises(SystemExit):  # noqa: PT012 - the block has to pass it on
            async with await take(queue, max_attempts=2, backoff=0.001) as job:
                assert job.attempt == attempt
                sys.exit(2)
    assert [dead.errors async for dead in queue.dead()] == [("SystemExit: 2",) * 2]


async def test_the_cancellation_of_another_task_is_a_failure_of_the_job(memory: KV) -> None:
    queue = Queue(memory, "emails")
    await queue.put("a")

    async def work() -> None:
        async with await take(queue, max_attempts=1):
            other = asyncio.create_task(asyncio.Event().wait())
            other.cancel()
            await other

    await asyncio.wait([working := asyncio.create_task(work())])
    assert not working.cancelled()
    assert [dead.errors async for dead in queue.dead()] == [("CancelledError: ",)]


@pytest.mark.parametrize(
    ("error", "ends_worker", "dead"),
    [(SystemExit, True, 1), (asyncio.CancelledError, False, 1), (KeyboardInterrupt, True, 0)],
)
def test_what_ends_a_thread_and_what_counts_as_an_attempt(
    error: type[BaseException], ends_worker: bool, dead: int
) -> None:
    with kvorum.open_sync("memory:") as kv:
        queue = sync.Queue(kv, "emails")
        queue.put("a")
        job = next(queue.consume(max_attempts=1))
        with pytest.raises(error) if ends_worker else nullcontext(), job:
            raise error
        statistics = queue.statistics()
    assert (statistics.dead, statistics.waiting) == (dead, 1 - dead)


async def test_a_job_that_blocks_beyond_its_lease_is_finished_if_nobody_has_taken_it(
    memory: KV, caplog: pytest.LogCaptureFixture
) -> None:
    queue = Queue(memory, "emails")
    await queue.put("a")
    async with await take(queue, lease=0.1):
        time.sleep(0.15)  # noqa: ASYNC251 - as a blocking library does
    assert (await memory.list("queue:")).entries == ()
    assert "the event loop was blocked" in caplog.text


async def take_over(kv: KV, job: Job[Any]) -> Job[Any]:
    """Let the lease expire, and take the job in another worker."""
    taken = job._attempt._taken
    running = taken._place.running
    while True:  # The worker may get its lease back first.
        await kv.delete(taken.lease.key)
        if other := await TakenJob.take(kv, taken._keys, running, 1000):
            return Job(other, kvorum.codecs.codec_of("json"), 10, 10)


@pytest.mark.parametrize("has_results", [False, True])
async def test_a_late_worker_does_not_finish_a_job_that_another_one_has_taken(
    kv: KV, has_results: bool
) -> None:
    queue = Queue(kv, "emails")
    await queue.put("a")
    async with await take(queue, lease=1000) as late:
        other = await take_over(kv, late)
        if has_results:
            await late.finish(kv.atomic().add("results"))
    async with other:
        await other.finish(kv.atomic().add("results"))
    assert (late._attempt.state, other._attempt.state) == ("unconfirmed", "finished")
    assert (await kv.get("results")).value == 1


@pytest.mark.parametrize(("outage_seconds", "state"), [(60, "finished"), (10**6, "unconfirmed")])
async def test_a_late_answer_is_not_reported_as_a_lost_lease(
    memory: KV, caplog: pytest.LogCaptureFixture, outage_seconds: int, state: str
) -> None:
    queue, carry = Queue(memory, "emails"), memory._backend.call

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        reply = await carry(call, timeout_seconds=timeout_seconds)
        if reply.txn.result.succeeded and timeout_seconds < outage_seconds:
            raise DeadlineExceeded("no answer", maybe_applied=True)
        await eventually(lambda: "waits for the store" in caplog.text)
        return reply

    await queue.put("a")
    job = await take(queue)
    with (
        patch.object(memory._backend, "call", call),
        patch.object(taken_job, "_WAIT_SECONDS", 0.01),
    ):
        async with job:
            pass
    assert job._attempt.state == state
    assert "lease" not in caplog.text


async def test_a_lease_is_renewed_while_the_job_runs(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewed_lease, "_RENEWALS", 100_000)
    queue, ends = Queue(kv, "emails"), set[object]()
    await queue.put("long")
    async with await take(queue, lease=1000) as job, asyncio.timeout(DEADLINE_SECONDS):
        while len(ends) < 4:
            ends.add((await kv.get(job._attempt._taken.lease.key, type="bytes")).expires_at)
            await asyncio.sleep(0.005)


async def test_a_worker_that_was_paused_writes_its_results_if_nobody_has_the_job(kv: KV) -> None:
    queue = Queue(kv, "emails")
    await queue.put("a")
    async with await take(queue, lease=0.3) as paused:
        time.sleep(0.4)  # noqa: ASYNC251 - as a process that is suspended
        await paused.finish(kv.atomic().put("result", "paused"))
    assert await kv.exists("result")
    assert (await kv.list("queue:")).entries == ()


async def test_a_lost_lease_cancels_the_block(kv: KV, caplog: pytest.LogCaptureFixture) -> None:
    queue = Queue(kv, "emails")
    await queue.put("a")
    async with asyncio.timeout(DEADLINE_SECONDS), await take(queue, lease=0.3) as job:
        job._attempt._taken.lease.end()  # as after an outage
        await asyncio.Event().wait()
    assert "has lost its lease" in caplog.text
    job = await take(queue)
    assert job.attempt == 2
    assert "the event loop was blocked" in job.errors[0]


async def test_a_thread_outlasts_an_outage_and_gets_its_lease_back(memory: KV) -> None:
    """The free slot of its own worker must not take the job meanwhile."""
    queue, attempts, outcomes = Queue(memory, "emails"), list[int](), list[Any]()
    go_on, carry, is_away = threading.Event(), memory._backend.call, False

    def handle(job: sync.BlockingJob[str]) -> None:
        attempts.append(job.attempt)
        go_on.wait(DEADLINE_SECONDS)

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        if is_away and any(
            b"token" in one.SerializeToString() for one in call.txn.transaction.checks
        ):
            raise NoNodeReachable("the store is away", nodes=[])  # for renewals
        return await carry(call, timeout_seconds=timeout_seconds)

    async def wait_until_running(count: int) -> None:
        while (await queue.statistics()).running != count:  # noqa: ASYNC110 - it sets no event
            await asyncio.sleep(0.01)

    await queue.put("a")
    with patch.object(memory._backend, "call", call):
        async with asyncio.timeout(DEADLINE_SECONDS), asyncio.TaskGroup() as tasks:
            options: Any = {"concurrency": 2, "until_empty": True, "on_outcome": outcomes.append}
            tasks.create_task(queue.run(handle, lease=0.3, **options))
            await eventually(lambda: attempts)
            is_away = True
            await wait_until_running(0)
            is_away = False
            await wait_until_running(1)
            go_on.set()
    assert (attempts, [outcome.state for outcome in outcomes]) == ([1], ["finished"])


async def test_after_an_outage_a_worker_lets_the_others_report_their_jobs(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(memory, "emails")
    await queue.put("a")
    late = await take(queue, lease=1000)
    await memory.delete(late._attempt._taken.lease.key)
    await queue.put("b")

    sleep, worker = asyncio.sleep, asyncio.current_task()

    async def report(seconds: float) -> None:
        if asyncio.current_task() is not worker:  # The store has tasks in this event loop too.
            return await sleep(seconds)
        async with late:
            pass

    other = queue.consumer()
    other._intake._lanes[0].search._read_at = asyncio.get_running_loop().time() - 1000
    with monkeypatch.context() as patched:
        patched.setattr(asyncio, "sleep", report)
        assert (await other.take()).attempt == 1
    await other.close()
    assert late._attempt.state == "finished"


async def test_a_block_goes_on_after_its_job_is_finished(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`finish` deletes the lease, which a renewal must not mistake for a loss."""
    monkeypatch.setattr(renewed_lease, "_RENEWALS", 100_000)
    queue, went_on = Queue(memory, "emails"), False
    await queue.put("a")
    async with await take(queue, lease=1000) as job:
        await job.finish(memory.atomic().put("result", 1))
        await asyncio.sleep(0.05)  # the time of five renewals
        assert all(block.when() is None for block in job._attempt._taken.lease._blocks)
        went_on = True
    assert went_on


async def test_a_worker_that_ends_releases_its_job_at_once(kv: KV) -> None:
    queue, entered = Queue(kv, "emails"), asyncio.Event()
    await queue.put("a")

    async def work() -> None:
        async with await take(queue, lease=1000):
            entered.set()
            await asyncio.Event().wait()

    working = asyncio.create_task(work())
    await entered.wait()
    await cancel(working)
    assert (await take(queue)).attempt == 1


async def test_a_cancellation_anywhere_loses_and_repeats_nothing(memory: KV) -> None:
    """The lease is so long that a job which is not released is not taken again."""
    queue, count = Queue(memory, "emails"), 120
    for number in range(count):
        await queue.put(number)

    async def work() -> None:
        async for job in queue.consume(lease=1000):
            async with job:
                key = f"result:{job.value}"
                results = memory.atomic().check(key, exists=False).put(key, 1)
                await job.finish(results)

    turns = 0
    while (await queue.statistics()).waiting:
        working = asyncio.create_task(work())
        # On a busy machine, the threads of the store need more iterations for any progress.
        for _ in range(turns % 40 * (1 + turns // 200)):
            await asyncio.sleep(0)
        working.cancel()
        with suppress(asyncio.CancelledError):
            await working
        turns += 1
    statistics = await queue.statistics()
    assert (statistics.running, statistics.dead, statistics.delayed) == (0, 0, 0)
    assert len((await memory.list("result:", limit=1000)).entries) == count


async def test_a_job_that_is_done_is_finished_although_the_worker_is_cancelled(memory: KV) -> None:
    queue, carry = Queue(memory, "emails"), memory._backend.call
    await queue.put("a")
    job, asked = await take(queue, lease=1000), asyncio.Event()

    async def slowly(call: Call, *, timeout_seconds: float) -> Reply:
        asked.set()
        await asyncio.sleep(0.05)
        return await carry(call, timeout_seconds=timeout_seconds)

    async def work() -> None:
        async with job:
            pass

    with patch.object(memory._backend, "call", slowly):
        working = asyncio.create_task(work())
        await asked.wait()
        await cancel(working)
    assert (await memory.list("queue:")).entries == ()


async def test_a_store_that_is_away_is_waited_for(
    memory: KV, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(intake, "_RETRY_SECONDS", 0.01)
    queue, attempts, carry = Queue(memory, "emails"), list[int](), memory._backend.call
    away, states = asyncio.Event(), list[Any]()
    away.set()

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        if away.is_set():
            raise NoNodeReachable("the store is away", nodes=[])
        return await carry(call, timeout_seconds=timeout_seconds)

    async def work() -> None:
        async for job in queue.consume(lease=0.5):
            async with job:
                attempts.append(job.attempt)
                if job.attempt == 1:
                    away.set()  # so the job cannot be finished at once
                    asyncio.get_running_loop().call_later(0.6, away.clear)
            states.append(job._attempt.state)

    await queue.put("a")
    with patch.object(memory._backend, "call", call):
        working = asyncio.create_task(work())
        await eventually(lambda: len(caplog.records) > 2)
        away.clear()
        await eventually(lambda: states)
        await cancel(working)
    assert (attempts, states) == ([1], ["finished"])


async def test_the_error_of_one_worker_does_not_disturb_the_others(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(intake, "_RETRY_SECONDS", 0.01)
    queue, done, take_job = Queue(memory, "emails"), list[Any](), TakenJob.take
    failed = asyncio.Event()

    async def fail(*args: Any) -> None:
        await asyncio.sleep(0.05)  # the other worker watches the queue by now
        monkeypatch.setattr(TakenJob, "take", take_job)
        failed.set()
        raise NoNodeReachable("the store is away", nodes=[])

    monkeypatch.setattr(TakenJob, "take", fail)
    async with worker(queue, done), worker(queue, done):
        await queue.put("a")
        await failed.wait()
        await eventually(lambda: done == ["a"])


async def test_a_worker_that_is_cancelled_leaves_the_job_to_the_others(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, done, take_job = Queue(memory, "emails"), list[Any](), TakenJob.take
    asked = asyncio.Event()

    async def hang(*args: Any) -> None:
        monkeypatch.setattr(TakenJob, "take", take_job)
        asked.set()
        await asyncio.Event().wait()

    first = asyncio.create_task(take(queue))
    await asyncio.sleep(0)
    async with worker(queue, done):
        await asyncio.sleep(0.05)  # both wait for a job
        monkeypatch.setattr(TakenJob, "take", hang)
        await queue.put("a")
        await asked.wait()
        await asyncio.sleep(0.05)
        await cancel(first)
        await eventually(lambda: done == ["a"])


async def test_a_worker_that_has_missed_changes_reads_again(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, done, read = Queue(kv, "emails"), list[Any](), QueueKeys.read_free

    async def early(self: QueueKeys, kv: KV, consistency: Any) -> Window:
        """Much happens between the read and the watch that follows it."""
        monkeypatch.setattr(QueueKeys, "read_free", read)
        free = await read(self, kv, consistency)
        await queue.put("a")
        await kv.put("other", 1)
        await kv.compact(await kv.put("other", 2))
        return free

    monkeypatch.setattr(QueueKeys, "read_free", early)
    async with worker(queue, done):
        await eventually(lambda: done == ["a"])


async def test_a_worker_that_waits_for_long_reads_again(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "_IDLE_SECONDS", 0.05)
    with counting(memory) as round_trips:
        async with worker(Queue(memory, "emails"), []):
            await eventually(lambda: round_trips.count >= 4)


ENDING = """
import asyncio, sys, kvorum
from kvorum.patterns import Queue

async def main():
    kv = kvorum.open(sys.argv[1])
    queue, entered = Queue(kv, "emails"), asyncio.Event()

    async def work():
        async for job in queue.consume(lease=1000):
            async with job:
                entered.set()
                await asyncio.Event().wait()

    workers = [asyncio.create_task(work()) for _ in range(2)]
    await entered.wait()

asyncio.run(main())
"""


async def test_a_loop_that_ends_releases_the_jobs_of_its_workers(tmp_path: Path) -> None:
    data = str(tmp_path / "data")
    async with kvorum.open(data) as kv:
        await Queue(kv, "emails").put("a")
    command = [sys.executable, "-W", "error", "-c", ENDING, data]
    ended = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
    async with kvorum.open(data) as kv:
        assert (await take(Queue(kv, "emails"))).attempt == 1


async def test_a_store_that_is_closed_ends_its_workers() -> None:
    async with kvorum.open("memory:") as kv:
        queue, done = Queue(kv, "emails"), list[Any]()
        await queue.put("a")
        done += await finish(queue, 1)
        waiting = asyncio.create_task(take(queue))
        await asyncio.sleep(0.05)
    with pytest.raises(Closed):
        await waiting
    assert done == ["a"]
