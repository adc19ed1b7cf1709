"""Tests the start and the shutdown of node processes, and their probes."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.process.server import NOT_TO_BE_RESTARTED
from tests.support.eventually import DEADLINE_SECONDS
from tools.support import shell
from tools.support.plain_http import ask, until

pytestmark = pytest.mark.slow

SLOW_OPENING = """
import time
from kvorum_node.storage.data_directory import Storage
Storage.open = lambda *_, **__: time.sleep(600)
"""
NO_END = """
import asyncio
from kvorum_node.process import server
from kvorum_node.process import termination
termination.DRAIN_SECONDS = 0.5
server._drain = lambda _: asyncio.sleep(600)
"""
TOLD_WHILE_IMPORTED = """
import os, signal, sys

class Told:
    def find_spec(self, name, path=None, target=None):
        if name == "kvorum_node.commands.node":
            os.kill(os.getpid(), signal.SIGTERM)

sys.meta_path.insert(0, Told())
"""
PACKAGE_IS_REPLACED = """
import importlib.metadata, pathlib, sys

replaced = pathlib.Path({marker!r})
find_version = importlib.metadata.version

class Replaced:
    def find_spec(self, name, path=None, target=None):
        if replaced.exists():
            raise ImportError(f"{{name}} was imported too late")

def version(name):
    return "99.0" if replaced.exists() else find_version(name)

importlib.metadata.version = version
sys.meta_path.insert(0, Replaced())
"""


OPEN_FILES = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))
"""


