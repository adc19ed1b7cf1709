"""The backend for Django's tasks, with a worker in this process. Real workers are in tests/e2e."""

import asyncio
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from importlib import import_module
from io import StringIO
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import AsyncMock

import pytest
from django.core.cache import cache
from django.core.management import CommandError, call_command
from django.test import override_settings
from django.utils import timezone

import kvorum
from kvorum import KV
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.django import get_store
from kvorum.integrations.django.management.commands.kvorum_worker import Command
from kvorum.integrations.django.tasks import KvorumBackend, TaskAborted, task_options, worker
from kvorum.integrations.django.tasks.framework import InvalidTask, TaskResultDoesNotExist, signals
from kvorum.integrations.django.tasks.scheduler import Scheduler
from kvorum.integrations.django.tasks.testing import temporary_store
from kvorum.integrations.shared_store import close_shared_stores
from kvorum.patterns.permissions import prefixes
from kvorum.patterns.sync import Queue
from kvorum.testing import advance
from kvorum_node.requests.shortage import Quota, Shortage
from tests.integrations import django_site
from tests.support.node.secured import secured_node
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow

django_site.configure()  # The decorator of a task reads the settings.
tasks = import_module("tests.integrations.django_example_tasks")


@contextmanager
def backend_with(queues: tuple[str, ...] = ("default", "mails"), **options: Any) -> Iterator[None]:
    path = "kvorum.integrations.django.tasks.KvorumBackend"
    with override_settings(
        TASKS={"default": {"BACKEND": path, "QUEUES": queues, "OPTIONS": options}}
    ):
        yield


@pytest.fixture(autouse=True)
def project() -> Iterator[None]:
    close_shared_stores()
    with override_settings(KVORUM={"target": "memory:"}), backend_with():
        yield
    close_shared_stores()


@pytest.fixture
def sent() -> Iterator[list[tuple[str, str]]]:
    """The name of each signal, with the status of its result."""
    names = {getattr(signals, f"task_{one}"): one for one in ("enqueued", "started", "finished")}
    seen = []

    def receive(signal: object, sender: type, task_result: Any, **_: object) -> None:
        assert sender is KvorumBackend
        seen.append((names[signal], task_result.status))

    for signal in names:
        signal.connect(receive)
    yield seen
    for signal in names:
        signal.disconnect(receive)


class Attempt(NamedTuple):
    has_begun: threading.Event
    has_ended: threading.Event


@pytest.fixture
def attempt(monkeypatch: pytest.MonkeyPatch) -> Attempt:
    """The thread of a task can outlast its worker, but must not reach the store of another test."""
    attempt_task, attempt = worker.attempt_task, Attempt(threading.Event(), threading.Event())

    def attempt_and_tell(*arguments: Any) -> None:
        try:
            attempt.has_begun.set()
            attempt_task(*arguments)
        finally:
            attempt.has_ended.set()

    monkeypatch.setattr(worker, "attempt_task", attempt_and_tell)
    return attempt


def work(*arguments: str) -> list[str]:
    """Run the tasks that are due, and return the worker's line for each."""
    output = StringIO()
    call_command(Command(), *arguments, "--until-empty", stdout=output)
    return output.getvalue().splitlines()[1:]


def fresh(result: Any) -> Any:
    return result.task.get_result(result.id)


def value_of_a_job() -> dict[str, Any]:
    queue, job = Queue(get_store(), "tasks.default"), tasks.count.enqueue().id.partition(":")[2]
    value = queue.get(job).value
    queue.delete(job)
    return value


def test_the_tasks_of_a_group_run_in_order() -> None:
    queue = Queue(get_store(), "tasks.default")
    queue.pause(7)
    for chat, text in (7, "a"), (7, "b"), (None, "c"), (7, "d"):
        tasks.reply.enqueue(chat, text)
    assert len(work("--group-concurrency", "2")) == 1
    queue.resume(7)
    work("--concurrency", "4")
    assert [entry.value[1] for entry in get_store().list("replies:0")] == ["c", "a", "b", "d"]


