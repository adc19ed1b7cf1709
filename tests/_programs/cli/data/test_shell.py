"""`kvorum shell`: splitting of lines, completion, and the store that stays open."""

import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from kvorum import KV
from kvorum._programs.cli.app import app
from kvorum._programs.cli.data.shell import Completer, split
from kvorum._programs.cli_base.store import OpenStore
from tests.support.command_line import kvorum

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("get user:1", ["get", "user:1"]),
        ("", []),
        ("  put  k 'it is'\n", ["put", "k", "it is"]),
        ("put k #5 --ttl 5m", ["put", "k", "#5", "--ttl", "5m"]),
        ('put k {"a": [1, "}"]} --ttl 5m', ["put", "k", '{"a": [1, "}"]}', "--ttl", "5m"]),
        ("put k [1, 2]", ["put", "k", "[1, 2]"]),
        ("put k [draft]", ["put", "k", "[draft]"]),
        ("put {a,b}:k {user:1}", ["put", "{a,b}:k", "{user:1}"]),
        ("put k {}x", ["put", "k", "{}x"]),
        ('put "a b" ""', ["put", "a b", ""]),
    ],
)
def test_a_line_is_split_as_in_a_shell_but_json_needs_no_quotes(
    line: str, words: list[str]
) -> None:
    assert split(line) == words


def test_commands_share_a_store() -> None:
    lines = 'put a {"b": 1}\n\n# a comment\nset n 5\nadd n\nlist --keys\n'
    before = os.environ.get("KVORUM_TARGET")
    ran = kvorum("shell", "--target", "memory:", stdin=lines)
    assert (ran.status, ran.err) == (0, "")
    assert os.environ.get("KVORUM_TARGET") == before
    assert ran.out == "revision 1\nrevision 2\n6\na\nn\n"


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("get nothing", 1, "no key 'nothing'"),
        ("gett k", 2, "No such command 'gett'"),
        ("put k 'x", 2, "No closing quotation: put a text with quotes or spaces into quotes"),
        ('put k {"name":"bob",}', 2, '{"name":"bob",} is not valid JSON (Illegal trailing'),
        ("put k [1,2,]", 2, "is not valid JSON"),
        ("put k {'name':1}", 2, "is not valid JSON"),
        ('put k {"a":1}}', 2, "text follows after character 7"),
        ("kvorum get k", 2, "omit 'kvorum'"),
    ],
)
def test_commands_from_a_pipe_end_at_the_first_that_fails(
    line: str, status: int, message: str
) -> None:
    ran = kvorum("shell", "--target", "memory:", stdin=f"{line}\nput k 1\n")
    assert (ran.status, ran.out) == (status, "")
    assert message in ran.err


@pytest.fixture
def completer() -> Iterator[Completer]:
    async def fill(kv: KV) -> None:
        for key in ("user:1", "user:2", "a b"):
            await kv.put(key, 1)

    with OpenStore("memory:", 10) as store:
        store.run(fill)
        yield Completer(typer.main.get_command(app), store)


@pytest.mark.parametrize(
    ("before", "word", "found"),
    [
        ("", "per", ["persist "]),
        ("", "ex", ["exit ", "export "]),
        ("member ", "pro", ["promote "]),
        ("get ", "us", ["user:1", "user:2"]),
        ("get ", "--rev", ["--revision "]),
        ("list ", "a", []),  # a key with a space would need quotes
        ("status ", "us", []),
    ],
)
def test_commands_options_and_keys_are_completed(
    completer: Completer, before: str, word: str, found: list[str]
) -> None:
    assert completer.complete(before, word) == found


def test_a_terminal_has_a_history(tmp_path: Path) -> None:
    pytest.importorskip("readline")
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "kvorum", "shell", "--target", "memory:"]
    environment = {**os.environ, "TERM": "dumb", "XDG_STATE_HOME": str(tmp_path)}
    shell = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment)
    os.write(ours, b"put a 1\nget a\nexit\n")
    assert shell.wait(60) == 0
    os.close(theirs)
    os.close(ours)
    history = tmp_path / "kvorum/history"
    assert history.read_text() == "put a 1\nget a\nexit\n"
    assert history.stat().st_mode & 0o777 == 0o600
