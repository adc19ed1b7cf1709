"""The helper process of a directory. test_sharing.py tests what happens if it cannot start."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

import kvorum
import kvorum_node
from kvorum._base.platform import system
from kvorum._transport.cluster.backend import ClusterBackend
from kvorum_node.storage.directory_lock import is_open
from kvorum_node.storage.sharing_folder import helper_log, last_helper
from tests.support import command_line
from tests.support.client.backends import backend_of
from tests.support.cluster.node_processes import nodes_of
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.polling import wait_for
from tests.support.programs import run_program

pytestmark = pytest.mark.slow


def open_with_helper(directory: Path) -> kvorum.SyncKV:
    return kvorum.open_sync(directory, helper=True, timeout=DEADLINE_SECONDS)


def helper_of(directory: Path) -> psutil.Process:
    helper = last_helper(directory)
    assert helper is not None
    return psutil.Process(helper.pid)


def status(directory: Path, *options: str) -> str:
    return command_line.kvorum("status", "--target", str(directory), *options).out


def test_a_helper_can_be_recognized_and_ends_with_its_last_guest(tmp_path: Path) -> None:
    with open_with_helper(tmp_path) as kv:
        helper = helper_of(tmp_path)
        assert helper.cmdline()[-3:-1] == ["kvorum_node.sharing.helper", str(tmp_path)]
        assert helper.name() == "kvorum-helper" or not system.IS_LINUX
        assert helper.cwd() == "/"
        assert status(tmp_path).splitlines() == [
            f"owner: the helper process with pid {helper.pid}, kvorum {kvorum.__version__}",
            f"log of the helper: {tmp_path}/sharing/helper.log",
        ]
        with pytest.raises(
            kvorum.DataDirectoryInUse, match=f"helper process with pid {helper.pid}"
        ):
            kvorum.open_sync(tmp_path, exclusive=True)
        with kvorum.open_sync(tmp_path) as other:
            kv.close()
            assert other.add("n") == 1
            assert helper_of(tmp_path) == helper
    assert status(tmp_path).startswith("no process has the store open")
    assert "ends: no process uses the directory" in helper_log(tmp_path).read_text()
    with kvorum.open_sync(tmp_path):
        owner = json.loads(status(tmp_path, "--json"))["owner"]
        assert owner == {"pid": os.getpid(), "is_helper": False, "version": None}


def test_guests_answer_gets_from_their_copies(tmp_path: Path) -> None:
    with open_with_helper(tmp_path) as kv:
        kv.put("a", 1)
        entry, helper = kv.get("a"), helper_of(tmp_path)
        helper.suspend()
        try:
            wait_for(lambda: helper.status() == psutil.STATUS_STOPPED)
            assert kv.get("a") == entry
            with pytest.raises(kvorum.DeadlineExceeded, match=f"helper process .* {helper.pid} "):
                kv.get("b", timeout=0.1)
        finally:
            helper.resume()
        kv.put("a", 2)
        assert kv.get("a") != entry


def test_a_helper_that_is_ended_is_replaced_by_another_one(tmp_path: Path) -> None:
    with open_with_helper(tmp_path) as kv, kv.watch(key="n") as watch:
        for total, number in enumerate((signal.SIGKILL, signal.SIGTERM), 1):
            old = helper_of(tmp_path)
            old.send_signal(number)
            wait_for(lambda old=old: (new := last_helper(tmp_path)) and new.pid != old.pid)
            assert kv.add("n") == total
            assert next(watch).entry == kv.get("n")
        assert isinstance(backend_of(kv), ClusterBackend)
    assert "ends: it has received a signal" in helper_log(tmp_path).read_text()


def test_a_call_that_times_out_while_a_helper_starts_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, python, hold = tmp_path / "data", tmp_path / "python", tmp_path / "hold"
    python.write_text(
        f'#!/bin/sh\n: >"{hold}"\nwhile [ -e "{hold}" ]; do sleep 0.05; done\n'
        f'exec "{sys.executable}" "$@"\n'
    )
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    with kvorum.open_sync(data) as owner, open_with_helper(data) as kv, kv.watch(key="n"):
        owner.close()
        wait_for(hold.exists)
        with pytest.raises(kvorum.DeadlineExceeded, match="its next owner is still starting"):
            kv.get("n", timeout=0.05)
        hold.unlink()
        assert kv.add("n") == 1
        helper = helper_of(data)
        helper.suspend()
        try:
            wait_for(lambda: helper.status() == psutil.STATUS_STOPPED)
            with pytest.raises(kvorum.DeadlineExceeded, match=f"pid {helper.pid} owns"):
                kv.add("n", timeout=0.05)
        finally:
            helper.resume()


def test_a_helper_does_not_load_the_monitoring_agent_of_the_program(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text("import os; os._exit(1)")
    monkeypatch.syspath_prepend(tmp_path)
    with open_with_helper(tmp_path / "data"):
        assert last_helper(tmp_path / "data") is not None


@pytest.mark.parametrize(
    ("script", "had_owner"), [("exec sleep 60", False), ("sleep 60 &", False), ("sleep 60", True)]
)
def test_a_program_kills_a_helper_that_hangs_and_becomes_the_owner(
    tmp_path, monkeypatch, caplog, script, had_owner
) -> None:
    (python := tmp_path / "python").write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr("kvorum_node.sharing.guest._RESTART_SECONDS", 5)
    owner = kvorum.open_sync(tmp_path / "data" if had_owner else "memory:")
    with kvorum.open_sync(tmp_path / "data", helper=True, timeout=2) as kv:
        owner.close()
        assert kv.add("n", timeout=DEADLINE_SECONDS) == 1
    assert "it has not started within 5 s" in caplog.text


def test_the_directory_is_free_when_the_last_program_has_exited(tmp_path: Path) -> None:
    """The program does not close its store, and its watch must not start another helper."""
    program = """