def test_a_debounced_task_runs_once_for_each_key() -> None:
    first, other, last = (tasks.summarize.enqueue(chat) for chat in (7, 8, 7))
    _, rendered = (tasks.render.enqueue(1, text) for text in ("draft", "final"))
    assert (work(), fresh(last).status) == ([], "READY")
    assert len(Queue(get_store(), "tasks.default").statistics().largest_groups) == 2
    advance(get_store(), 61)
    assert len(work()) == 3
    assert [fresh(one).return_value for one in (other, last, rendered)] == [8, 7, "1: final"]
    with pytest.raises(TaskResultDoesNotExist):
        fresh(first)
    with pytest.raises(InvalidTask, match="cannot have run_after"):
        tasks.summarize.using(run_after=timezone.now())
    with pytest.raises(kvorum.InvalidArgument, match="also pass debounce"):
        task_options(max_delay=5)


def test_a_task_runs_in_a_full_store(monkeypatch: pytest.MonkeyPatch) -> None:
    result = tasks.echo.enqueue()
    full = Shortage(kvorum.QuotaExceeded("full"), has_headroom=True)
    monkeypatch.setattr(Quota, "refusal", lambda _: full)
    with pytest.raises(kvorum.QuotaExceeded):
        tasks.echo.enqueue()
    work()
    assert fresh(result).status == "SUCCESSFUL"


def test_a_task_that_writes_waits_for_space(
    monkeypatch: pytest.MonkeyPatch, sent: list[tuple[str, str]]
) -> None:
    result = tasks.count.enqueue()
    full = Shortage(kvorum.QuotaExceeded("full"), has_headroom=True)
    with monkeypatch.context() as patch, backend_with(backoff=0.001):
        patch.setattr(Quota, "refusal", lambda _: full)
        [line] = work() + work()
    assert line.startswith("RELEASED")
    assert fresh(result) == result
    work()
    result.refresh()
    assert (result.return_value, result.attempts, result.errors) == (1, 1, [])
    assert ("finished", "FAILED") not in sent


@pytest.mark.parametrize(("argument", "status"), [(1, "SUCCESSFUL"), (2, "FAILED")])
def test_a_task_runs_once_if_the_headroom_ends_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    sent: list[tuple[str, str]],
    argument: int,
    status: str,
) -> None:
    def refusal(_: Quota) -> Shortage | None:
        is_full = ("started", "RUNNING") in sent and "waits for the store" not in caplog.text
        return Shortage(kvorum.QuotaExceeded("full"), has_headroom=False) if is_full else None

    result = tasks.succeed_at.enqueue(argument)
    monkeypatch.setattr(Quota, "refusal", refusal)
    work()
    assert fresh(result).status == status
    assert sent[1:] == [("started", "RUNNING"), ("finished", status)]


def test_a_task_runs_and_its_result_expires(sent: list[tuple[str, str]]) -> None:
    result = tasks.echo.enqueue((1, b"two"), by_id={3: None})
    assert (fresh(result), result.status, result.attempts) == (result, "READY", 0)
    with backend_with(result_ttl=timedelta(minutes=5)):
        [line] = work()
    assert line.startswith(f"SUCCESSFUL {tasks.echo.module_path} {result.id} ")
    result.refresh()
    assert result.return_value == [[[1, "two"]], {"by_id": {"3": None}}]
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert (result.attempts, result.errors) == (1, [])
    assert sent == [("enqueued", "READY"), ("started", "RUNNING"), ("finished", "SUCCESSFUL")]
    [entry] = get_store().list("")
    assert (entry.key, entry.expires_at - entry.updated_at) == (
        f"tasks:{result.id}",
        timedelta(minutes=5),
    )


