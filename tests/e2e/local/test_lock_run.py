"""`kvorum lock run` with real commands, signals and terminals."""

import json
import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

import kvorum
from kvorum import SyncKV
from kvorum._base.platform import process_supervisor
from kvorum.patterns.sync import Lock
from kvorum.toolkit import GuardedProcess
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow

RUN = (sys.executable, "-m", "kvorum", "lock", "run")
STUBBORN = """trap '' TERM
(setsid sleep 600 & echo $!)
sleep 600 & echo $! $$
wait"""
"""Three processes that ignore SIGTERM. One has left its parent and its session."""

Process = subprocess.Popen[str]
type Start = Callable[..., Process]


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncKV]:
    monkeypatch.setenv("KVORUM_TARGET", str(tmp_path / "data"))
    with kvorum.open_sync(tmp_path / "data") as kv:
        yield kv


@pytest.fixture
def start(store: SyncKV) -> Iterator[Start]:
    """Runs a script of the shell under the lock "a", without a terminal."""
    processes: list[Process] = []

    def starting(script: str, *options: str, **more: Any) -> Process:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [*RUN, "a", *options, "--", "sh", "-c", script]
        process = subprocess.Popen(command, text=True, start_new_session=True, **pipes, **more)
        processes.append(process)
        return process

    yield starting
    for process in processes:
        with process:
            process.kill()


def started(process: Process, lines: int = 2) -> list[psutil.Process]:
    """The processes whose IDs the script prints."""
    pids = [pid for _ in range(lines) for pid in process.stdout.readline().split()]
    assert pids, process.stderr.read()
    return [psutil.Process(int(pid)) for pid in pids]


def running(processes: list[psutil.Process]) -> list[psutil.Process]:
    alive = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                alive.append(process)
    return alive


def test_the_command_gets_streams_files_and_token_and_gives_its_status(
    store: SyncKV, start: Start, tmp_path: Path
) -> None:
    with (tmp_path / "more").open("w") as more, Lock(store, "a") as earlier:
        script = f"""cat; echo $KVORUM_LOCK >/dev/fd/{more.fileno()}; echo oh >&2
            kill -HUP $$; exit 7"""
        process = start(
            f"echo $KVORUM_FENCING_TOKEN; {script}",
            "--json",
            pass_fds=[more.fileno()],
            preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_IGN),  # like nohup
        )
        while not Lock(store, "a").line().waiting:
            assert process.poll() is None
            time.sleep(0.01)
    out, err = process.communicate("input")
    token, copied = out.split()
    assert (process.returncode, copied, (tmp_path / "more").read_text()) == (7, "input", "a\n")
    assert int(token) > earlier.fencing_token
    assert json.loads(err.removeprefix("oh\n")) == {
        "name": "a",
        "result": "finished",
        "status": 7,
        "fencing_token": int(token),
        "error": None,
    }
    assert not store.list("lock:")


def test_a_busy_lock_or_a_missing_program_runs_nothing(store: SyncKV, start: Start) -> None:
    with Lock(store, "a"):
        busy = start("echo ran", "--wait", "10ms")
        quiet = start("echo ran", "--wait", "0", "--busy-status", "0")
        assert (quiet.communicate(), quiet.returncode) == (("", ""), 0)
        out, err = busy.communicate()
        assert (busy.returncode, out) == (75, "")
        assert "the lock 'a' is not free" in err
    missing = subprocess.run([*RUN, "a", "./none"], capture_output=True, text=True, check=False)
    assert missing.returncode == 127
    assert missing.stderr == "error: cannot run ./none: No such file or directory\n"
    assert not store.list("lock:")


def test_signals_reach_the_command_and_its_children_end_before_the_release(
    store: SyncKV, start: Start
) -> None:
    traps = 'for name in HUP INT QUIT USR1; do trap "echo $name" $name; done'
    process = start(f"{traps}; sleep 600 & echo $!; while :; do wait; done")
    children = started(process, 1)
    for name in ("HUP", "INT", "QUIT", "USR1"):
        os.killpg(process.pid, signal.Signals[f"SIG{name}"])
        assert process.stdout.readline() == f"{name}\n"
    process.terminate()
    assert Lock(store, "a", wait=20).acquire() is not None
    assert running(children) == []
    assert (process.communicate()[0], process.returncode) == ("", 128 + signal.SIGTERM)