from kvorum.integrations.shared_store import shared_store
watch = shared_store(target).watch("a").__enter__()
shared_store(target).put("a", 1)
"""
    run_program(program, tmp_path)
    assert not is_open(tmp_path)
    assert helper_log(tmp_path).read_text().count(" serves ") == 1


def test_a_helper_writes_nothing_into_a_directory_that_is_being_deleted(tmp_path: Path) -> None:
    with open_with_helper(tmp_path) as kv:
        kv.put("a", 1)
        tables = wait_for(lambda: set(tmp_path.glob("state/*.sst")))  # the flush of the clock
        kv.put("a", 2)
        shutil.rmtree(tmp_path / "sharing")
        wait_for(lambda: not nodes_of(tmp_path))
    assert set(tmp_path.glob("state/*.sst")) == tables
    with kvorum.open_sync(tmp_path) as kv:
        assert kv.add("a") == 3


def test_ctrl_c_does_not_reach_the_helper_and_it_ends_after_a_killed_guest(tmp_path: Path) -> None:
    program = """
import kvorum
os.setpgid(0, 0)
signal.signal(signal.SIGINT, lambda *_: None)
kv = kvorum.open_sync(target, helper=True)
os.killpg(0, signal.SIGINT)
kv.put("a", 1)
os._exit(0)
"""
    run_program(program, tmp_path)
    wait_for(lambda: not nodes_of(tmp_path))
    assert "ends: no process uses the directory" in helper_log(tmp_path).read_text()


def test_a_helper_logs_that_its_directory_was_moved_and_ends(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with open_with_helper(data) as kv:
        kv.put("a", 1)
        data.rename(tmp_path / "moved")
        with open_with_helper(data) as new:
            assert new.add("a") == 1
            wait_for(lambda: nodes_of(tmp_path) == [helper_of(data).pid])
    assert "was deleted, moved or replaced" in helper_log(tmp_path / "moved").read_text()


def test_a_helper_outlasts_the_removal_of_its_package_and_makes_room_for_the_next_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, site = tmp_path / "data", tmp_path / "site"
    for package in (kvorum, kvorum_node):
        shutil.copytree(package.__path__[0], site / package.__name__)
    monkeypatch.syspath_prepend(site)
    with open_with_helper(data) as kv:
        assert kv.add("n") == 1
        old = helper_of(data)
        site.rename(tmp_path / "uninstalled")
        kv.namespaces.create("shop")
        with kv.namespace("shop").watch("a") as watch:
            kv.namespace("shop").put("a", 1, ttl=0.2)
            assert [next(watch).entry is None for _ in range(2)] == [False, True]
        saved = command_line.kvorum("snapshot", "save", f"{tmp_path}/backup", "-t", str(data))
        assert (saved.status, helper_of(data)) == (0, old)

        os.utime(tmp_path / "uninstalled/kvorum_node/sharing/helper.py", (0, 0))
        (tmp_path / "uninstalled").rename(site)
        wait_for(lambda: not is_open(data))
        assert kv.add("n") == 2
        assert helper_of(data) != old
    assert "ends: another version of kvorum was installed" in helper_log(data).read_text()


@pytest.mark.parametrize(
    "command", ["watch", "lock run a -- sleep 100", "queue work jobs tasks:run"]
)
def test_commands_that_run_for_long_do_not_stall_others(tmp_path: Path, command: str) -> None:
    """The module of the handler opens its store before the command does."""
    data = tmp_path / "data"
    kvorum.open_sync(data).close()
    (tmp_path / "tasks.py").write_text(
        "import kvorum\nkv = kvorum.open_sync('./data')\nrun = print"
    )
    words = [sys.executable, "-m", "kvorum", *command.split()]
    variables = os.environ | {"KVORUM_TARGET": str(data)}
    with subprocess.Popen(words, cwd=tmp_path, env=variables) as process:
        try:
            wait_for(lambda: last_helper(data) is not None)
            process.send_signal(signal.SIGSTOP)
            with kvorum.open_sync(data, timeout=DEADLINE_SECONDS) as kv:
                assert kv.add("n") == 1
        finally:
            with suppress(ProcessLookupError):
                process.kill()
    wait_for(lambda: not nodes_of(tmp_path))
