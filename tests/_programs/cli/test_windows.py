"""What the command line does about the shells, the code pages and the pipes of Windows."""

import errno
import io
import os
import random
import re
import shlex
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from kvorum._base.platform import pipes, system
from kvorum._programs.cli import quick_get
from kvorum._programs.cli.commands import app_for
from kvorum._programs.cli.data.shell import split
from tests.support.command_line import app_with
from tests.support.programs import run_program


@pytest.fixture
def windows(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(system, "IS_UNIX", False)
    monkeypatch.setenv("FOLDER", "data")
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


ARGUMENTS = """
import types, typer.core, kvorum
from kvorum._programs.cli import main
typer.core.os = types.SimpleNamespace(**vars(os) | {"name": "nt"})
os.chdir(target)
open("a.py", "w").close()
sys.argv = ["kvorum", "put", "*.py", "~/$HOME", "--target", "./data"]
try:
    main()
except SystemExit:
    with kvorum.open_sync("./data") as kv:
        print([(entry.key, entry.value) for entry in kv.scan()])
"""


@pytest.mark.slow
def test_keys_and_values_are_not_expanded(tmp_path: Path) -> None:
    assert run_program(ARGUMENTS, tmp_path)[-1] == "[('*.py', '~/$HOME')]"


@pytest.mark.usefixtures("windows")
def test_the_names_of_files_are_expanded() -> None:
    """Other tests share the commands of `kvorum`, so this one creates its own."""

    def run(*words: str) -> tuple[int, str]:
        result = CliRunner().invoke(app_for(words), [*words, "--target", "memory:"])
        return result.exit_code, result.stderr

    Path("data/a.jsonl").write_text('{"key": "a", "value": 1}')
    assert run("import", "$FOLDER/*.jsonl") == (0, "imported 1 record\n")
    Path("a[1].jsonl").write_text('{"key": "a", "value": 1}')
    Path("a1.jsonl").touch()
    assert run("import", "a[1].jsonl") == run("import", "a[1].*") == (0, "imported 1 record\n")
    Path("data/b.jsonl").touch()
    status, message = run("import", "data/*.jsonl")
    assert status == 2
    assert "matches 2 files" in message


@pytest.mark.usefixtures("windows")
@pytest.mark.parametrize("target", ["$FOLDER/store", "%FOLDER%/store", "~/store", "./dat?"])
def test_get_leaves_a_target_that_needs_expansion_to_the_complete_command(target: str) -> None:
    assert quick_get.run(["key", "--target", target]) is None


@pytest.mark.usefixtures("windows")
def test_the_lines_of_the_shell_are_not_expanded() -> None:
    Path("a[1].jsonl").write_text('{"key": "a", "value": "named"}')
    Path("a1.jsonl").write_text('{"key": "a", "value": "matched"}')
    words = ["shell", "--target", "memory:"]
    result = CliRunner().invoke(app_for(words), words, input='import "a[1].jsonl"\nget a\n')
    assert "named" in result.stdout


@pytest.mark.usefixtures("windows")
@pytest.mark.parametrize(
    ("line", "words"),
    [
        (r"export --output data\u.jsonl", ["export", "--output", r"data\u.jsonl"]),
        (r"""import "C:\a b\c" 'C:\d\'""", ["import", r"C:\a b\c", "C:\\d\\"]),
        (r"""put a\ b "c\"d" e\\f""", ["put", "a b", 'c"d', r"e\f"]),
        ('put a\\b {"c": "\\n"} d\\\n', ["put", r"a\b", r'{"c": "\n"}', "d\\"]),
    ],
)
def test_the_shell_keeps_the_backslashes_of_paths(line: str, words: list[str]) -> None:
    assert split(line) == words


@pytest.mark.usefixtures("windows")
def test_quoted_words_stay_as_they_are() -> None:
    rng = random.Random(0)
    for _ in range(500):
        words = ["".join(rng.choices("a\\ '\"ü", k=rng.randrange(6))) for _ in range(3)]
        assert split(shlex.join(words)) == words


@pytest.mark.usefixtures("windows")
@pytest.mark.parametrize("charset", ["utf-8", "cp1252"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_shell_reads_utf_8(charset: str, encoding: str) -> None:
    assert run_script("put a Müller日本\r\nget a\r\n".encode(encoding), charset) == '"Müller日本"'


@pytest.mark.usefixtures("windows")
def test_the_shell_reads_a_code_page_only_if_it_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    script = "put a Müller€\r\nget a\r\n".encode("cp1252")
    command = ["shell", "--target", "memory:"]
    refused = CliRunner("cp1252").invoke(app_with("shell"), command, input=script)
    assert "PYTHONIOENCODING" in str(refused.exception) + refused.stderr
    monkeypatch.setenv("PYTHONIOENCODING", "cp1252")
    assert run_script(script, "cp1252") == '"Müller€"'


def test_other_systems_trust_the_locale(monkeypatch: pytest.MonkeyPatch) -> None:
    """In GBK, this word is also valid UTF-8."""
    monkeypatch.setattr(system, "IS_UNIX", True)
    assert run_script("put a 小说\nget a\n".encode("gbk"), "gbk") == '"小说"'


def run_script(script: bytes, charset: str) -> str:
    """Return the values that the script prints."""
    command = ["shell", "--target", "memory:"]
    result = CliRunner(charset).invoke(app_with("shell"), command, input=script)
    assert result.exit_code == 0, result.stderr
    return re.sub(r"revision \d+\n", "", result.stdout_bytes.decode())


class _PipeWithoutReader(io.FileIO):
    def write(self, _) -> int:
        raise OSError(errno.EINVAL, "Invalid argument")


@pytest.mark.parametrize(("is_unix", "kind"), [(False, BrokenPipeError), (True, OSError)])
def test_a_closed_pipe_has_the_same_error_as_on_linux(
    monkeypatch: pytest.MonkeyPatch, is_unix: bool, kind: type[OSError]
) -> None:
    monkeypatch.setattr(system, "IS_UNIX", is_unix)
    with _PipeWithoutReader(os.devnull, "w") as pipe, monkeypatch.context() as patch:
        for name in "stdout", "stderr":
            patch.setattr(sys, name, io.TextIOWrapper(io.BufferedWriter(pipe)))
        pipes.convert_output_errors()
        with pytest.raises(OSError) as caught:  # noqa: PT011 - the type is checked below
            print("a", flush=True)
        pipe.close()
    assert caught.type is kind