@pytest.mark.parametrize("fault", ["killed", "stopped", "supervisor killed"])
def test_all_processes_are_gone_before_the_next_holder_begins(
    store: SyncKV, start: Start, fault: str
) -> None:
    """A stopped kvorum renews nothing, like one that cannot reach the store."""
    # The supervisor of a stopped kvorum has a twelfth of the TTL to kill the processes.
    process = start(STUBBORN, "--ttl", "12" if fault == "stopped" else "3")
    children = started(process)
    if fault == "supervisor killed":
        children[-1].parent().kill()
    else:
        os.killpg(process.pid, signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
    assert Lock(store, "a", wait=DEADLINE_SECONDS).acquire() is not None
    assert running(children) == []
    process.send_signal(signal.SIGCONT)
    err = process.communicate()[1]
    status, message = {"killed": (-9, ""), "stopped": (76, "was lost")}.get(
        fault, (1, "supervisor")
    )
    assert (process.returncode, message in err) == (status, True)


def test_a_command_is_ended_if_the_record_of_its_lock_is_deleted(
    store: SyncKV, start: Start
) -> None:
    process = start(STUBBORN, "--ttl", "3")
    children = started(process)
    store.delete_range("lock:")
    assert (process.wait(DEADLINE_SECONDS), running(children)) == (76, [])


@pytest.mark.parametrize("has_proc", [True, False])
def test_the_helper_of_a_directory_is_spared(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, has_proc: bool
) -> None:
    """A descendant has started the helper, but other processes use it too."""
    if not has_proc and not Path("/bin/ps").exists():
        pytest.skip("no ps here")
    data = tmp_path / "data"
    program = f"""import kvorum, time
kvorum.open_sync({str(data)!r}, helper=True)
print(flush=True)
time.sleep(600)"""
    script = f"""import sys, pathlib
from kvorum._base.platform import process_supervisor
process_supervisor._PROC = pathlib.Path({"/proc" if has_proc else str(tmp_path)!r})
process_supervisor._main(*sys.argv[1:])"""
    line = process_supervisor.command_line
    monkeypatch.setattr(
        process_supervisor,
        "command_line",
        lambda *given: [sys.executable, "-c", script, *line(*given)[4:]],
    )
    fifo = tmp_path / "ready"
    os.mkfifo(fifo)
    process = GuardedProcess(["sh", "-c", f'exec "$0" -c "$1" >{fifo}', sys.executable, program])
    try:
        with fifo.open() as ready:
            assert ready.readline() == "\n"
        with kvorum.open_sync(data):
            (helper,) = [
                one
                for one in psutil.process_iter(["cmdline"])
                if str(data) in (one.info["cmdline"] or ())
            ]
            process.kill()
            assert select.select([process], [], [], DEADLINE_SECONDS)[0]
            assert running([helper]) == [helper]
    finally:
        status = process.close()
    assert status == -signal.SIGKILL
    wait_for(lambda: not running([helper]))


def test_descendants_are_found_without_proc(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """macOS has neither /proc, nor a way to adopt orphans."""
    if not Path("/bin/ps").exists():
        pytest.skip("no ps here")
    monkeypatch.setattr(process_supervisor, "_PROC", tmp_path)
    descendants = process_supervisor.Descendants(has_children=True)
    script = "sleep 600 & echo $!; read line"
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
    with subprocess.Popen(["sh", "-c", script], text=True, **pipes) as shell:
        (orphan,) = started(shell, 1)
        assert descendants.find() == {shell.pid, orphan.pid}
    descendants.kill()
    assert running([orphan]) == []


INTERACTIVE = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
print(f"pid {os.getpid()} ready", file=sys.stderr)
signal.sigwait([signal.SIGINT])
print("interrupted", file=sys.stderr)
print("read", input().upper(), "interrupted again:", signal.SIGINT in signal.sigpending())
"""


def test_the_command_has_the_terminal_also_in_a_pipeline(store: SyncKV, tmp_path: Path) -> None:
    (tmp_path / "ask.py").write_text(INTERACTIVE)
    terminal, other_end = pty.openpty()
    bash = subprocess.Popen(
        ["setsid", "--ctty", "bash", "--norc", "--noediting", "+o", "history"],
        **dict.fromkeys(("stdin", "stdout", "stderr"), other_end),
    )
    screen = ""

    def press(keys: str, expected: str) -> None:
        nonlocal screen
        begin = len(screen)
        os.write(terminal, keys.encode())
        while expected not in screen[begin:]:
            assert select.select([terminal], [], [], DEADLINE_SECONDS)[0], screen
            screen += os.read(terminal, 4096).decode()

    try:
        command = f"{' '.join(RUN)} a --ttl 600 -- {sys.executable} {tmp_path}/ask.py"
        press(f"{command} | (trap '' INT; cat)\n", "ready")
        press("\x03", "interrupted")
        press("\x1a", "Stopped")
        # The shell does not wait for its grandchild, which could still read the next line.
        asking = psutil.Process(int(screen.partition(" ready")[0].split()[-1]))
        wait_for(lambda: asking.status() == psutil.STATUS_STOPPED)
        press("fg; echo status=$?\none\n", "status=0")
        assert "read ONE interrupted again: False" in screen
        assert not store.list("lock:")
    finally:
        os.close(other_end)
        os.close(terminal)  # The shell and its jobs get SIGHUP.
        bash.wait()