class Node:
    """One node, whose process the test starts and ends."""

    def __init__(self, directory: Path, name: str, ports: Sequence[int]) -> None:
        self.address, self.admin = (f"127.0.0.1:{port}" for port in ports)
        self.arguments = [
            *("node", name, "--data-dir", str(directory / name)),
            *("--listen", self.address, "--admin-listen", self.admin),
        ]
        self.process: subprocess.Popen[str] | None = None

    @property
    def target(self) -> str:
        return f"kvorum://{self.address}"

    def start(
        self, *arguments: str, before: str = "", stdin: int | None = None
    ) -> subprocess.Popen[str]:
        """Start the node. The code `before` runs first."""
        main = f"{before}\nfrom kvorum._programs.cli import main\nmain()"
        self.process = subprocess.Popen(
            [sys.executable, "-c", main, *self.arguments, *arguments],
            stdin=subprocess.DEVNULL if stdin is None else stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        return self.process

    async def told(self, number: signal.Signals) -> tuple[int, str]:
        """Send the signal. Returns the exit status and the log of the process."""
        assert self.process is not None
        self.process.send_signal(number)
        return await self.ended()

    async def ended(self) -> tuple[int, str]:
        assert self.process is not None
        _, log = await asyncio.to_thread(self.process.communicate, timeout=shell.END_SECONDS)
        return self.process.returncode, log


@contextmanager
def nodes(directory: Path, count: int) -> Iterator[list[Node]]:
    ports = free_ports(2 * count)
    made = [Node(directory, f"n{n + 1}", ports[2 * n : 2 * n + 2]) for n in range(count)]
    try:
        yield made
    finally:
        for one in made:
            if one.process is not None and one.process.poll() is None:
                one.process.kill()
                one.process.communicate()


@pytest.fixture
async def n1(tmp_path: Path) -> AsyncIterator[Node]:
    with nodes(tmp_path, 1) as [node]:
        yield node


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_node_that_serves_says_how_long_it_takes_to_end(
    n1: Node, number: signal.Signals
) -> None:
    n1.start("--cluster", f"n1={n1.address}")
    await until(n1.admin, "/readyz", 200)
    status, log = await n1.told(number)
    assert status == 0
    assert (
        "it transfers its leadership, finishes pending calls and flushes its state, within 20 s"
        in log
    )
    assert "n1 has stopped" in log


async def test_a_node_goes_on_while_its_package_is_upgraded(n1: Node, tmp_path: Path) -> None:
    """A running node must not import modules, and must report the version that was started."""
    marker = tmp_path / "replaced"
    n1.start("--cluster", f"n1={n1.address}", before=PACKAGE_IS_REPLACED.format(marker=str(marker)))
    await until(n1.admin, "/readyz", 200)
    marker.touch()
    running = f'kvorum_server_version{{server_version="{kvorum.__version__}"}} 1.0'
    assert running in (await ask(n1.admin, "/metrics")).body
    async with kvorum.open(n1.target) as kv:
        await kv.put("a", 1)
        with pytest.raises(kvorum.Conflict):
            await kv.atomic().check("a", revision=7).put("a", 2).commit()
        async with kv.watch(since=0) as watch:
            assert (await anext(watch)).key == "a"
    async with ClusterAdmin([n1.address]) as admin:
        assert (await admin.status(n1.address)).version == kvorum.__version__
        await admin.compact(1)
        await admin.verify()
        parts = [part async for part in admin.snapshot(n1.address)]
        assert parts[0].header.version == kvorum.__version__
    status, log = await n1.told(signal.SIGTERM)
    assert status == 0
    assert "too late" not in log


@pytest.mark.slow
async def test_a_node_refuses_connections_before_it_runs_out_of_files(n1: Node) -> None:
    n1.start("--cluster", f"n1={n1.address}", before=OPEN_FILES.format(soft=256, hard=256))
    await until(n1.admin, "/readyz", 200)
    host, port = n1.address.split(":")
    async with kvorum.open(n1.target, timeout=DEADLINE_SECONDS) as kv:
        await kv.put("a", 1)
        connections = [await asyncio.open_connection(host, port) for _ in range(300)]
        try:
            refused = [reader for reader, _ in connections if await is_refused(reader)]
            assert len(refused) > 300 - 76
            await kv.put("a", 2)
            assert (await ask(n1.admin, "/readyz")).status == 200
        finally:
            for _, writer in connections:
                writer.close()
        async with kvorum.open(n1.target, timeout=DEADLINE_SECONDS) as another:
            assert (await another.get("a")).value == 2
    status, log = await n1.told(signal.SIGTERM)
    assert status == 0
    assert "this process may open only 256 files, so it accepts 76 connections" in log


async def is_refused(reader: asyncio.StreamReader) -> bool:
    """Whether the node has closed the connection. On an accepted one, it first sends settings."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        try:
            return await reader.read(1) == b""
        except ConnectionResetError:
            return True


async def test_a_node_raises_its_limit_of_open_files(n1: Node) -> None:
    n1.start("--cluster", f"n1={n1.address}", before=OPEN_FILES.format(soft=256, hard=4096))
    await until(n1.admin, "/readyz", 200)
    metrics = (await ask(n1.admin, "/metrics")).lines
    assert "process_max_fds 4096.0" in metrics
    assert "kvorum_server_max_connections 1422.0" in metrics
    async with ClusterAdmin([n1.address]) as admin:
        status = await admin.status(n1.address)
    assert (status.max_open_files, status.max_connections) == (4096, 1422)
    assert 0 < status.open_files < 256


@pytest.fixture
def default_sighup() -> Iterator[None]:
    """Let the nodes inherit the default handler, even if nohup has started the tests."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.mark.usefixtures("default_sighup")
async def test_a_node_ignores_sighup_unless_its_terminal_was_closed(n1: Node) -> None:
    n1.start("--cluster", f"n1={n1.address}")
    await until(n1.admin, "/readyz", 200)
    assert n1.process is not None
    n1.process.send_signal(signal.SIGHUP)
    assert (await ask(n1.admin, "/readyz")).status == 200
    status, log = await n1.told(signal.SIGTERM)
    assert status == 0
    assert "n1 ignores SIGHUP" in log


@pytest.mark.usefixtures("default_sighup")
async def test_closing_the_terminal_of_a_node_shuts_it_down(n1: Node) -> None:
    ours, theirs = os.openpty()
    try:
        n1.start("--cluster", f"n1={n1.address}", stdin=theirs)
        await until(n1.admin, "/readyz", 200)
        status, log = await n1.told(signal.SIGHUP)
    finally:
        os.close(ours)
        os.close(theirs)
    assert status == 0
    assert "n1 has stopped" in log


async def test_sigterm_ends_a_command_that_is_the_first_process_of_a_container(n1: Node) -> None:
    """The first process of a container ignores a signal for which it has no handler."""
    n1.start("--cluster", f"n1={n1.address}")
    await until(n1.admin, "/readyz", 200)
    watch = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "kvorum", "watch", "--since", "0", "--target", n1.target),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    try:
        async with kvorum.open(n1.target) as kv:
            await kv.put("a", 1)
        assert watch.stdout is not None
        assert await watch.stdout.readline()
        watch.terminate()
        async with asyncio.timeout(shell.END_SECONDS):
            _, errors = await watch.communicate()
    finally:
        if watch.returncode is None:
            watch.kill()
            await watch.communicate()
    assert watch.returncode == 128 + signal.SIGTERM
    assert b"Traceback" not in errors


