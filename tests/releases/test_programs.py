"""Programs of the last release run on the current code, or fail until they get an upgrade step."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.support.pages import programs_of
from tests.support.releases import PREVIOUS, extract
from tests.support.upgrade_steps import CORRECTED, ERRORS_OF_SCENARIOS, REFUSED, Step
from tests.support.workers import CURRENT, Worker, worker
from tools.releases import promises, surface
from tools.releases.history import ROOT

pytestmark = pytest.mark.slow

PROGRAMS = ("examples/demo.py", "deploy/local/workload.py")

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
        if "Exception on /" in (errors := (folder / "errors").read_text()):  # from Flask
            return [f"status 500: {errors}"]
        return [f"{printed} instead of {promises}"]
    return [
        f"{line!r} instead of {promise!r}"
        for line, promise in zip(printed, promises, strict=True)
        if not f"{promise}: ".startswith(f"{line}: ")
    ]


def missing_in_the_changelog(signs: Iterable[str]) -> list[str]:
    changes = (ROOT / "CHANGELOG.md").read_text("utf-8").partition(f"\n## {PREVIOUS} ")[0]
    return [sign for sign in signs if sign not in " ".join(changes.split())]


def upgrade(program: str, runner: Worker, folder: Path) -> tuple[list[Step], list[str]]:
    """Follow the changelog like a user. Return the steps, and the faults that remain after them."""
    steps: list[Step] = []
    folder.mkdir()
    while faults := faults_of(program, runner, folder / str(len(steps))):
        has_failed = faults[0].startswith("status ")
        advised = [one for one in REFUSED if one.sign in faults[0]] if has_failed else CORRECTED
        step = next((one for one in advised if re.search(one.old, program)), None)
        if step is None or step in steps:
            break
        program = re.sub(step.old, step.new, program)
        steps.append(step)
    return steps, faults


@pytest.mark.timeout(600)
def test_the_manual_of_the_last_release(runner: Worker, tmp_path: Path) -> None:
    programs = manual_of(PREVIOUS, tmp_path)
    assert len(programs) > 20
    used, faults = [], []
    for number, (program, page) in enumerate(programs.items()):
        steps, remaining = upgrade(program, runner, tmp_path / str(number))
        print(page, [step.sign for step in steps])
        used += steps
        faults += [f"{page}: {fault}" for fault in remaining]
    assert not faults, "\n".join(faults)
    assert set(used) == {*REFUSED, *CORRECTED}
    assert missing_in_the_changelog([step.sign for step in used]) == []


def test_wrong_output_and_failures_are_found(runner: Worker, tmp_path: Path) -> None:
    assert faults_of("print(1)  # 1: one", runner, tmp_path / "right") == []
    assert faults_of("print(1)  # 12", runner, tmp_path / "wrong") == ["'1' instead of '12'"]
    assert "ImportError" in faults_of("from kvorum import gone", runner, tmp_path / "failing")[0]


@pytest.mark.timeout(600)
def test_the_conformance_scenarios_of_the_previous_release(tmp_path: Path) -> None:
    """Its main conftest.py is left out, because it uses private names."""
    sources = extract(PREVIOUS, tmp_path, "pyproject.toml", "tests", "tools")
    selection = "test_scenario and (memory-default-blocking or memory-partitioned-async)"
    options = ("--confcutdir", "tests/conformance", "--basetemp", tmp_path / "stores", "--quiet")
    options += ("--junitxml", report := tmp_path / "report.xml")
    command = [sys.executable, "-m", "pytest", *options, "-k", selection, "tests/conformance"]
    ran = subprocess.run(command, cwd=sources, capture_output=True, text=True, check=False)
    assert ran.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), (
        ran.stdout + ran.stderr
    )
    results = ET.parse(report).iterfind(".//testcase/*")
    errors = [one.attrib["message"] for one in results if one.tag in ("failure", "error")]
    assert [one for one in errors if not any(sign in one for sign in ERRORS_OF_SCENARIOS)] == []
    assert all(any(sign in one for one in errors) for sign in ERRORS_OF_SCENARIOS)
    assert missing_in_the_changelog(ERRORS_OF_SCENARIOS) == []


def test_the_example_programs_of_the_last_release_find_their_imports(tmp_path: Path) -> None:
    sources = extract(PREVIOUS, tmp_path, *PROGRAMS)
    for program in PROGRAMS:
        assert b"usage:" in subprocess.check_output([sys.executable, sources / program, "--help"])


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_current_programs_use_only_the_public_api(program: str) -> None:
    """Users copy these programs, and a private name can change in any release."""
    lines = promises.read(surface.FILE)
    names = [line.split()[1:3] for line in lines if line.startswith("python ")]
    modules = {module for module, _ in names}
    public = modules | {f"{module}.{name}" for module, name in names}
    for node in ast.walk(ast.parse((ROOT / program).read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("kvorum"):
            assert {f"{node.module}.{one.name}" for one in node.names} <= public
        elif isinstance(node, ast.Import):
            assert all(one.name in modules for one in node.names if one.name.startswith("kvorum"))