@pytest.mark.parametrize("use_tz", [True, False])
def test_priorities_times_and_queues_decide_what_runs(use_tz: bool) -> None:
    with override_settings(USE_TZ=use_tz):
        now, hour = timezone.now(), timedelta(hours=1)
        options = [
            {"priority": -100},
            {"run_after": now - hour},
            {"priority": 100.0},
            {"run_after": now + hour},
            {"queue_name": "mails"},
        ]
        results = [tasks.count.using(**one).enqueue() for one in options]
        work("default")
        assert [fresh(result).return_value for result in results[:3]] == [3, 2, 1]
        assert [fresh(result) for result in results[3:]] == results[3:]


async def test_an_async_view_enqueues_an_async_task() -> None:
    result = await tasks.sleep.using(queue_name="mails").aenqueue(0)
    work()
    assert (await tasks.sleep.aget_result(result.id)).return_value == "awake"


def test_a_failed_task_is_a_dead_job_that_can_be_retried(sent: list[tuple[str, str]]) -> None:
    result, queue = tasks.succeed_at.enqueue(2), Queue(get_store(), "tasks.default")
    [line] = work()
    assert line.startswith("FAILED")
    assert line.isprintable()
    result.refresh()
    [error], [dead] = result.errors, queue.dead()
    assert (result.status, error.exception_class) == ("FAILED", KeyError)
    assert "in succeed_at" in error.traceback
    assert result.finished_at >= result.started_at
    assert (f"default:{dead.id}", dead.value["task"]) == (result.id, tasks.succeed_at.module_path)
    assert sent[1:] == [("started", "RUNNING"), ("finished", "FAILED")]

    queue.retry(dead.id)
    assert (fresh(result).status, fresh(result).finished_at) == ("READY", None)
    work()
    result.refresh()
    assert (result.return_value, result.errors) == ([result.id, "RUNNING"], [error])
    assert result.last_attempted_at > result.started_at


def test_the_log_escapes_control_characters(caplog: pytest.LogCaptureFixture) -> None:
    tasks.fail_with.enqueue("a\x1b[2J\r\x9b")
    work()
    logged = {record.name: record.exc_text for record in caplog.records if record.exc_info}
    assert logged.keys() == {"kvorum.patterns", signals.logger.name}
    assert all(r"ValueError: a\x1b[2J\r\x9b" in text for text in logged.values())


def test_long_messages_leave_room_for_the_frames() -> None:
    result = tasks.fail_with.enqueue("first" + "x" * 100_000 + "last")
    work()
    [error] = fresh(result).errors
    assert re.search(r"(?s)in fail_with\n.*ValueError: firstx+ \[...] x+last\n$", error.traceback)


def test_a_task_is_ready_between_its_attempts(sent: list[tuple[str, str]]) -> None:
    with backend_with(max_attempts=2, backoff=3600):
        result = tasks.succeed_at.enqueue(2)
        assert work()[0].startswith("RETRYING")
        result.refresh()
    assert (result.status, result.attempts, len(result.errors)) == ("READY", 1, 1)
    assert sent[1:] == [("started", "RUNNING")]


def test_tasks_that_misbehave_fail_and_the_worker_goes_on() -> None:
    results = [tasks.misbehave.enqueue(how) for how in ("exit", "object", "nan")]
    queue = Queue(get_store(), "tasks.default")
    queue.put("not a task")
    lines = work()
    kinds = [fresh(result).errors[0].exception_class for result in results]
    assert kinds == [SystemExit, TypeError, ValueError]
    assert "the job is not a task" in lines[3]


def test_a_task_that_this_code_lacks_waits_a_day_for_other_workers() -> None:
    backend, now = tasks.echo.get_backend(), timezone.now()
    queue, call = backend.queue("default"), value_of_a_job()
    ids = [
        queue.put({**call, "task": path, "enqueued_at": (now - timedelta(hours=hours)).isoformat()})
        for path, hours in (("os.abort", 1), ("gone.task", 23), ("gone.task", 25))
    ]
    lines = work()
    assert "os.abort is not a task" in lines[0]
    assert "gone.task cannot be imported" in lines[2]
    results = [backend.get_result(f"default:{job}") for job in ids]
    assert [result.status for result in results] == ["READY", "READY", "FAILED"]
    assert [queue.get(job).attempts for job in ids] == [0, 0, 1]


