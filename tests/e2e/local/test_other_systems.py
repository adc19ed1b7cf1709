"""Runs programs and commands in processes that resemble those on macOS and on Windows."""

import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support import other_systems
from tools.support import shell

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@dataclass(frozen=True)
class Machine:
    environment: dict[str, str]
    directory: Path

    def start(self, command: list[str]) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, env=self.environment, cwd=self.directory, stdout=pipe, stderr=pipe, text=True
        )

    def run(self, command: list[str], *, status: int = 0) -> str:
        """Return stdout, or stderr if the command is expected to fail."""
        with self.start(command) as process:
            try:
                output, errors = process.communicate(timeout=shell.END_SECONDS)
            finally:
                process.kill()
        assert process.returncode == status, errors
        assert "Traceback" not in errors
        return errors if status else output

    def python(self, program: str, *arguments: str) -> str:
        return self.run([sys.executable, "-c", program, *arguments])

    def kvorum(self, line: str, *, status: int = 0) -> str:
        return self.run(shell.command(*line.split()), status=status)


@pytest.fixture
def macos(tmp_path: Path) -> Machine:
    return Machine(other_systems.environment("macos", tmp_path), tmp_path)


@pytest.fixture
def windows(tmp_path: Path) -> Machine:
    return Machine(other_systems.environment("windows", tmp_path), tmp_path)


MANY_WRITES = """
import kvorum
with kvorum.open_sync("./data", timeout=30) as kv:
    for number in range(300):
        kv.put("a", number)
    print(kv.get("a").value)
"""


def test_macos_a_directory_takes_many_writes(macos: Machine) -> None:
    assert macos.python(MANY_WRITES) == "299\n"


MANY_FILES = """
import os
from pathlib import Path
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.rocks import MIN_BLOB_BYTES, RocksEngine, Role

engine = RocksEngine.open(Path("state"), Role.STATE)
for number in range(300):
    batch = Batch()
    batch.put(Family.LOG, b"%03d" % number, os.urandom(MIN_BLOB_BYTES))
    engine.write(batch)
    engine.sync()
values = sum(1 for _ in engine.scan(Family.LOG, b"", None))
print(values, len(os.listdir("state")), len(os.listdir("/dev/fd")))
engine.close()
"""


def test_macos_a_store_has_more_files_than_the_process_may_open(macos: Machine) -> None:
    values, files, open_files = map(int, macos.python(MANY_FILES).split())
    assert values == 300
    assert files > 256
    assert open_files < 128


SLEEP = """
import time, kvorum
read, slept_ns = time.clock_gettime_ns, {}
time.clock_gettime_ns = lambda clock: read(clock) + slept_ns.get(clock, 0)
with kvorum.open_sync("memory:", timeout=30) as kv:
    kv.put("a", 1, ttl=3600)
    slept_ns[time.CLOCK_MONOTONIC_RAW] = 7200 * 10**9
    kv.put("b", 1)
    print(kv.get("a"))
"""


def test_macos_records_expire_while_the_machine_sleeps(macos: Machine) -> None:
    assert macos.python(SLEEP) == "None\n"


def test_macos_runs_a_local_cluster(macos: Machine, empty_cluster: LocalCluster) -> None:
    macos.environment["KVORUM_CLUSTER_DIR"] = str(empty_cluster.directory)
    macos.kvorum("cluster up --nodes 1 --base-port 0")
    node = empty_cluster.node("n1")
    assert node.process is not None
    sockets = psutil.Process(node.process.pid).net_connections("tcp")
    listening = [one.laddr.port for one in sockets if one.status == psutil.CONN_LISTEN]
    assert listening.count(node.port) == 1
    macos.kvorum("put a 1")
    macos.kvorum("cluster add")
    macos.kvorum("cluster kill n2")
    macos.kvorum("cluster restart n2")
    assert macos.kvorum("get a --timeout 30") == "1"
    macos.kvorum("snapshot save backup")
    assert "needs Linux" in macos.kvorum("cluster partition n1", status=1)
    assert "open only" not in node.log_file.read_text()
    macos.kvorum("cluster down --wipe")


SUBPROCESSES = """
import os, subprocess, sys, kvorum
with kvorum.open_sync(sys.argv[1], timeout=30) as kv:
    for number in range(20):
        kv.put("a", number)
        subprocess.run(["true"], check=True)
print(os.environ["GRPC_ENABLE_FORK_SUPPORT"])
"""


def test_macos_starts_programs_while_connected(macos: Machine, three_nodes: LocalCluster) -> None:
    assert macos.python(SUBPROCESSES, three_nodes.target) == "0\n"


IMPORT_ALL = """
import importlib, pkgutil, kvorum
for module in pkgutil.walk_packages(kvorum.__path__, "kvorum."):
    # Celery's own dependency billiard cannot be imported in this imitation of Windows.
    if not module.name.endswith("__main__") and ".celery" not in module.name:
        importlib.import_module(module.name)
        print(module.name)
"""


def test_windows_imports_all_modules_of_the_client(windows: Machine) -> None:
    assert "kvorum.integrations.cachelib" in windows.python(IMPORT_ALL).split()


