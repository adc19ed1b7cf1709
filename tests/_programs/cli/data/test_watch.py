"""`kvorum watch` prints each change immediately on one line, until it is interrupted."""

import io
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

import kvorum as library
from kvorum._programs.cli.data.watch import watch
from tests.support.command_line import kvorum
from tests.support.eventually import DEADLINE_SECONDS

pytestmark = pytest.mark.slow


@contextmanager
def watching(target: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-m", "kvorum", "watch", "--target", target, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def fill(target: str) -> None:
    with library.open_sync(target) as kv:
        kv.put("user:1", {"name": "alice"})
        kv.atomic().put("user:2", b"\xff\n", type="bytes").put("other", 1).commit()
        kv.delete("user:1")


def test_a_line_for_each_change_until_ctrl_c(tmp_path: Path) -> None:
    target = str(tmp_path / "store")
    fill(target)
    with watching(target, "user:", "--since", "0", "--previous") as process:
        assert process.stderr is not None
        assert process.stdout is not None
        assert process.stderr.readline() == (
            "watching 'user:' after revision 0; press Ctrl-C to exit\n"
        )
        lines = [re.split(" {2,}", process.stdout.readline()) for _ in range(3)]
        process.send_signal(signal.SIGINT)
        assert (process.wait(DEADLINE_SECONDS), process.stderr.read()) == (130, "")
    assert [[line[0], *line[2:]] for line in lines] == [
        ["1", "put", "user:1", '{"name":"alice"}\n'],
        ["2", "put", "user:2", "\\xff\\n\n"],
        ["3", "delete", "user:1", '(was {"name":"alice"})\n'],
    ]


def test_json_until_the_pipe_is_closed_without_another_change(tmp_path: Path) -> None:
    """This happens with `kvorum watch --since 1 --json | head -3`."""
    target = str(tmp_path / "store")
    fill(target)
    with watching(target, "--since", "1", "--json", "--previous") as process:
        assert process.stderr is not None
        assert process.stdout is not None
        assert "watching all keys after revision 1;" in process.stderr.readline()
        put, _, deleted = (json.loads(process.stdout.readline()) for _ in range(3))
        process.stdout.close()
        assert (process.wait(DEADLINE_SECONDS), process.stderr.read()) == (1, "")
    assert (put["revision"], put["kind"], put["key"]) == (2, "put", "user:2")
    assert put["entry"]["base64"] == "/wo="
    assert deleted["previous"]["value"] == {"name": "alice"}
    assert "entry" not in deleted
    assert datetime.fromisoformat(deleted["at"]) >= datetime.fromisoformat(put["at"])
    assert put["at"] == put["entry"]["updated_at"]


def test_the_changes_of_a_revision_are_written_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a user who continues after the last line with --since would miss changes."""
    written: list[bytes] = []

    def write(data: bytes) -> int:
        written.append(data)
        raise BrokenPipeError

    fill(str(tmp_path / "store"))
    buffer = SimpleNamespace(write=write, flush=lambda: None)
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(buffer=buffer, fileno=io.StringIO().fileno))
    with pytest.raises(BrokenPipeError):
        watch(since=1, target=str(tmp_path / "store"))
    assert [data.count(b"\n") for data in written] == [2]


def test_what_is_wrong_is_one_line(tmp_path: Path) -> None:
    kvorum("put", "k", "1", "--target", str(tmp_path / "store"))
    ran = kvorum("watch", "--since", "5", env={"KVORUM_TARGET": str(tmp_path / "store")})
    assert ran.status == 1
    assert ran.err == "error: revision 5 is not there yet; the newest here is 1\n"
    assert ran.out == ""
