"""Programs that were written for a release run on the current code."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.pages import programs_of
from tests.support.releases import PREVIOUS, VERSIONS, extract, since
from tests.support.workers import CURRENT, Worker, worker
from tools.releases import promises, surface
from tools.releases.history import ROOT

pytestmark = pytest.mark.slow

PROGRAMS = ("examples/demo.py", "deploy/local/workload.py")

EXCEPTIONS = {
    "that is no session token: it was cut, altered, or is something else": "reworded message",
    "the value for 'counts' is not valid as json: the keys of a dict are str, not int": (
        "reworded message"
    ),
}
"""Output of old manuals that may differ, with the reason. The wording of an error is not promised.
For a corrected result, the reason is its entry in the changelog."""

RUNNER = """
import os, signal, sys, types
import fastapi, flask, httpx, kvorum.patterns.sync, kvorum_node.embedded
os.environ["KVORUM_TARGET"] = "memory:"

def run(program, folder):
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    signal.alarm(100)
    os.chdir(folder)
    for number, name in enumerate(("output", "errors"), 1):
        os.dup2(os.open(name, os.O_WRONLY | os.O_CREAT), number)
    sys.stdout, sys.argv = sys.__stdout__, ["-c"]
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    try:
        exec(program, vars(main))
    except Exception:
        sys.excepthook(*sys.exc_info())
        sys.exit(1)
    sys.exit(0)
"""
"""Each program gets its own process. A fork saves the imports, which take longer than a program."""


@pytest.fixture(scope="module")
def runner(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    with worker(CURRENT, tmp_path_factory.mktemp("runner"), "memory:") as one:
        one.run(RUNNER)
        yield one


def manual_of(version: str, directory: Path) -> dict[str, str]:
    """The programs of a release, with the names of their pages."""
    sources = extract(version, directory, "README.md", "docs")
    pages = [sources / "README.md", *sorted(sources.glob("docs/**/*.md"))]
    return {program: page.name for page in pages for program in programs_of(str(page))}


def faults_of(program: str, runner: Worker, folder: Path) -> list[str]:
    """Compare the output of a program with the comments after its calls of `print`."""
    folder.mkdir()
    if status := runner.value(f"run({program!r}, {str(folder)!r})"):
        return [f"status {status}: {(folder / 'errors').read_text()}"]
    printed = (folder / "output").read_text().splitlines()
    promises = re.findall(r"print\(.*\)  # (.*)$", program, re.M)
    if len(printed) != len(promises):
        return [f"{printed} instead of {promises}"]
    return [
        f"{line!r} instead of {promise!r}"
        for line, promise in zip(printed, promises, strict=True)
        if not f"{promise}: ".startswith(f"{line}: ") and promise not in EXCEPTIONS
    ]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("version", VERSIONS)
def test_the_manual_of_a_release(version: str, runner: Worker, tmp_path: Path) -> None:
    """A program that the following release has too is left to the test of that release."""
    programs = manual_of(version, tmp_path)
    assert len(programs) > 20
    repeated = {one for later in since(version)[1:2] for one in manual_of(later, tmp_path)}
    faults = [
        f"{page}: {fault}"
        for number, (program, page) in enumerate(programs.items())
        if program not in repeated
        for fault in faults_of(program, runner, tmp_path / str(number))
    ]
    assert not faults, "\n".join(faults)


def test_wrong_output_and_failures_are_found(runner: Worker, tmp_path: Path) -> None:
    assert faults_of("print(1)  # 1: one", runner, tmp_path / "right") == []
    assert faults_of("print(1)  # 12", runner, tmp_path / "wrong") == ["'1' instead of '12'"]
    assert "ImportError" in faults_of("from kvorum import gone", runner, tmp_path / "failing")[0]


@pytest.mark.timeout(600)
def test_the_conformance_scenarios_of_the_previous_release(tmp_path: Path) -> None:
    """Its main conftest.py is left out, because it uses private names."""
    sources = extract(PREVIOUS, tmp_path, "pyproject.toml", "tests", "tools")
    selection = "test_scenario and (memory-default-blocking or memory-partitioned-async)"
    # It expects an error for a list with a prefix and a start. The current scenario has the rest.
    selection += " and not values.wrong_arguments_are_refused"
    options = ("--confcutdir", "tests/conformance", "--basetemp", tmp_path / "stores", "--quiet")
    command = [sys.executable, "-m", "pytest", *options, "-k", selection, "tests/conformance"]
    ran = subprocess.run(command, cwd=sources, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.parametrize("version", since("0.2.0"))
def test_the_programs_of_a_release_find_their_imports(version: str, tmp_path: Path) -> None:
    """Up to 0.9.0, they imported private modules, and users may have copied them."""
    sources = extract(version, tmp_path, *PROGRAMS)
    for program in PROGRAMS:
        assert b"usage:" in subprocess.check_output([sys.executable, sources / program, "--help"])


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_current_programs_use_only_the_public_api(program: str) -> None:
    """Each release would turn another import into an obligation."""
    lines = promises.read(surface.FILE)
    names = [line.split()[1:3] for line in lines if line.startswith("python ")]
    modules = {module for module, _ in names}
    public = modules | {f"{module}.{name}" for module, name in names}
    for node in ast.walk(ast.parse((ROOT / program).read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("kvorum"):
            assert {f"{node.module}.{one.name}" for one in node.names} <= public
        elif isinstance(node, ast.Import):
            assert all(one.name in modules for one in node.names if one.name.startswith("kvorum"))