async def test_sigterm_while_it_is_loaded_ends_it_with_status_0(n1: Node) -> None:
    n1.start("--cluster", f"n1={n1.address}", before=TOLD_WHILE_IMPORTED)
    assert await n1.ended() == (0, "")


async def test_sigterm_while_it_opens_its_data_ends_it_with_status_0(n1: Node) -> None:
    n1.start("--cluster", f"n1={n1.address}", before=SLOW_OPENING)
    await until(n1.admin, "/readyz", 503, "it is opening")
    status, log = await n1.told(signal.SIGTERM)
    assert status == 0
    assert "n1 was stopped while it was opening" in log
    assert "Traceback" not in log


async def test_sigterm_while_it_waits_for_its_cluster_ends_it_with_status_0(n1: Node) -> None:
    [nobody] = free_ports(1)
    n1.start("--join", f"127.0.0.1:{nobody}")
    await until(n1.admin, "/readyz", 503, "n1 is starting: ")
    assert (await ask(n1.admin, "/livez")).status == 200
    status, log = await n1.told(signal.SIGTERM)
    assert status == 0
    assert "n1 was stopped before it was ready to serve" in log
    assert "Traceback" not in log


async def test_a_process_that_cannot_end_is_ended_with_status_1(n1: Node) -> None:
    n1.start("--cluster", f"n1={n1.address}", before=NO_END)
    await until(n1.admin, "/readyz", 200)
    status, log = await n1.told(signal.SIGTERM)
    assert status == 1
    assert "and is terminated. Acknowledged writes are on disk" in log


@pytest.mark.slow
@pytest.mark.cluster
async def test_a_node_without_a_quorum_is_alive_and_not_ready(tmp_path: Path) -> None:
    with nodes(tmp_path, 3) as members:
        cluster = ",".join(f"n{n + 1}={one.address}" for n, one in enumerate(members))
        for one in members:
            one.start("--cluster", cluster)
        for one in members:
            await until(one.admin, "/readyz", 200)
        for one in members[1:]:
            await one.told(signal.SIGKILL)
        lost = await until(members[0].admin, "/readyz", 503)
        assert lost.body == "n1 hears no leader\n"
        assert (await ask(members[0].admin, "/livez")).body == "ok\n"
        members[1].start()
        await until(members[0].admin, "/readyz", 200)
        await until(members[1].admin, "/readyz", 200)
        for one in members[:2]:
            status, _ = await one.told(signal.SIGTERM)
            assert status == 0