def test_a_result_outlasts_the_name_of_its_task(monkeypatch: pytest.MonkeyPatch) -> None:
    result, backend = tasks.count.enqueue(), tasks.count.get_backend()
    work()
    monkeypatch.delattr(tasks, "count")
    found = backend.get_result(result.id)
    assert (found.return_value, found.task.module_path) == (1, result.task.module_path)


@pytest.mark.parametrize(
    ("how", "status", "attempts", "signals_sent"),
    [
        ("again", "FAILED", 3, 1),
        ("final", "FAILED", 1, 1),
        ("later", "READY", 1, 0),
        ("postpone", "READY", 0, 0),
    ],
)
def test_a_task_decides_about_its_retries(
    sent: list[tuple[str, str]], how: str, status: str, attempts: int, signals_sent: int
) -> None:
    result, expected = tasks.give_up.enqueue(how), (status, attempts)
    wait_for(lambda: not work() and (fresh(result).status, fresh(result).attempts) == expected)
    assert len(fresh(result).errors) == attempts
    assert sent.count(("finished", "FAILED")) == signals_sent


@pytest.mark.parametrize("wrong", [{"max_attempts": 0}, {"backoff": "1"}, {"time_limit": -1}])
def test_wrong_options_of_a_task_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(kvorum.InvalidArgument, match=next(iter(wrong))):
        task_options(**wrong)


@pytest.mark.parametrize(("end", "status"), [("time limit", "FAILED"), ("stop", "READY")])
def test_a_thread_that_fails_after_the_end_of_its_attempt_sends_no_signal(
    sent: list[tuple[str, str]], attempt: Attempt, end: str, status: str
) -> None:
    result = tasks.fail_after.enqueue("go")
    if end == "stop":
        handler = partial(worker.run_task, "default")
        Queue(get_store(), "tasks.default").run(handler, stop=attempt.has_begun, grace=0)
    else:
        work()
    get_store().put("go", True)
    assert attempt.has_ended.wait(60)
    assert fresh(result).status == status
    assert sent.count(("finished", "FAILED")) == (status == "FAILED")


@pytest.mark.parametrize("is_before_start", [False, True])
def test_a_task_whose_lease_expires_runs_once_and_succeeds(
    monkeypatch: pytest.MonkeyPatch, is_before_start: bool
) -> None:
    """A worker that has waited for the store does not start the task: another one may have it."""
    put_unfinished = worker._put_unfinished

    def put_during_an_outage(*arguments: Any) -> int:
        monkeypatch.setattr(worker, "_put_unfinished", put_unfinished)
        get_store().delete_range("queue:tasks.default:hold:")
        return put_unfinished(*arguments)

    monkeypatch.setattr(worker, "_put_unfinished", put_during_an_outage)
    monkeypatch.setattr(worker, "_SLOW_START_SECONDS", -1 if is_before_start else 1000)
    result, lines = tasks.count.enqueue(), list[str]()
    wait_for(lambda: lines.extend(work()) or fresh(result).is_finished)
    assert [line.split()[0] for line in lines] == ["RELEASED"] * is_before_start + ["SUCCESSFUL"]
    assert (fresh(result).return_value, fresh(result).attempts) == (1, 1)


def test_only_a_ready_task_can_be_cancelled() -> None:
    backend, failed = tasks.echo.get_backend(), tasks.misbehave.enqueue("exit")
    work()
    waiting = tasks.count.enqueue()
    ids = (waiting.id, waiting.id, failed.id, "%:a")
    assert [backend.cancel(one) for one in ids] == [True, False, False, False]
    assert (work(), fresh(failed).status) == ([], "FAILED")
    with pytest.raises(TaskResultDoesNotExist):
        fresh(waiting)


