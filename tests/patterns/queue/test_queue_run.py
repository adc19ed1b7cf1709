"""`Queue.run` within one process, and ways to stop `consume`. Signals are in cli/test_work.py."""

import asyncio
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import KV, Closed, Conflict, InvalidArgument
from kvorum.patterns import BlockingJob, Job, Outcome, Queue, sync
from kvorum.patterns.queue.worker import runners
from kvorum.patterns.queue.worker.worker import Worker
from kvorum.patterns.shared import stopping
from tests.support.client.jobs import take
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually


class Outcomes(list[tuple[Any, str, str | None]]):
    def add(self, outcome: Outcome[Any]) -> None:
        self.append((outcome.value, outcome.state, outcome.error))


@pytest.fixture
def first_attempt_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, the next attempt could exceed a short time limit too."""
    call = Worker._call_handler

    async def call_handler(worker: Worker, runner: Any, attempt: Any) -> None:
        if attempt.number > 1:
            worker._time_limit = None
        await call(worker, runner, attempt)

    monkeypatch.setattr(Worker, "_call_handler", call_handler)


async def test_queues_share_the_concurrency_until_all_are_empty(memory: KV) -> None:
    busy, other, idle = (Queue(memory, name) for name in ("busy", "other", "idle"))
    for number in range(20):
        await busy.put(number)
    await other.put("other")
    await idle.put("too late", delay=1000)
    began, running, most = list[Any](), set[str](), 0

    async def handle(job: Job[Any]) -> None:
        nonlocal most
        began.append(job.value)
        running.add(job.id)
        most = max(most, len(running))
        await eventually(lambda: most > 1)
        if job.value == 19:
            await other.put("follow-up")
        running.remove(job.id)

    handlers = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)
    await busy.run(handle, also=[idle, other], concurrency=2, until_empty=True)
    assert sorted(map(str, began)) == sorted([*map(str, range(20)), "other", "follow-up"])
    assert began.index("other") < 10
    assert most == 2
    assert len((await memory.list("queue:")).entries) == 3
    assert (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)) == handlers


async def test_failures_of_an_async_handler_count_and_do_not_end_the_worker(memory: KV) -> None:
    queue, outcomes = Queue(memory, "jobs"), Outcomes()
    for value in ("hang", "timeout", "exit"):
        await queue.put(value)

    async def handle(job: Job[str]) -> None:
        if job.value == "hang":
            await asyncio.Event().wait()
        raise TimeoutError("its own") if job.value == "timeout" else SystemExit(1)

    limits = {"hang": 0.02, "timeout": 1000, "exit": 1000}
    await queue.run(handle, time_limit=limits.get, until_empty=True, on_outcome=outcomes.add)
    assert sorted(outcomes) == [
        ("exit", "failed", "RuntimeError: the handler has called sys.exit(1)"),
        ("hang", "failed", "the job has exceeded its time limit of 0.02 s"),
        ("timeout", "failed", "TimeoutError: its own"),
    ]
    assert (await queue.statistics()).delayed == 3


@pytest.mark.usefixtures("first_attempt_is_limited")
def test_a_thread_beyond_its_time_limit_is_replaced_and_cannot_write_results() -> None:
    go_on, ended, outcomes = threading.Event(), threading.Event(), Outcomes()
    with kvorum.open_sync("memory:") as kv:
        queue = sync.Queue(kv, "jobs")
        queue.put("job")

        def handle(job: BlockingJob[str]) -> None:
            if job.attempt == 1:
                go_on.wait(DEADLINE_SECONDS)
                with pytest.raises(Conflict):
                    job.finish(kv.atomic().add("effects"))
            else:
                job.finish(kv.atomic().add("effects"))
                go_on.set()
                return
            ended.set()

        queue.run(handle, time_limit=0.02, backoff=0.001, stop=ended, on_outcome=outcomes.add)
        assert kv.get("effects").value == 1
    assert sorted(outcomes) == [
        ("job", "failed", "the job has exceeded its time limit of 0.02 s"),
        ("job", "finished", None),
    ]


def test_a_blocking_handler_can_queue_its_own_key_and_must_not_return_a_coroutine() -> None:
    outcomes = Outcomes()
    with kvorum.open_sync("memory:") as kv:
        queue = sync.Queue(kv, "jobs")
        queue.put(1, key="k")

        def handle(job: BlockingJob[int]) -> object:
            return queue.put(2, key="k") if job.value == 1 else asyncio.sleep(0)

        queue.run(handle, until_empty=True, on_outcome=outcomes.add)
    assert sorted(outcomes) == [
        (1, "finished", None),
        (2, "failed", "TypeError: the handler has returned a coroutine: define it with async def"),
    ]


@pytest.mark.usefixtures("first_attempt_is_limited")
def test_a_thread_beyond_its_time_limit_does_not_keep_the_next_attempt_from_its_key() -> None:
    go_on, ended, ids = threading.Event(), threading.Event(), list[str]()
    late = Future[threading.Thread]()
    with kvorum.open_sync("memory:") as kv:
        queue = sync.Queue(kv, "jobs")
        first = queue.put("job", key="k")

        def handle(job: BlockingJob[str]) -> None:
            if job.attempt == 1:
                late.set_result(threading.current_thread())
                go_on.wait(DEADLINE_SECONDS)
                return
            go_on.set()
            late.result(DEADLINE_SECONDS).join(DEADLINE_SECONDS)
            ids.append(queue.put("again", key="k", delay=1000))
            ended.set()

        queue.run(handle, time_limit=0.02, backoff=0.001, stop=ended)
    assert set(ids) - {first}


async def test_results_that_wait_for_the_store_outlast_the_lease_and_the_time_limit(
    memory: KV,
) -> None:
    queue, outcomes = Queue(memory, "jobs"), Outcomes()
    await queue.put("job")

    async def handle(job: Job[str]) -> None:
        async def outage(_: object) -> None:
            job._attempt._taken.lease.end()
            await asyncio.sleep(0.4)

        results = memory.atomic().put("result", 1)
        results._before_commit = (outage,)
        await job.finish(results)

    await queue.run(handle, time_limit=0.3, until_empty=True, on_outcome=outcomes.add)
    assert outcomes == [("job", "finished", None)]


async def test_a_cancelled_worker_releases_its_jobs(memory: KV) -> None:
    queue, began = Queue(memory, "jobs"), asyncio.Event()
    await queue.put(1)

    async def handle(_: Job[int]) -> None:
        began.set()
        await asyncio.Event().wait()

    working = asyncio.create_task(queue.run(handle))
    await began.wait()
    await cancel(working)
    assert (await take(queue)).attempt == 1


async def test_the_last_attempt_of_a_dead_worker_is_reported(memory: KV) -> None:
    queue, outcomes = Queue(memory, "jobs"), Outcomes()
    await queue.put(1)
    job = await take(queue)
    await memory.delete(job._attempt._taken.lease.key)  # as if it had expired
    await queue.run(pytest.fail, max_attempts=1, until_empty=True, on_outcome=outcomes.add)
    assert outcomes == [(1, "dead", "the worker has ended without a result")]


async def test_children_need_a_handler_that_they_can_import(memory: KV) -> None:
    with pytest.raises(InvalidArgument, match="top level of a module"):
        await Queue(memory, "jobs").run(lambda _: None, processes=True)


async def test_a_child_that_the_stop_ends_during_its_start_is_no_error(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop = asyncio.Event()

    async def prepare(_: object) -> None:
        stop.set()
        raise InvalidArgument("the child process was killed by SIGTERM")

    monkeypatch.setattr(runners._OffLoopRunner, "prepare", prepare)
    await Queue(memory, "jobs").run(print, stop=stop)
    with pytest.raises(InvalidArgument, match="SIGTERM"):
        await Queue(memory, "jobs").run(print, stop=asyncio.Event())


def generator(job: Any) -> Iterator[Any]:
    yield job


async def async_generator(job: Any) -> AsyncIterator[Any]:
    yield job


@pytest.mark.parametrize(
    ("handler", "reason"),
    [
        (generator, "must not contain yield"),
        (async_generator, "must not contain yield"),
        (lambda: None, "one argument"),
        (lambda to, text: to + text, "one argument"),
    ],
)
async def test_a_handler_that_cannot_do_any_job_is_refused(
    memory: KV, handler: Any, reason: str
) -> None:
    queue = Queue(memory, "jobs")
    await queue.put(1)
    with pytest.raises(InvalidArgument, match=reason):
        await queue.run(handler, until_empty=True)
    assert (await take(queue)).attempt == 1


async def test_a_handler_can_name_a_type_that_only_type_checkers_import(memory: KV) -> None:
    seen = []

    async def handle(job: NotImported[int]) -> None:  # noqa: F821 - like such an import
        seen.append(job.value)

    queue = Queue(memory, "jobs")
    await queue.put(1)
    await queue.run(handle, until_empty=True)
    assert seen == [1]


@pytest.mark.parametrize("jobs", [0, 2], ids=["idle", "busy"])
def test_an_event_stops_consume(jobs: int) -> None:
    stop = threading.Event()
    with kvorum.open_sync("memory:") as kv:
        queue = sync.Queue(kv, "jobs")
        for number in range(jobs):
            queue.put(number)
        if not jobs:
            threading.Timer(stopping.POLL_SECONDS, stop.set).start()
        for job in queue.consume(stop=stop):
            with job:
                stop.set()
        statistics = queue.statistics()
    assert (statistics.waiting, statistics.running) == (jobs // 2, 0)


def test_closing_the_store_during_a_job_confirms_it_and_takes_no_other(tmp_path: Path) -> None:
    with kvorum.open_sync(tmp_path) as kv:
        queue = sync.Queue(kv, "jobs")
        queue.put("first")
        queue.put("second")
        jobs = queue.consume()
        with next(jobs):
            kv.close()  # as a signal handler would
        with pytest.raises(Closed):
            next(jobs)
    with kvorum.open_sync(tmp_path, exclusive=True) as kv:
        statistics = sync.Queue(kv, "jobs").statistics()
    assert (statistics.waiting, statistics.running) == (1, 0)


async def test_closing_the_store_lets_a_worker_confirm_its_jobs(tmp_path: Path) -> None:
    began, outcomes = asyncio.Event(), Outcomes()
    async with kvorum.open(tmp_path) as kv:
        queue = Queue(kv, "jobs")
        await queue.put(1)

        async def handle(_: Job[int]) -> None:
            began.set()
            await eventually(lambda: kv._open_blocks.is_closing)

        working = asyncio.create_task(queue.run(handle, concurrency=2, on_outcome=outcomes.add))
        await began.wait()
    with pytest.raises(Closed):
        await working
    assert outcomes == [(1, "finished", None)]


async def test_a_busy_worker_does_not_hold_up_another_one_of_the_same_queue(memory: KV) -> None:
    queue, began = Queue(memory, "jobs"), asyncio.Event()
    for number in range(2):
        await queue.put(number)

    async def handle(_: Job[int]) -> None:
        began.set()
        await asyncio.Event().wait()

    working = asyncio.create_task(queue.run(handle))
    await began.wait()
    assert (await take(queue)).value == 1
    await cancel(working)


async def test_a_handler_that_cancels_its_own_task_has_failed(memory: KV) -> None:
    queue, outcomes, stop = Queue(memory, "jobs"), Outcomes(), asyncio.Event()
    await queue.put("job")

    async def handle(_: Job[str]) -> None:
        stop.set()
        asyncio.current_task().cancel()  # type: ignore[union-attr]  # this is a task
        await asyncio.Event().wait()

    await queue.run(handle, stop=stop, max_attempts=1, on_outcome=outcomes.add)
    assert [state for _, state, _ in outcomes] == ["dead"]
