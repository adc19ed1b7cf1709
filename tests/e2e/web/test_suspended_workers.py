"""A site and its job workers on one directory, while a debugger or Ctrl-Z suspends some of them."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import kvorum
from kvorum_node.storage.directory_lock import is_open
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.polling import wait_for
from tests.support.web.web_servers import ROOT, new_browser, running

pytestmark = pytest.mark.slow

GUNICORN = "gunicorn tests.e2e.web.jobs_application:application --bind fd://{fd} --workers 2"
VISITS = 20


@contextmanager
def job_worker(data: Path) -> Iterator[int]:
    command = [sys.executable, "-m", "kvorum", "queue", "work", "jobs"]
    command += ["tests.support.client.handlers:count", "--lease", "3", "--target", str(data)]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            yield process.pid
        finally:
            process.terminate()
    assert process.returncode == 0


@contextmanager
def suspended(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


async def jobs_are_done(data: Path, count: int) -> None:
    with kvorum.open_sync(data, timeout=DEADLINE_SECONDS) as kv:
        await asyncio.to_thread(wait_for, lambda: len(kv.list("effect:").entries) == count)


async def test_other_workers_continue(tmp_path: Path) -> None:
    """The suspended web worker is the first process that has opened the directory."""
    data = tmp_path / "data"
    with running(GUNICORN, str(data), tmp_path / "server.log") as address, ExitStack() as stack:
        async with new_browser() as browser:
            first = (await browser.get(address)).raise_for_status().json()["worker"]
            first_job_worker = stack.enter_context(job_worker(data))
            await jobs_are_done(data, 1)
            stack.enter_context(suspended(first))
            stack.enter_context(suspended(first_job_worker))
            stack.enter_context(job_worker(data))
            for visits in range(2, VISITS + 1):
                assert (await browser.get(address)).raise_for_status().json()["visits"] == visits
            await jobs_are_done(data, VISITS)
    assert not is_open(data)