def test_each_run_of_a_schedule_has_its_own_result(sent: list[tuple[str, str]]) -> None:
    schedule = {"task": tasks.note_run.module_path, "args": ["a"], "every": 0.25}
    with backend_with(schedules={"often": schedule}):
        wait_for(lambda: work() and len(get_store().list("run:")) > 1)
    runs = [entry.key.removeprefix("run:").split() for entry in get_store().list("run:")]
    for due, _, result_id in runs:
        result = tasks.note_run.get_result(result_id)
        assert (result.status, result.task.run_after.isoformat()) == ("SUCCESSFUL", due)
        assert result.task.run_after.microsecond % 250_000 == 0
    assert sent.count(("enqueued", "READY")) == len(runs)
    assert work() == []  # These settings do not have the schedule.
    assert Queue(get_store(), "tasks._schedules").schedules() == []


def test_the_runs_of_a_schedule_do_not_pile_up(caplog: pytest.LogCaptureFixture) -> None:
    with backend_with(schedules={"often": {"task": tasks.count.module_path, "every": 0.1}}):
        wait_for(lambda: not work("mails") and "is left out" in caplog.text)
    assert Queue(get_store(), "tasks.default").statistics().waiting == 1


def test_a_waiting_run_of_a_renamed_task_is_replaced(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def waiting_with(task: Any) -> list[str]:
        caplog.clear()
        with backend_with(schedules={"often": {"task": task.module_path, "every": 0.1}}):
            wait_for(lambda: not work("mails") and "is left out" in caplog.text)
        return [
            job.value["task"] for job in Queue(get_store(), "tasks.default").jobs("waiting").jobs
        ]

    assert waiting_with(tasks.echo) == waiting_with(tasks.count) == [tasks.echo.module_path]
    monkeypatch.delattr(tasks, "echo")
    assert waiting_with(tasks.count) == [tasks.count.module_path]


def test_aliases_with_the_same_prefix_share_their_schedules(sent: list[tuple[str, str]]) -> None:
    aliases = {
        "default": with_schedule(every=0.25),
        "same": with_schedule(every=0.25),
        "yearly": with_schedule(cron="@yearly"),
        "mail": {"QUEUES": ["mails"]},
        "apart": {"OPTIONS": {**with_schedule(every=5)["OPTIONS"], "prefix": "apart"}},
    }
    path = "kvorum.integrations.django.tasks.KvorumBackend"
    with override_settings(TASKS={name: {"BACKEND": path, **one} for name, one in aliases.items()}):
        for alias in ("default", "apart", "mail"):
            work("--backend", alias)
        schedules = Queue(get_store(), "tasks._schedules").schedules()
        assert [job.key for job in schedules] == ["a", "yearly:a"]
        get_store().delete_range("queue:tasks.default:")
        sent.clear()
        wait_for(lambda: not work("--backend", "mail") and sent)


def test_a_task_that_is_given_to_a_schedule_of_its_queue_runs_each_time() -> None:
    Queue(get_store(), "tasks.default").schedule("often", value_of_a_job(), every=0.3)
    lines = []
    wait_for(lambda: lines.extend(work()) or len(lines) > 1)
    assert get_store().get("count").value == len(lines)


def test_the_newest_running_deployment_decides_about_the_schedules() -> None:
    def start(**crons: str) -> Scheduler:
        path = tasks.count.module_path
        schedules = {name: {"task": path, "cron": cron} for name, cron in crons.items()}
        return Scheduler(KvorumBackend("default", {"OPTIONS": {"schedules": schedules}}), 600)

    def after_updates(*workers: Scheduler) -> dict[str, str]:
        for one in workers:
            get_store().run(one.update)
        jobs = Queue(get_store(), "tasks._schedules").schedules()
        return {job.key: job.schedule.removesuffix(" (America/Chicago)") for job in jobs}

    old, new = {"kept": "1 1 1 1 *", "removed": "2 2 2 2 *"}, {"kept": "3 3 3 3 *"}
    get_store().put("tasks::worker:of-another-program", {"rank": None})
    old_worker, new_worker = start(**old), start(**new)
    assert after_updates(old_worker) == old
    assert after_updates(new_worker, old_worker, start(**old)) == new
    get_store().delete_range("tasks::worker:")  # as after a long outage
    assert after_updates(new_worker, old_worker) == new
    get_store().run(partial(new_worker.run, stop=threading.Event(), once=True))
    assert after_updates(old_worker) == old


async def test_a_failed_scheduler_stops_announcing_its_deployment(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its record would otherwise keep the workers of older deployments from deciding."""
    monkeypatch.setattr(Scheduler, "_enqueue_runs", AsyncMock(side_effect=OSError("no threads")))
    scheduler, before = Scheduler(KvorumBackend("default", {}), 600), asyncio.all_tasks()
    with pytest.raises(OSError, match="no threads"):
        await scheduler.run(kv, stop=threading.Event(), once=False)
    assert asyncio.all_tasks() <= before
    assert not await kv.list("tasks::worker:")


def test_a_temporary_store_has_its_own_tasks_and_cache(tmp_path: Path) -> None:
    caches = {"default": {"BACKEND": django_site.BACKEND}}
    with override_settings(KVORUM={"target": tmp_path / "data"}, CACHES=caches):
        for _ in range(2):
            with temporary_store():
                assert (get_store().list("").entries, cache.add("key", 1)) == ((), True)
                tasks.echo.enqueue()
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_a_thread_that_exceeds_the_time_limit_cannot_succeed(
    sent: list[tuple[str, str]], attempt: Attempt
) -> None:
    result = tasks.wait_for.enqueue("go")
    work("--time-limit", "2s")
    get_store().put("go", True)
    assert attempt.has_ended.wait(60)
    result.refresh()
    [error] = result.errors
    assert (result.status, error.exception_class) == ("FAILED", TaskAborted)
    assert "time limit of 2 s" in error.traceback
    assert fresh(result) == result
    assert sent[1:] == [("started", "RUNNING"), ("finished", "FAILED")]


@pytest.mark.parametrize("queues", [("default",), ()])
def test_unknown_invalid_and_deleted_tasks_have_no_result(queues: tuple[str, ...]) -> None:
    with backend_with(queues):
        result = tasks.echo.enqueue()
        Queue(get_store(), "tasks.default").delete(result.id.removeprefix("default:"))
        for id_ in (result.id, "", 7, None, ":", "%:a", "\udcff:a", "default:" + "a" * 9000):
            with pytest.raises(TaskResultDoesNotExist):
                tasks.echo.get_result(id_)


@pytest.mark.slow
async def test_the_role_of_the_manual_is_sufficient(tmp_path: Path) -> None:
    def use() -> list[str]:
        results = [tasks.echo.enqueue(), tasks.misbehave.enqueue("exit")]
        work("default")
        return [fresh(result).status for result in results]

    async with secured_node(tmp_path) as node:
        async with AccessAdmin([node.address], security=node.security("administrator")) as admin:
            await admin.put_role("writer", write=[*prefixes("queue:tasks.default"), "tasks:"])
        access = {"tls": node.certificates.tls(), "token": node.tokens["writer"]}
        with override_settings(KVORUM={"target": node.address, **access}):
            assert await asyncio.to_thread(use) == ["SUCCESSFUL", "FAILED"]


def test_only_the_first_request_waits_during_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.integrations.django.tasks.backend.FAILOVER_SECONDS", 0.05)
    monkeypatch.setattr(kvorum, "open_sync", partial(kvorum.open_sync, timeout=0.05))
    with override_settings(KVORUM={"target": f"kvorum://127.0.0.1:{free_ports(1)[0]}"}):
        with pytest.raises(STORE_IS_AWAY):
            tasks.echo.enqueue()
        with pytest.raises(STORE_IS_AWAY, match="has not answered since an earlier call"):
            tasks.echo.enqueue()


def test_the_name_of_a_queue_leaves_room_in_the_id() -> None:
    with backend_with(()):
        assert len(tasks.echo.using(queue_name="q" * 46).enqueue().id) == 63
        with pytest.raises(InvalidTask, match="more than 46 characters"):
            tasks.echo.using(queue_name="q" * 47)


def test_a_task_of_the_first_stored_format_is_read() -> None:
    call = {
        "task": tasks.echo.module_path,
        "args": [1],
        "kwargs": {},
        "queue": "default",
        "priority": 5,
        "run_after": None,
        "enqueued_at": "2026-12-01T08:00:00+00:00",
        "of a later version": 1,
    }
    run = {
        "call": call,
        "worker_ids": ["host:7"],
        "errors": [{"exception_class_path": "builtins.KeyError", "traceback": "KeyError: 1\n"}],
        **dict.fromkeys(("started_at", "last_attempted_at", "ended_at"), call["enqueued_at"]),
        "job_errors": [],
        "is_successful": True,
        "return_value": 42,
    }
    get_store().put("tasks:default:0123456789abcdef", run)
    result = tasks.echo.get_result("default:0123456789abcdef")
    assert (result.return_value, result.task.priority, result.finished_at.hour) == (42, 5, 8)


def with_schedule(**schedule: Any) -> dict[str, Any]:
    return {"OPTIONS": {"schedules": {"a": {"task": tasks.echo.module_path, **schedule}}}}


@pytest.mark.parametrize(
    ("target", "params", "expected"),
    [
        ("/srv/a", {}, {}),
        ("/srv/a", {"OPTIONS": {"prefix": None}}, {}),
        ("memory:", {}, {"W001": "another process"}),
        ("redis://localhost", {}, {"E001": "redis"}),
        ("/srv/a", {"OPTIONS": {"namespace": "b"}}, {"E002": "unknown key 'namespace'"}),
        ("/srv/a", {"OPTIONS": {"RESULT_TTL": 5}}, {"E002": "unknown key 'RESULT_TTL'"}),
        ("/srv/a", {"OPTIONS": {"result_ttl": "5"}}, {"E002": "result_ttl must be a number"}),
        ("/srv/a", {"OPTIONS": {"max_attempts": 0}}, {"E002": "max_attempts is an int from 1"}),
        ("/srv/a", {"OPTIONS": {"enqueue_on_commit": "no"}}, {"E002": "is a bool"}),
        ("/srv/a", with_schedule(task="gone.task"), {"E002": "['a']: the task gone.task cannot"}),
        ("/srv/a", with_schedule(cron="61 * * * *"), {"E002": "not a valid cron expression"}),
        ("/srv/a", with_schedule(crontab="@daily"), {"E002": "'crontab' is unknown"}),
        ("/srv/a", with_schedule(every=1, args=[{1}]), {"E002": "Unsupported type"}),
        ("/srv/a", {"QUEUES": ["a:b"]}, {"E003": "':' is not allowed"}),
    ],
)
def test_system_checks(target: str, params: dict[str, Any], expected: dict[str, str]) -> None:
    expected = {**expected, "W002": "kvorum_worker"}  # These tests install no application.
    with override_settings(KVORUM={"target": target}):
        found = {one.id: one.msg for one in KvorumBackend("default", params).check()}
    assert list(found) == [f"kvorum.{name}" for name in expected]
    assert all(text in found[f"kvorum.{name}"] for name, text in expected.items())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("default,mail", "no queue 'mail', only default, mails"),
        ("--backend other", "'other' doesn't exist"),
        ("--time-limit soon", "'soon' is not a duration"),
        ("--time-limit 0", "time_limit"),
        ("--concurrency 0", "concurrency is an int from 1"),
    ],
)
def test_the_command_explains_wrong_arguments(arguments: str, message: str) -> None:
    with pytest.raises(CommandError, match=re.escape(message)):
        work(*arguments.split())
