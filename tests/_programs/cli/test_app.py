"""The root command: help, version, usage errors and imports."""

import subprocess
import sys
from importlib.abc import MetaPathFinder
from importlib.metadata import version
from io import StringIO
from itertools import pairwise, takewhile

import pytest
from rich.console import Console

from kvorum._programs.cli import commands, main
from kvorum._programs.cli.data import reading
from kvorum._programs.cli_base import console
from tests.support.command_line import kvorum

pytestmark = pytest.mark.slow

COMMANDS = (
    *("get", "put", "delete", "list", "add", "status", "import", "export"),
    *("node", "cluster", "member", "verify", "recover", "top"),
)


def test_help_names_every_command() -> None:
    ran = kvorum("--help")
    assert ran.status == 0
    assert all(command in ran.out for command in COMMANDS)


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(command: str) -> None:
    ran = kvorum(command, "--help")
    assert ran.status == 0
    assert "Usage: kvorum " in ran.out
    assert "…" not in ran.out, "the name of an option is truncated at 80 columns"
    assert kvorum(command, "-h").out == ran.out


@pytest.mark.parametrize("command", ["--help", "list -h", "cluster up -h", "auth"])
def test_a_flag_has_no_type_in_the_help(command: str) -> None:
    ran = kvorum(*command.split())
    assert "--help" in ran.out
    assert "<bool>" not in ran.out


def test_paragraphs_of_the_help_fit_the_terminal() -> None:
    """Paragraphs are wrapped only at the terminal width, not at the line breaks of the source."""
    lines = iter(kvorum("export", "--help", env={"TERMINAL_WIDTH": "80"}).out.splitlines())
    first = next(line for line in lines if "The output shows one revision" in line)
    paragraph = [first.strip(), *takewhile(bool, map(str.strip, lines))]
    assert len(paragraph) > 2
    for line, following in pairwise(paragraph):
        assert len(f" {line} {following.split()[0]}") > 78


def test_the_command_line_is_a_module() -> None:
    command = [sys.executable, "-m", "kvorum", "--version"]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    assert ran.stdout == f"kvorum {version('kvorum')}\n"


def test_a_shell_completes_commands() -> None:
    """Run the function that `kvorum --install-completion` installs in a shell."""
    line = {"COMP_WORDS": "kvorum sn", "COMP_CWORD": "1"}
    assert kvorum(env={"_KVORUM_COMPLETE": "complete_bash", **line}).out.split() == ["snapshot"]


def test_the_version_is_that_of_the_package() -> None:
    assert kvorum("--version").out == f"kvorum {version('kvorum')}\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ["no-such-command"],
        ["get"],
        ["get", "k", "--no-such-flag"],
        ["list", "--limit", "0"],
        ["add", "k", "many"],
        ["cluster", "up", "--nodes", "0"],
        ["cluster", "up", "--base-port", "70000"],
        ["member", "add"],
        ["member", "add", "h4:7100", "--learner", "--wait"],
        ["recover"],
    ],
)
def test_wrong_usage_is_status_2(arguments: list[str]) -> None:
    ran = kvorum(*arguments)
    assert ran.status == 2
    assert "Traceback" not in ran.err


def test_an_interruption_is_status_130(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(reading, "with_store", interrupt)
    ran = kvorum("get", "k")
    assert (ran.status, ran.out, ran.err) == (130, "", "")


class Interrupted(MetaPathFinder):
    """Simulates Ctrl-C during the import of the commands."""

    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        if fullname == commands.__name__:
            raise KeyboardInterrupt


def test_an_interruption_before_the_commands_are_there_is_no_traceback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "meta_path", [Interrupted(), *sys.meta_path])
    monkeypatch.delitem(sys.modules, commands.__name__)
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 130


def test_slow_modules_are_imported_only_by_commands_that_need_them() -> None:
    code = (
        "import re, sys, kvorum._programs.cli.app; "
        "slow = ('grpc', 'psutil', 'pydantic', 'rocksdict'); "
        "node = [name for name in sys.modules if re.match('kvorum_node[.](?!commands)', name)]; "
        "print([name for name in slow if name in sys.modules] + node)"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout == "[]\n"


@pytest.mark.parametrize(
    ("command", "unused"),
    [
        ("--version", ()),
        ("node --help", ("kvorum._programs.cli_base.store",)),
        ("member list --help", ("kvorum._programs.cli.nodes.namespace",)),
    ],
)
def test_a_command_does_not_import_the_others(command: str, unused: tuple[str, ...]) -> None:
    """These imports would delay each call in a script, and each restart of a node."""
    code = "import sys\ntry: import kvorum.__main__\nfinally: print(*sys.modules)"
    arguments = [sys.executable, "-c", code, *command.split()]
    ran = subprocess.run(arguments, capture_output=True, text=True, check=True)
    imported = set(ran.stdout.splitlines()[-1].split())
    assert "kvorum._programs.cli.commands" in imported
    assert not imported & {
        "kvorum._programs.cli.data",
        "kvorum._programs.cli.cluster",
        "kvorum.patterns",
        *unused,
    }


@pytest.mark.parametrize(
    "command", ["get user:1", "get user:1 --json", "put name ann", "put user:1 ann --if-absent"]
)
def test_get_and_put_import_no_pattern(command: str) -> None:
    code = "import sys\ntry: import kvorum.__main__\nfinally: print(*sys.modules)"
    arguments = [sys.executable, "-c", code, *command.split(), "--target", "memory:"]
    ran = subprocess.run(arguments, capture_output=True, text=True, check=False)
    imported = set(ran.stdout.splitlines()[-1].split())
    assert ran.returncode == command.startswith("get")  # The key is missing.
    assert {"kvorum.kv", "kvorum.patterns"} & imported == {"kvorum.kv"}


def test_only_an_import_needs_sqlite() -> None:
    """pyenv builds Python without it if the machine lacks its headers."""
    code = (
        "import sys; sys.modules['_sqlite3'] = None; from kvorum._programs.cli import main; main()"
    )

    def run(command: str) -> subprocess.CompletedProcess[str]:
        arguments = [sys.executable, "-c", code, *command.split()]
        return subprocess.run(arguments, input="", capture_output=True, text=True, check=False)

    assert run("--help").returncode == 0
    assert run("import - --dry-run").stderr.startswith("error: an import needs Python's module")


def test_a_narrow_terminal_truncates_text_but_not_numbers() -> None:
    """Other columns are truncated instead."""
    table = console.new_table("address", "state", "revision", numbers=["revision"], cut=["address"])
    table.add_row("kvorum-0.kvorum-peers.default.svc.cluster.local:7100", "running", "1234567890")
    out = StringIO()
    Console(file=out, width=26).print(table)
    heading, row = (line.split() for line in out.getvalue().splitlines())
    assert heading[1:] == ["state", "revision"]
    assert row == ["kvorum…", "running", "1234567890"]


def test_a_table_without_columns_to_truncate_wraps_text() -> None:
    table = console.new_table("key", "value", "revision", numbers=["revision"])
    table.add_row("k", "a value of some length", "1234567890")
    out = StringIO()
    Console(file=out, width=24).print(table)
    assert "…" not in out.getvalue()
    assert "1234567890" in out.getvalue()
    assert len(out.getvalue().splitlines()) > 2


def test_a_row_of_several_lines_begins_with_its_name(capsys: pytest.CaptureFixture[str]) -> None:
    table = console.new_table("role", "permissions")
    table.add_row("billing", "books\nshop")
    console.out().print(table)
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines[1:] == [["billing", "books"], ["shop"]]
