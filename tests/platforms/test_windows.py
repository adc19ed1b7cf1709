"""Directories and nodes on Windows. `make test-windows` runs these tests under Wine."""

import asyncio
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

import kvorum
from kvorum._base.platform import system
from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster import LocalCluster, PortTaken
from kvorum.errors import DataDirectoryInUse
from kvorum_node.storage.sync_mark import SyncMark
from tests.support.pages import blocks_of
from tests.support.platforms import IS_WINDOWS
from tests.support.polling import wait_for
from tests.support.web.django_project import new_project
from tools.support import shell

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not IS_WINDOWS, reason="run `make test-windows`"),
]


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@contextmanager
def python(*arguments: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Run Python during the block, and then kill it with all its descendants."""
    with subprocess.Popen([sys.executable, *arguments], text=True, **options) as process:
        try:
            yield process
        finally:
            family = []
            with suppress(psutil.NoSuchProcess):
                family = [first := psutil.Process(process.pid), *first.children(recursive=True)]
            for member in family:
                with suppress(psutil.NoSuchProcess):
                    member.kill()
            psutil.wait_procs(family, shell.END_SECONDS)


COUNTER = """
import os, kvorum
from kvorum.patterns.sync import Counter
kv = kvorum.open_sync("./data", timeout=60)
while True:
    print(os.getpid(), Counter(kv, "count").add(), flush=True)
"""


def test_a_killed_process_loses_no_acknowledged_write() -> None:
    acknowledged = 0
    for writes in (1, 30, 300, 1):
        with python("-c", COUNTER, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            lines = [process.stdout.readline() for _ in range(writes)]
            psutil.Process(int(lines[0].split()[0])).kill()
            lines += (line for line in process.stdout if line.endswith("\n"))
        # The last write of the previous process may have been applied without an answer.
        assert int(lines[0].split()[1]) - acknowledged in (1, 2)
        acknowledged = int(lines[-1].split()[1])


def test_the_mark_of_synced_writes_can_contain_every_byte(tmp_path: Path) -> None:
    SyncMark.create_if_missing(tmp_path)
    for number in range(1, 258):
        mark = SyncMark.open(tmp_path)
        assert mark.number == number - 1
        mark.advance(number)
        mark.close()


def test_a_second_process_is_told_to_start_a_cluster() -> None:
    with python("-c", COUNTER, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        pid = process.stdout.readline().split()[0]
        for options in ({}, {"helper": True}, {"exclusive": True}):
            with pytest.raises(DataDirectoryInUse, match=f"pid {pid}.*`kvorum cluster up`"):
                kvorum.open_sync("./data", **options)
    kvorum.open_sync("./data", helper=True).close()


def test_a_directory_stays_in_its_place_until_it_is_closed() -> None:
    with kvorum.open_sync("./data", timeout=60) as kv:
        with pytest.raises(PermissionError):
            Path("data").rename("moved")
        kv.put("a", 1)
    shutil.rmtree(Path("data").rename("moved"))


async def test_a_backup_of_a_directory_is_restored() -> None:
    async with kvorum.open("./data", timeout=60) as kv:
        await kv.put("a", 1)
    await shell.output("snapshot", "save", "backup", "--target", "./data")
    await shell.output("snapshot", "restore", "backup", "--data-dir", "copy", "--embedded")
    async with kvorum.open("./copy", timeout=60) as kv:
        assert await kv.get_value("a") == 1


@pytest.mark.cluster
async def test_a_node_is_paused_resumed_and_shut_down(empty_cluster: LocalCluster) -> None:
    """Wine does not report that a process is paused, so `LocalCluster.pause` would wait for it."""

    async def answers() -> bool:
        return (await empty_cluster.status())[0].status is not None

    await LocalCluster(empty_cluster.directory, start_seconds=300).up(nodes=1, base_port=0)
    node = empty_cluster.node("n1")
    with pytest.raises(PortTaken):
        await LocalCluster(Path("other")).up(nodes=1, base_port=node.port)
    refused = await shell.run("cluster", "partition", "n1", "--dir", str(empty_cluster.directory))
    assert "a partition needs Linux" in refused.stderr
    for _ in range(2):
        processes.send(node.process, system.SIGSTOP)
    assert not await answers()
    empty_cluster.resume("n1")
    await asyncio.to_thread(wait_for, lambda: asyncio.run(answers()))
    async with httpx.AsyncClient(timeout=60) as client:
        assert (await client.get(f"http://{node.admin}/metrics")).is_success
    processes.send(node.process, system.SIGSTOP)
    assert await empty_cluster.down() == []
    log = node.log_file.read_text()
    assert "only for development" in log
    assert "n1 has stopped" in log


@pytest.mark.parametrize(
    "line",
    [
        "lock run name --target ./data -- hostname",
        "queue work jobs builtins:print --target ./data --processes",
        "queue work jobs builtins:print --target ./data --reload",
    ],
)
async def test_a_command_that_needs_another_system_says_so(line: str) -> None:
    ran = await shell.run(*line.split())
    assert ran.returncode != 0
    assert "Linux" in ran.stderr
    assert "Traceback" not in ran.stderr


def answer(browser: httpx.Client, path: str, method: str = "GET") -> Any:
    """Return None while the server restarts."""
    with suppress(httpx.TransportError):
        return browser.request(method, path).raise_for_status().json()
    return None


def answer_after_edit(browser: httpx.Client, path: str, file: Path, old: str, new: str) -> Any:
    """Change the file, and return the first answer that differs from the present one."""
    before = answer(browser, path)
    text = file.read_text().replace(old, new)

    def new_answer() -> Any:
        if (present := answer(browser, path)) != before:
            return present
        file.write_text(text)  # also again, because the server may not have watched it yet
        return None

    return wait_for(new_answer)


def test_the_development_server_of_django_reloads(tmp_path: Path) -> None:
    new_project(tmp_path)
    address = f"127.0.0.1:{processes.free_ports(1)[0]}"
    with (
        python("manage.py", "runserver", address),
        httpx.Client(base_url=f"http://{address}", timeout=60) as browser,
    ):
        assert wait_for(lambda: answer(browser, "/")) == {"visits": 1, "price": 4}
        assert answer(browser, "/order/3", "POST")
        urls = tmp_path / "mysite/urls.py"
        invoice = answer_after_edit(browser, "/invoice", urls, '"status":', '"state":')
        assert invoice == {"state": "READY", "number": None}
        assert answer(browser, "/") == {"visits": 2, "price": 4}


UVICORN = """
import ctypes, os, uvicorn
# uvicorn sends Ctrl-C to its worker, but Wine only delivers it to the ID 0, the whole console.
ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
send = os.kill
os.kill = lambda pid, number: send(0, number)
uvicorn.main()
"""


def test_uvicorn_reloads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    [example] = [
        block for block in blocks_of("docs/integrations.md") if "# Instead of a server" in block
    ]
    program = example.partition("# Instead of a server")[0].replace("limit=2", "limit=10_000")
    (tmp_path / "main.py").write_text(program)
    monkeypatch.setenv("KVORUM_TARGET", "./data")
    [port] = processes.free_ports(1)
    # uvicorn ends its worker with Ctrl-C, which reaches all processes of a console.
    console = subprocess.CREATE_NO_WINDOW
    with (
        python("-c", UVICORN, "main:app", "--reload", f"--port={port}", creationflags=console),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60) as browser,
    ):
        assert wait_for(lambda: answer(browser, "/account")) == [None, False]
        browser.headers["Cookie"] = browser.post("/login").headers["Set-Cookie"].partition(";")[0]
        edit = tmp_path / "main.py", "default=False", "default=True"
        assert answer_after_edit(browser, "/account", *edit) == ["ann", True]
