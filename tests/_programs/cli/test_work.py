"""`kvorum queue work` in real processes: signals, child processes, and failures of nodes."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Queue
from tests.support.client.jobs import take
from tests.support.command_line import kvorum as command
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.sources import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.disk, pytest.mark.cluster]

until = partial(eventually, pause_seconds=0.02)
"""The conditions read files, which is too expensive for each millisecond."""


class Worker:
    """A worker that leads a process group, as in a terminal."""

    def __init__(self, arguments: list[str], output: Path, cwd: Path) -> None:
        self._out, self._err = output.with_suffix(".out"), output.with_suffix(".err")
        with self._out.open("w") as out, self._err.open("w") as err:
            self.process = subprocess.Popen(
                [sys.executable, *arguments],
                stdout=out,
                stderr=err,
                cwd=cwd,
                start_new_session=True,
            )

    @property
    def out(self) -> str:
        return self._out.read_text()

    @property
    def err(self) -> str:
        return self._err.read_text()

    @property
    def outcomes(self) -> list[tuple[str, str | None]]:
        return [(one["state"], one["error"]) for one in map(json.loads, self.out.splitlines())]

    async def status(self) -> int:
        await until(lambda: self.process.poll() is not None)
        return self.process.returncode


class Site:
    """A queue in a cluster, and its workers."""

    def __init__(self, target: str, directory: Path) -> None:
        self.target = target
        self.directory = directory
        self.workers: list[Worker] = []

    def python(self, *arguments: str, cwd: Path = ROOT) -> Worker:
        self.workers.append(Worker(list(arguments), self.directory / str(len(self.workers)), cwd))
        return self.workers[-1]

    def work(self, *options: str, handler: str = "obey") -> Worker:
        named = ["jobs", f"tests.support.client.handlers:{handler}", "-t", self.target]
        return self.python("-m", "kvorum", "queue", "work", *named, *options)

    async def put(self, queue: Queue[Any], *actions: str) -> None:
        """Put a job for each action. Their files are named a, b, c and so on."""
        for name, action in zip("abcdef", actions, strict=False):
            await queue.put([action, str(self.directory / name)])

    async def began(self, name: str) -> list[int]:
        """Wait for the start of a job, and return its processes."""
        path = self.directory / f"{name}.began"
        await until(path.exists)
        return [int(pid) for pid in path.read_text().split()]


@pytest.fixture
def site(three_nodes: LocalCluster, tmp_path: Path) -> Iterator[Site]:
    site = Site(three_nodes.target, tmp_path)
    yield site
    for worker in site.workers:
        worker.process.kill()
        worker.process.wait()


@pytest.fixture
async def kv(three_nodes: LocalCluster) -> Any:
    async with kvorum.open(three_nodes.target, timeout=60) as kv:
        yield kv


@pytest.fixture
def queue(kv: KV) -> Queue[Any]:
    return Queue(kv, "jobs")


def have_ended(pids: list[int]) -> bool:
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            if psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                return False
    return True


@pytest.mark.parametrize(
    ("number", "handler", "mode"),
    [
        (signal.SIGINT, "obey", []),
        (signal.SIGTERM, "obey_in_a_thread", []),  # Python would wait for this thread at its exit.
        (signal.SIGINT, "obey", ["--processes"]),
        (signal.SIGTERM, "obey", ["--processes"]),
    ],
    ids=["Ctrl-C", "SIGTERM", "Ctrl-C with processes", "SIGTERM with processes"],
)
async def test_a_signal_finishes_jobs_within_the_grace_period_and_releases_the_others(
    site: Site, queue: Queue[Any], number: int, handler: str, mode: list[str]
) -> None:
    await site.put(queue, "wait", "wait")
    worker = site.work("-c", "2", "--grace", "3", "--json", *mode, handler=handler)
    pids = {*await site.began("a"), *await site.began("b")} - {worker.process.pid}
    await queue.put("not taken")
    os.killpg(worker.process.pid, number)
    for pid in pids if number == signal.SIGTERM else ():  # as systemd does
        os.kill(pid, number)
    await until(lambda: "stopping" in worker.err)
    (site.directory / "a").touch()
    assert await worker.status() == 0
    assert worker.outcomes == [("finished", None), ("released", None)]
    assert "Traceback" not in worker.err
    assert have_ended(list(pids))
    assert (await queue.statistics()).waiting == 2
    released = await take(queue)
    assert (released.value[1], released.attempt) == (str(site.directory / "b"), 1)


async def test_a_second_signal_ends_the_worker_at_once(site: Site, queue: Queue[Any]) -> None:
    await site.put(queue, "wait")
    worker = site.work("--grace", "1h")
    await site.began("a")
    async with asyncio.timeout(DEADLINE_SECONDS):
        while worker.process.poll() is None:
            worker.process.terminate()
            await asyncio.sleep(0.2)
    assert await worker.status() == 128 + signal.SIGTERM


async def test_a_killed_worker_leaves_no_process_and_its_job_runs_again(
    site: Site, queue: Queue[Any]
) -> None:
    await site.put(queue, "hang")
    worker = site.work("--processes", "-c", "2", "--lease", "3")
    busy = await site.began("a")
    pids = [child.pid for child in psutil.Process(worker.process.pid).children(recursive=True)]
    assert set(busy) < set(pids)
    os.killpg(worker.process.pid, signal.SIGKILL)
    await until(lambda: have_ended(pids))
    assert (await take(queue)).attempt == 2


async def test_children_that_crash_or_exceed_the_time_limit_are_replaced(
    site: Site, queue: Queue[Any]
) -> None:
    await site.put(queue, "hang", "crash", "exit", "raise", "nothing")
    options = ["--time-limit", "3", "--max-attempts", "1", "--until-empty", "--json"]
    worker = site.work("--processes", *options)
    hanging, crashed = await site.began("a"), await site.began("b")
    assert have_ended(hanging)
    await site.began("c")
    assert have_ended(crashed)
    assert await worker.status() == 0
    assert worker.outcomes == [
        ("dead", "the job has exceeded its time limit of 3 s"),
        ("dead", "the child process was killed by SIGKILL"),
        ("dead", "SystemExit: 3"),
        ("dead", "ValueError: no \x1b[31mpaper"),
        ("finished", None),
    ]
    assert "in obey" in worker.err
    assert await site.began("c") == await site.began("e")
    assert (await queue.statistics()).dead == 4


async def test_a_child_keeps_its_lease_with_the_gil_and_its_lines_in_a_crash(
    site: Site, queue: Queue[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    await site.put(queue, "hold the GIL", "raise", "crash")
    options = ["--lease", "3", "--max-jobs-per-child", "2", "--until-empty", "--backoff", "1h"]
    worker = site.work("--processes", *options, handler="print_and_obey")
    assert await worker.status() == 0
    assert worker.out.count("waiting for the supplier\n") == 3
    first, second, _ = worker.out.replace("waiting for the supplier\n", "").splitlines()
    assert " finished after " in first
    assert second.endswith(r"attempt 1: ValueError: no \x1b[31mpaper")
    assert "lease" not in worker.err
    children = [(await site.began(name))[0] for name in "abc"]
    assert children[0] == children[1] != children[2]


@pytest.mark.parametrize(
    ("handler", "mode"), [("use_pool", []), ("use_pool_async", []), ("use_pool", ["--processes"])]
)
async def test_the_forks_of_a_handler_can_use_a_store_and_be_terminated(
    site: Site, kv: KV, queue: Queue[Any], handler: str, mode: list[str]
) -> None:
    await queue.put("counter")
    worker = site.work("--until-empty", "--json", *mode, handler=handler)
    assert (await worker.status(), worker.outcomes) == (0, [("finished", None)])
    assert (await kv.get("counter")).value == 5


async def test_a_worker_whose_output_is_not_read_goes_on_and_can_be_stopped(
    site: Site, queue: Queue[Any]
) -> None:
    await site.put(queue, "raise", "raise", "raise")
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writing, bytes(512))
    os.set_blocking(writing, True)
    named = ["jobs", "tests.support.client.handlers:obey", "-t", site.target, "--grace", "0"]
    command = [sys.executable, "-m", "kvorum", "queue", "work", *named]
    worker = await asyncio.create_subprocess_exec(*command, stdout=writing, cwd=ROOT)
    try:
        await site.began("c")
        worker.terminate()
        assert await asyncio.wait_for(worker.wait(), DEADLINE_SECONDS) == 0
    finally:
        with suppress(ProcessLookupError):
            worker.kill()
        os.close(reading)
        os.close(writing)


async def test_reload_follows_changes_and_survives_a_syntax_error(
    site: Site, queue: Queue[Any]
) -> None:
    pytest.importorskip("watchfiles")
    module = site.directory / "tasks.py"
    module.write_text("def run(job): print('first version')")
    named = ["jobs", "tasks:run", "-t", site.target, "--reload"]
    worker = site.python("-u", "-m", "kvorum", "queue", "work", *named, cwd=site.directory)
    await queue.put(1)
    await until(lambda: "first version" in worker.out)
    module.write_text("def run(")
    await until(lambda: "starts again when a file changes" in worker.err)
    await queue.put(2)
    module.write_text("def run(job): print('the second version')")
    await until(lambda: "second version" in worker.out)
    pids = [child.pid for child in psutil.Process(worker.process.pid).children(recursive=True)]
    os.killpg(worker.process.pid, signal.SIGINT)
    assert await worker.status() == 0
    assert have_ended(pids)


PROGRAM = """
import os, sys, kvorum
from kvorum.patterns.sync import Queue

