"""The project of examples/django, on a directory, with gunicorn and real workers."""

import asyncio
import re
import subprocess
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import django
import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns.sync import Queue
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.polling import wait_for
from tests.support.web.django_project import Project, follow_the_manual, new_project

pytestmark = pytest.mark.slow


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return new_project(tmp_path)


@pytest.mark.skipif(django.VERSION < (6,), reason="test_install.py runs it with the wheel")
async def test_the_project_of_the_manual(project: Project) -> None:
    await follow_the_manual(project)


@pytest.mark.cluster
async def test_each_due_run_has_one_result_in_a_deployment_with_a_failover(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    interval, path = timedelta(seconds=1), "tests.integrations.django_example_tasks"

    def deployment(name: str, **more: object) -> Project:
        schedules = {"note": {"task": f"{path}.note_run", "args": [name], "every": 1}, **more}
        project = new_project(tmp_path / name)
        project.add_settings(f'KVORUM["target"] = {three_nodes.target!r}')
        project.add_settings(f'TASKS["default"]["OPTIONS"]["schedules"] = {schedules!r}')
        return project

    async def more_runs(name: str) -> None:
        async def count() -> int:
            return sum(f" {name} " in entry.key for entry in await kv.list("run:", limit=1000))

        enough = await count() + 2
        async with asyncio.timeout(DEADLINE_SECONDS):
            while await count() < enough:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.1)

    async def stop(worker: subprocess.Popen[bytes]) -> None:
        worker.terminate()
        assert await asyncio.to_thread(worker.wait, DEADLINE_SECONDS) == 0

    old, new = deployment("old", removed={"task": f"{path}.count", "every": 1}), deployment("new")
    async with kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv:
        with old.worker("-c 2") as old_worker:
            await more_runs("old")
            with new.worker("-c 2") as new_worker:
                await more_runs("new")
                three_nodes.kill(await three_nodes.leader())
                await more_runs("new")
                await stop(old_worker)
                await more_runs("new")
                await stop(new_worker)
        schedules = await kvorum.patterns.Queue(kv, "tasks._schedules").schedules()
        assert [job.key for job in schedules] == ["note"]
        notes = [entry async for entry in kv.scan("run:")]
        stored = {entry.key: entry.updated_at async for entry in kv.scan("tasks:default:")}

    assert {entry.value for entry in notes} == {1}  # No task was called twice.
    times, names, ids = zip(*(e.key.removeprefix("run:").split() for e in notes), strict=True)
    assert len(set(times)) == len(times)
    assert list(names) == sorted(names, reverse=True)  # The old schedule has not come back.
    assert outcomes(new, list(ids)) == [["SUCCESSFUL"]] * len(ids)
    left_out = re.findall(r"note_run at (\S+) is left out", old.log + new.log)
    for (time, result_id), (next_time, _) in pairwise(zip(times, ids, strict=True)):
        # Times are missing only if they have passed while a run was waiting or running.
        was_unfinished = (
            datetime.fromisoformat(next_time) - interval <= stored[f"tasks:{result_id}"]
        )
        assert was_unfinished or any(time < one < next_time for one in left_out), time


def outcomes(project: Project, ids: list[str]) -> list[list[Any]]:
    """The status of each task, followed by the last line of each of its errors."""
    return project.shell(
        f"results = map(echo.get_backend().get_result, {ids})\n"
        "[[r.status, *(e.traceback.splitlines()[-1] for e in r.errors)] for r in results]"
    )


def test_children_that_crash_or_exceed_the_time_limit_are_replaced(project: Project) -> None:
    ids = project.shell('[misbehave.enqueue("crash").id, sleep.enqueue(600).id, echo.enqueue().id]')
    project.python("manage.py", "kvorum_worker", "--processes", "--time-limit=5s", "--until-empty")
    assert outcomes(project, ids) == [
        ["FAILED", "TaskAborted: the child process has exited with status 7"],
        ["FAILED", "TaskAborted: the job has exceeded its time limit of 5 s"],
        ["SUCCESSFUL"],
    ]


def test_a_task_in_a_child_fails_if_its_result_is_too_large(project: Project) -> None:
    ids = project.shell('[misbehave.enqueue("huge").id]')
    project.python("manage.py", "kvorum_worker", "--processes", "--until-empty")
    [[status, error]] = outcomes(project, ids)
    assert status == "FAILED"
    assert "LimitExceeded" in error


def test_a_stopped_worker_releases_a_task_and_a_killed_one_fails_it(project: Project) -> None:
    aborted = "TaskAborted: the worker has ended during the task"
    with kvorum.open_sync(project.root / "data") as store:
        ids = project.shell("[hang.enqueue().id]")
        with project.worker("--grace 100ms") as worker:
            wait_for(lambda: store.exists("started:never"))
            assert outcomes(project, ids) == [["RUNNING"]]
            worker.terminate()
            assert worker.wait(DEADLINE_SECONDS) == 0
        assert "stopping" in project.log
        assert outcomes(project, ids) == [["READY", aborted]]

        with project.worker("--lease 2s"):
            wait_for(lambda: store.get("started:never").value == 2)
        wait_for(lambda: Queue(store, "tasks.default").statistics().waiting)
        assert outcomes(project, ids) == [["READY", aborted, aborted]]
        with project.worker(""):
            wait_for(lambda: "FAILED" in project.log)
        assert outcomes(project, ids) == [
            ["FAILED", aborted, "TaskAborted: the worker has ended without a result"]
        ]


def test_tasks_wait_for_the_commit_and_close_their_connections(project: Project) -> None:
    program = """
from django.core.management import call_command
from django.db import transaction
queue, waiting = echo.get_backend().queue("default"), []
for is_rolled_back in (False, True):
    with transaction.atomic():
        echo.enqueue()
        waiting.append(queue.statistics().waiting)
        transaction.set_rollback(is_rolled_back)
    waiting.append(queue.statistics().waiting)
results = [query.enqueue(), query.enqueue()]
call_command("kvorum_worker", until_empty=True)
[waiting, [query.get_result(result.id).return_value for result in results]]"""
    assert project.shell(program) == [[0, 1, 1, 1], [False, False]]
