"""Processes that share a directory, and are killed, stopped and forked."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import kvorum
from kvorum._base.network import channels
from kvorum.patterns.sync import Lock
from kvorum_node.storage.directory_lock import is_open, last_pid
from kvorum_node.storage.sharing_folder import last_helper
from tests.support import command_line
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.programs import BEGINNING, run_program

pytestmark = pytest.mark.slow

OPEN = "import kvorum\nkv = kvorum.open_sync(target, timeout=60)\n"
HOLD = OPEN + "print('open', flush=True)\nsys.stdin.read()\n"
# An owner aborts the connection of a slow guest, and gRPC prints that. Here, no guest is too slow.
PATIENT = """
from kvorum._transport.shared_directory import guest
from kvorum_node.sharing import owner
guest._CONNECTING_SECONDS = owner._LEAVING_SECONDS = 30
"""


@contextmanager
def started(program: str, directory: Path) -> Iterator[subprocess.Popen[str]]:
    """Run a program until the end of the block, which begins when it has printed "open"."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", BEGINNING + program]
    with subprocess.Popen(
        [*command, directory], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert next_line(process) == "open"
            yield process
        finally:
            process.kill()


def next_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def test_no_write_or_change_is_lost_or_repeated_when_owners_are_killed(tmp_path: Path) -> None:
    """Each writer counts in its own keys, and checks each sum. The last one watches all keys."""
    program = """
from kvorum.patterns.sync import Lock
ended, last = threading.Event(), {}

def write(key):
    while not ended.is_set():
        last[key] = last.get(key, 0) + 1
        if kv.add(key) != last[key]:
            os._exit(1)

with kv.watch("n") as watch, Lock(kv, f"lock {os.getpid()}", ttl=30):
    threads = [threading.Thread(target=write, args=(f"n{os.getpid()} {i}",)) for i in range(3)]
    print("open", flush=True)
    while sys.stdin.readline():
        if not last:
            for thread in threads:
                thread.start()
            while len(last) < len(threads):
                time.sleep(0.001)
        print(kv.add("asked"), flush=True)
    ended.set()
    for thread in threads:
        thread.join()
    kv.put("now the end", 1)
    seen = {}
    while (entry := next(watch).entry).key != "now the end":
        assert entry.value == seen.get(entry.key, entry.value - 1) + 1
        seen[entry.key] = entry.value
    print(last.items() <= seen.items())
"""
    with ExitStack() as stack:
        processes = [stack.enter_context(started(OPEN + program, tmp_path)) for _ in range(4)]
        alive = {str(process.pid): process for process in processes}
        asked = 0
        for kills in range(len(processes)):
            if kills:
                alive.pop(last_pid(tmp_path)).kill()
            for process in alive.values():
                print(file=process.stdin, flush=True)
                asked += 1
                assert next_line(process) == str(asked)
        [survivor] = alive.values()
        with kvorum.open_sync(tmp_path, timeout=DEADLINE_SECONDS) as kv:
            assert Lock(kv, f"lock {survivor.pid}", wait=0).acquire() is None
        assert survivor.communicate(timeout=DEADLINE_SECONDS)[0] == "True\n"
        assert survivor.returncode == 0
    assert not any(path.is_socket() for path in tmp_path.rglob("*"))


def test_a_stopped_owner_is_named(tmp_path: Path) -> None:
    with started(HOLD, tmp_path) as owner, kvorum.open_sync(tmp_path) as early:
        early.put("a", 1)
        owner.send_signal(signal.SIGSTOP)
        os.waitpid(owner.pid, os.WUNTRACED)
        with kvorum.open_sync(tmp_path) as late:
            for kv in (early, late):
                with pytest.raises(kvorum.DeadlineExceeded, match=f"pid {owner.pid} owns.*stopped"):
                    kv.get("a", timeout=0.2)
            owner.send_signal(signal.SIGCONT)
            assert (early.add("a"), late.add("a")) == (2, 3)


def test_a_guest_stays_connected_to_an_owner_that_is_stopped_for_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """With these options, a client would leave a frozen node of a cluster after 0.2 s."""
    monkeypatch.setattr(
        channels, "_PING_OPTIONS", [(key, 100) for key, _ in channels._PING_OPTIONS]
    )
    with started(HOLD, tmp_path) as owner, kvorum.open_sync(tmp_path) as kv:
        kv.put("a", 1)
        owner.send_signal(signal.SIGSTOP)
        os.waitpid(owner.pid, os.WUNTRACED)
        with pytest.raises(kvorum.DeadlineExceeded):
            kv.get("a", timeout=1)
        owner.send_signal(signal.SIGCONT)
        assert kv.add("a") == 2
        assert "lost the connection" not in caplog.text


def test_children_are_guests_while_their_parent_forks_again(tmp_path: Path) -> None:
    program = """
import multiprocessing

def work(_):
    return [int(kv.add("n")) for _ in range(20)]

with multiprocessing.get_context("fork").Pool(3, maxtasksperchild=1) as pool:
    sums = sorted(sum(pool.map(work, range(8), chunksize=1), []))
print(sums == list(range(1, 161)), kv.add("n"))
"""
    assert run_program(OPEN + PATIENT + program, tmp_path) == ["True 161"]


def test_a_guest_that_is_dismissed_while_it_connects_prints_nothing(tmp_path: Path) -> None:
    """The child reads each greeting only after its parent has begun another fork."""
    program = """
import select
from kvorum_node.sharing.guest import Visit

async def greet_late(visit, greeting=Visit.greeting):
    answer = await greeting(visit)
    if next(rounds, None):
        os.write(asking, b"f")
        select.select([visit._connection], [], [])
    return answer

rounds, (asked, asking) = iter(range(1, 21)), os.pipe()
Visit.greeting = greet_late
if (child := os.fork()) == 0:
    try:
        print(int(kv.add("n")), flush=True)
    finally:
        os._exit(0)
os.close(asking)
while os.read(asked, 1):
    os.waitpid(os.fork() or os._exit(0), 0)
os.waitpid(child, 0)
"""
    assert run_program(OPEN + PATIENT + program, tmp_path) == ["1"]


def test_a_guest_arrives_while_the_owner_forks(tmp_path: Path) -> None:
    program = """
import asyncio, socket
from kvorum_node.sharing.owner import _Listener

def arrive():
    guest = socket.socket(socket.AF_UNIX)
    guest.connect("owner")
    return guest

async def disconnect_late(listener, disconnect=_Listener.disconnect):
    late.append(arrive())
    await asyncio.sleep(0.05)
    await disconnect(listener)

os.chdir(f"{target}/sharing")
early, late = arrive(), []
early.recv(1)
_Listener.disconnect = disconnect_late
if os.fork() == 0:
    try:
        print(int(kv.add("n")), flush=True)
    finally:
        os._exit(0)
os.wait()
print(len(late[0].recv(1)))
"""
    assert run_program(OPEN + program, tmp_path) == ["1", "1"]


@pytest.mark.parametrize("opening", ["kvorum.open_sync", "await kvorum.open"])
def test_children_continue_when_their_parent_is_killed(tmp_path: Path, opening: str) -> None:
    """They cannot use RocksDB. The child that never calls must not keep the directory locked."""
    program = f"""
import asyncio, kvorum

async def main():
    kv = {opening}(target)
    if os.fork() == 0:
        sys.stdin.read()
        os._exit(0)
    if os.fork() == 0:
        parent = os.getppid()
        with kvorum.open_sync(target, timeout=60) as own:
            own.add("n")
            print("open", flush=True)
            while os.getppid() == parent:
                time.sleep(0.01)
            print(own.add("n"))
        print("closed", flush=True)
        os._exit(0)
    await asyncio.sleep(100)

asyncio.run(main())
"""
    with started(program, tmp_path) as parent:
        parent.kill()
        assert (next_line(parent), next_line(parent)) == ("2", "closed")
        assert not is_open(tmp_path)  # the helper has ended


@pytest.mark.parametrize("has_glibc", [True, False])
def test_a_child_exits_with_its_status(tmp_path: Path, has_glibc: bool) -> None:
    """RocksDB would join threads that the child does not have."""
    program = f"""
from kvorum._base.platform import system
from kvorum_node.storage import forked_rocksdb
system.IS_LINUX &= {has_glibc}
forked_rocksdb._ENDING_SECONDS = 0.5  # for a busy machine
{OPEN}
for calls in 0, 1:
    if os.fork() == 0:
        for _ in range(calls):
            kv.add("n")
        sys.exit(7)
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
forked(lambda: kvorum.open_sync(target + "/other", exclusive=True))
kv.close()
"""
    *statuses, refusal = run_program(program, tmp_path)
    assert statuses == ["7", "7"]
    assert refusal.startswith("child StorageError this process was forked")


def test_a_child_gets_the_error_of_its_helper(tmp_path: Path) -> None:
    (tmp_path / "kvorum.json").touch()
    program = """
import kvorum
kvorum.open_sync(target + "/data").close()
forked(lambda: kvorum.open_sync(target))
"""
    [error] = run_program(program, tmp_path)
    assert error.startswith(f"child StorageError {tmp_path}/kvorum.json is damaged")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_only_the_user_of_the_directory_can_connect() -> None:
    """The owner is root. Both other users can read the directory, but only one can write to it."""
    program = """
import socket

def as_user(user, work):
    kv.get("n")  # The user may be unable to read the modules that a guest imports.
    os.setgroups([]), os.setgid(user), os.setuid(user)
    return work()

for user in 12345, 12346:
    forked(lambda: as_user(user, lambda: kvorum.open_sync(target).add("n")))
for name in "owner", "grpc":
    connect = lambda: socket.socket(socket.AF_UNIX).connect(f"{target}/sharing/{name}")
    forked(lambda: as_user(12346, connect))
"""
    with tempfile.TemporaryDirectory() as directory:  # other users cannot enter tmp_path
        os.chown(directory, 12345, 12345)
        Path(directory).chmod(0o755)
        allowed, refused, *sockets = run_program(OPEN + program, directory)
    assert allowed == "child 1"
    assert refused.startswith("child StorageError")
    assert "Permission denied" in refused
    assert [line.split()[1] for line in sockets] == ["PermissionError"] * 2


def test_commands_on_the_directory_of_a_running_program(tmp_path: Path) -> None:
    data = tmp_path / "data"

    def command(*arguments: object) -> command_line.Ran:
        return command_line.kvorum(*map(str, arguments))

    with started(HOLD.replace(OPEN, OPEN + "kv.put('a', 5)\n"), data) as owner:
        assert command("get", "a", "--target", data).out == "5"
        saved = command("snapshot", "save", tmp_path / "backup", "--target", data)
        assert saved.out.startswith("saved revision 1 "), saved
        refused = command(
            "recover", "--data-dir", data, "--force-new-cluster", "--advertise", "127.0.0.1:7100"
        )
        assert f"pid {owner.pid}" in refused.err
    assert command("snapshot", "verify", tmp_path / "backup").status == 0


def test_a_shell_leaves_the_directory_to_a_helper(tmp_path: Path) -> None:
    program = """
import runpy
sys.stdout.reconfigure(line_buffering=True)
sys.argv[1:] = ["shell", "--target", target]
runpy.run_module("kvorum", run_name="__main__")
"""
    with started("print('open', flush=True)" + program, tmp_path) as shell:
        print("put a 1\nget a --json", file=shell.stdin, flush=True)
        while "value" not in next_line(shell):
            assert shell.poll() is None
        with kvorum.open_sync(tmp_path) as kv:
            assert kv.add("a") == 2
        assert last_helper(tmp_path) is not None