CLIENT = """
import asyncio, sys, kvorum
from kvorum.integrations.cachelib import KvorumCache
from kvorum.patterns.sync import Lock

async def main():
    async with kvorum.open(sys.argv[1], timeout=30) as kv, kv.watch("a") as watch:
        await kv.put("a", 1, ttl=60)
        print((await anext(watch)).key)

asyncio.run(main())
with kvorum.open_sync(sys.argv[1], timeout=30) as kv, Lock(kv, "lock"):
    kv.put("b", 2)
    print(kv.get("b").value)
cache = KvorumCache(sys.argv[1], call_timeout=30)
cache.set("c", 3)
print(cache.get("c"))
"""


def test_windows_uses_memory_and_clusters(windows: Machine, three_nodes: LocalCluster) -> None:
    for target in ("memory:", three_nodes.target):
        assert windows.python(CLIENT, target).split() == ["a", "2", "3"]


def test_windows_runs_the_commands_of_a_client(windows: Machine, three_nodes: LocalCluster) -> None:
    windows.environment["KVORUM_TARGET"] = three_nodes.target
    windows.kvorum("put a 1")
    windows.kvorum("export --output records.jsonl")
    windows.kvorum("delete a")
    windows.kvorum("import records.jsonl")
    assert windows.kvorum("get a") == "1"
    windows.kvorum("snapshot save backup")
    windows.kvorum("snapshot verify backup")
    windows.kvorum("certs ca")
    for line, status in (("top --json", 0), ("watch a --since 0", 130)):
        with windows.start(shell.command(*line.split())) as process:
            try:
                assert process.stdout is not None
                assert process.stdout.readline()
                process.send_signal(signal.SIGINT)
                assert process.wait(shell.END_SECONDS) == status
            finally:
                process.kill()


MANY_LOOPS = """
import asyncio, os, sys, kvorum
settings = kvorum.open_sync(sys.argv[1], timeout=20)
settings.put("steps", 0)

async def step():
    kv = await kvorum.open(sys.argv[1], timeout=20)  # Its stream ends after its event loop.
    await kv.add("steps")

for _ in range(40):
    asyncio.run(step())
print(settings.get_value("steps"), flush=True)
os._exit(0)
"""


def test_windows_survives_events_for_closed_loops(
    windows: Machine, three_nodes: LocalCluster
) -> None:
    """As on Linux, Python may print tracebacks when it frees the stores that were left open."""
    with windows.start([sys.executable, "-c", MANY_LOOPS, three_nodes.target]) as process:
        try:
            output, errors = process.communicate(timeout=shell.END_SECONDS)
        finally:
            process.kill()
    assert (process.returncode, output) == (0, "40\n"), errors
    assert "Exception in thread" not in errors


GEVENT_WITHOUT_POLL = """
import _socket, select, sys
del select.poll, select.epoll, _socket.socketpair
from gevent import monkey
monkey.patch_all()
import gevent, kvorum
for target in sys.argv[1:]:
    with kvorum.open_sync(target, timeout=30) as kv:
        gevent.joinall([gevent.spawn(kv.add, "count") for _ in range(10)], raise_error=True)
        print(kv.get_value("count"))
"""


def test_windows_opens_stores_under_gevent(tmp_path: Path, three_nodes: LocalCluster) -> None:
    """The fixture `windows` would import `selectors` before the program removes its functions."""
    output = Machine(dict(os.environ), tmp_path).python(
        GEVENT_WITHOUT_POLL, "memory:", three_nodes.target
    )
    assert output.split() == ["10", "10"]


FROZEN = """
import kvorum, freezegun
with kvorum.open_sync("memory:") as kv:
    kv.put("a", 1, ttl=600)
    with freezegun.freeze_time("2040-01-01"):
        print(kv.get_value("a"))
"""


def test_windows_keeps_the_time_of_a_store_under_freezegun(windows: Machine) -> None:
    assert windows.python(FROZEN) == "1\n"


PART_FILE = """
from pathlib import Path
from kvorum._programs.cli_base import part_file
try:
    with part_file.created(Path("out"), force=False), part_file.created(Path("out"), force=False):
        pass
except Exception as error:
    print(error, list(Path().glob("out*")))
"""


def test_windows_locks_and_deletes_a_partial_file(windows: Machine) -> None:
    assert windows.python(PART_FILE).endswith("is being written by another process []\n")


def test_windows_opens_a_directory_in_one_process_at_a_time(windows: Machine) -> None:
    assert windows.python(MANY_WRITES) == "299\n"
    with kvorum.open_sync(windows.directory / "data") as kv:
        assert kv.get_value("a") == 299
        assert "kvorum cluster up" in windows.kvorum("get a --target ./data", status=1)
    windows.kvorum("snapshot save backup --target ./data")
    windows.kvorum("recover --data-dir data")


def test_windows_names_the_library_that_rocksdb_needs(windows: Machine) -> None:
    failure = "DLL load failed while importing rocksdict: The specified module could not be found."
    (windows.directory / "rocksdict.py").write_text(f"raise ImportError({failure!r})")
    assert "Visual C++ Redistributable" in windows.kvorum("put a 1 --target ./data", status=1)
    assert not (windows.directory / "data").exists()