@pytest.mark.slow
async def test_a_node_whose_data_is_an_older_copy_ends_for_good(tmp_path: Path) -> None:
    """The node has lost entries that it has acknowledged, so it must not vote."""
    with nodes(tmp_path, 3) as members:
        await start_cluster(members)
        n3 = members[2]
        async with kvorum.open(members[0].target, timeout=60) as kv:
            await kv.put("a", "old")
            await n3.told(signal.SIGTERM)
            shutil.copytree(tmp_path / "n3", tmp_path / "copy")
            n3.start()
            await until(n3.admin, "/readyz", 200)
            await kv.put("a", "new")
            async with kvorum.open(n3.target, timeout=60) as n3_alone:
                await until_applied(n3_alone, "new")
            await n3.told(signal.SIGTERM)
            restore(tmp_path / "copy", tmp_path / "n3")
            for _ in range(2):
                n3.start()
                status, log = await n3.ended()
                assert status == NOT_TO_BE_RESTARTED
                assert "n3 has acknowledged entries through" in log
                assert "Replace n3: add a new member" in log
                assert "Traceback" not in log


@pytest.mark.slow
async def test_a_node_with_writes_that_the_others_have_lost_ends_for_good(tmp_path: Path) -> None:
    with nodes(tmp_path, 3) as members:
        n1, n2, n3 = members
        await start_cluster(members)
        async with kvorum.open(n1.target, timeout=60) as kv:
            await kv.put("a", "old")
            await n3.told(signal.SIGTERM)
            shutil.copytree(tmp_path / "n3", tmp_path / "copy")
            n3.start()
            await until(n3.admin, "/readyz", 200)
            await n2.told(signal.SIGTERM)
            for _ in range(2):  # the second write stores the commit index of the first one
                await kv.put("a", "acknowledged by n1 and n3")
        for member in (n1, n3):
            await member.told(signal.SIGKILL)
        restore(tmp_path / "copy", tmp_path / "n3")
        for member in (n2, n3):
            member.start()
        await until(n2.admin, "/readyz", 200)
        async with kvorum.open(f"kvorum://{n2.address},{n3.address}", timeout=60) as kv:
            assert (await kv.get("a")).value == "old"
            await kv.put("a", "new")
        n1.start()
        status, log = await n1.ended()
        assert status == NOT_TO_BE_RESTARTED
        assert "n1 has committed the entry" in log


@pytest.mark.slow
async def test_a_cluster_goes_on_after_all_its_addresses_have_changed(tmp_path: Path) -> None:
    with nodes(tmp_path, 3) as members:
        await start_cluster(members)
        async with kvorum.open(members[0].target, timeout=DEADLINE_SECONDS) as kv:
            await kv.put("a", 1)
        with nodes(tmp_path, 3) as moved:  # allocate new ports while the old ones are in use
            for member in members:
                await member.told(signal.SIGTERM)
            addresses = [f"n{number}={one.address}" for number, one in enumerate(moved, 1)]
            for number in (1, 2, 3):
                directory = str(tmp_path / f"n{number}")
                printed = await shell.output(
                    "member", "set-address", "--data-dir", directory, *addresses
                )
                assert moved[0].address in printed
            for member in moved:
                member.start()
            for member in moved:
                await until(member.admin, "/readyz", 200)
            async with kvorum.open(moved[0].target, timeout=DEADLINE_SECONDS) as kv:
                assert (await kv.get("a")).value == 1
                await kv.put("a", 2)


async def start_cluster(members: list[Node]) -> None:
    cluster = ",".join(f"n{number}={one.address}" for number, one in enumerate(members, 1))
    for one in members:
        one.start("--cluster", cluster)
    for one in members:
        await until(one.admin, "/readyz", 200)


async def until_applied(kv: kvorum.KV, value: str) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            entry = await kv.get("a", consistency="stale")
            if entry is not None and entry.value == value:
                return


def restore(copy: Path, directory: Path) -> None:
    shutil.rmtree(directory)
    shutil.copytree(copy, directory)
