"""The routes of the manual run the jobs of groups, while they restart and the leader is killed."""

import asyncio
import base64
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns import Queue
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.sources import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]

GROUPS, JOBS = "abcd", 30


def build(language: str, directory: Path) -> list[str]:
    """Return the command that starts the route."""
    if not shutil.which(tool := "go" if language == "Go" else "npm"):
        pytest.skip(f"needs {tool}")
    if language == "Go":
        command = ["go", "build", "-o", directory / "route", "."]
        subprocess.run(command, cwd=ROOT / "examples/go/route", check=True)
        return [str(directory / "route")]
    page = (ROOT / "docs/jobs-over-http.md").read_text()
    [program] = re.findall(r"(?ms)^```javascript.*?\n(.*?)^```", page)
    (directory / "jobs.mjs").write_text(program)
    command = "npm install --prefix . --no-audit express@5.3.0 standardwebhooks@1.4.2"
    subprocess.run(command.split(), cwd=directory, check=True)
    return ["node", "jobs.mjs"]


@pytest.mark.parametrize("language", ["Express", "Go"])
async def test_jobs_run_once_and_in_order(
    language: str, three_nodes: LocalCluster, tmp_path: Path
) -> None:
    def start(*command: str, output: Path) -> subprocess.Popen[bytes]:
        with output.open("a") as file:
            process = subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=file)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    async def until(file: Path, text: str, count: int) -> None:
        await eventually(lambda: file.read_text().count(text) >= count, pause_seconds=0.01)

    async def put(numbers: range) -> None:
        for number in numbers:
            await asyncio.gather(*(queue.put({"to": f"{g}{number}"}, group=g) for g in GROUPS))

    cluster, [port] = three_nodes, free_ports(1)
    command = await asyncio.to_thread(build, language, tmp_path)
    (tmp_path / "job-secret").write_bytes(b"whsec_" + base64.encodebytes(os.urandom(32)))
    variables = os.environ | {"PORT": str(port), "KVORUM_TARGET": cluster.target}
    sent, outcomes = tmp_path / "sent", tmp_path / "outcomes"
    work = f"-m kvorum queue work emails http://127.0.0.1:{port}/jobs/emails --backoff 0.1 -c 4"
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        with ExitStack() as stack:
            queue, route = Queue(kv, "emails"), start(*command, output=sent)
            await put(range(JOBS // 2))
            worker = start(
                sys.executable, *work.split(), "--secret-file=job-secret", output=outcomes
            )
            await until(sent, "sending", 8)
            route.terminate()
            assert await asyncio.to_thread(route.wait) == 0
            waits = outcomes.read_text().count("waits for the route")
            await put(range(JOBS // 2, JOBS))
            await until(outcomes, "waits for the route", waits + 1)
            before = sent.read_text().count("sending")
            start(*command, output=sent)
            await until(sent, "sending", before + 4)
            cluster.kill(await cluster.leader())
            await until(outcomes, " finished ", len(GROUPS) * JOBS)
            worker.terminate()
            assert await asyncio.to_thread(worker.wait) == 0
    for group in GROUPS:
        assert re.findall(rf"to {group}(\d+)", sent.read_text()) == [str(n) for n in range(JOBS)]