def prepare():
    os.environ["PREPARED"] = "yes"

def handle(job):
    print(job.value, os.environ["PREPARED"])

if __name__ == "__main__" or sys.argv[2] == "unguarded":
    with kvorum.open_sync(sys.argv[1]) as kv:
        Queue(kv, "jobs").run(handle, processes=True, initializer=prepare)
    print("stopped")
"""


async def test_a_script_runs_its_own_handler_in_children_until_sigterm(
    site: Site, queue: Queue[Any]
) -> None:
    script = site.directory / "script.py"
    script.write_text(PROGRAM)
    await queue.put("first")
    wrong = site.python(str(script), site.target, "unguarded")
    assert await wrong.status() == 1
    assert 'only below `if __name__ == "__main__":`' in wrong.err.splitlines()[-1]
    worker = site.python(str(script), site.target, "guarded")
    await until(lambda: worker.out)
    worker.process.terminate()
    assert (await worker.status(), worker.out, worker.err) == (0, "first yes\nstopped\n", "")


@pytest.mark.timeout(400)
async def test_each_job_takes_effect_once(
    site: Site, kv: KV, queue: Queue[Any], three_nodes: LocalCluster
) -> None:
    """The leader is killed under load. Then busy workers of all kinds are stopped and killed."""
    jobs = 0

    async def put_jobs() -> None:
        nonlocal jobs
        atomic = kv.atomic()
        for number in range(jobs, jobs + 100):
            queue.put_to(atomic, number)
        await atomic.commit()
        jobs += 100

    async def keep_busy(*workers: Worker) -> None:
        """Return when each worker has finished another job, and more jobs are waiting."""
        before = {worker: worker.out.count("finished") for worker in workers}
        while any(worker.out.count("finished") == before[worker] for worker in workers):
            assert [worker.process.poll() for worker in workers] == [None] * len(workers)
            await asyncio.sleep(0.05)
            if not await kv.list("queue:jobs:place:ready:", limit=1):
                await put_jobs()
        await put_jobs()

    def start(handler: str, *options: str) -> Worker:
        return site.work("--lease", "2", "--backoff", "100ms", "--json", *options, handler=handler)

    while jobs < 10_000:
        await put_jobs()
    endings = {
        start("count_async", "-c", "100"): signal.SIGKILL,
        start("count", "-c", "2", "--processes"): signal.SIGKILL,
        start("count_async", "--processes"): signal.SIGKILL,
        start("count", "-c", "8"): signal.SIGTERM,
    }
    last = start("count", "-c", "8")
    await until(lambda: all("working on" in worker.err for worker in site.workers))
    await keep_busy(*site.workers)
    leader = await three_nodes.leader()
    three_nodes.kill(leader)
    await three_nodes.restart(leader)
    for worker, number in endings.items():
        await keep_busy(worker)
        worker.process.send_signal(number)
        assert await worker.status() == (0 if number == signal.SIGTERM else -number)
    while await kv.list("queue:jobs:job:", limit=1):
        assert last.process.poll() is None
        await asyncio.sleep(0.1)
    assert not any("PollerCompletionQueue" in worker.err for worker in site.workers)
    effects = {entry.key: entry.value async for entry in kv.scan("effect:")}
    assert effects == {f"effect:{number}": 1 for number in range(jobs)}


@pytest.mark.parametrize(
    ("handler", "advice"),
    [
        ("tasks.send", "write module:function"),
        ("no_such_module.tasks:send", "start the worker in the directory of the project"),
        ("json:send", "the module json has no function send"),
        ("json:__name__", "handler must be a function"),
    ],
)
def test_a_wrong_handler_is_explained(
    handler: str, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVORUM_TARGET", "memory:")
    monkeypatch.setattr(sys, "path", list(sys.path))
    ran = command("queue", "work", "jobs", handler)
    assert ran.status == 1
    assert advice in ran.err
