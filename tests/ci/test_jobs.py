"""The jobs of .ci/run, in a copy whose Makefile runs a few small tests."""

import os
import re
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest
import yaml

from tools.releases.history import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs bash 4")]

MAKEFILE = f"""
check setup:
\t@test ! -e $@.fails
test test-slow test-serial test-kubelet test-container test-python-3-15:
\t@echo "selected $@ $(ONLY)"
\t@{sys.executable} -m pytest -q -p no:kvorum $(REPORT) small
"""
TESTS = """
from pathlib import Path
def test_good(): pass
def test_broken(): assert not Path("tests.fail").exists()
def test_flaky():
    if Path("tests.fail").exists() and not Path("again").exists():
        Path("again").touch()
        assert False
"""


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """The installers do nothing here."""
    for folder in ".ci", "tools/ci":
        shutil.copytree(ROOT / folder, tmp_path / folder)
    for folder in "bin", "small":
        (tmp_path / folder).mkdir()
    shutil.copy(ROOT / ".python-version", tmp_path)
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (tmp_path / "small/test_small.py").write_text(TESTS)
    scripts = {".ci/require-history": "", "bin/dpkg": ""}
    for name, body in (scripts | {"bin/micromamba": 'mkdir -p "$5"'}).items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    return tmp_path


def run(copy: Path, *jobs: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": f"{copy / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"}
    command = ["bash", copy / ".ci/run", *jobs]
    return subprocess.run(command, env=env, capture_output=True, text=True, check=False)


def failures_in(copy: Path, job: str) -> list[str | None]:
    cases = ET.parse(copy / f".reports/{job}.xml").iter("testcase")
    return [case.get("name") for case in cases if case.find("failure") is not None]


def test_jobs_that_pass_end_with_their_table(copy: Path) -> None:
    ran = run(copy, "check", "test")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert re.search(r"check +ok +\d+:\d\d +1 +0 +0\ntest +ok +\d+:\d\d +3 +0 +0\n$", ran.stdout)
    assert failures_in(copy, "check") == failures_in(copy, "test") == []


def test_a_failed_job_fails_the_run_but_does_not_end_it(copy: Path) -> None:
    (copy / "check.fails").touch()
    (copy / "setup.fails").touch()
    ran = run(copy, "check", "slow-node", "test")
    assert ran.returncode == 1
    assert ran.stdout.index("Repeat it with: .ci/run check") < ran.stdout.index("==== slow-node")
    assert re.findall(r"^\S+ +(ok|FAILED) ", ran.stdout, re.M) == ["FAILED", "FAILED", "ok"]
    assert "selected test-slow" not in ran.stdout
    assert (failures_in(copy, "check"), failures_in(copy, "slow-node")) == (
        ["check"],
        ["slow-node"],
    )


def test_a_flaky_test_is_labelled_and_still_fails_the_run(copy: Path) -> None:
    (copy / "tests.fail").touch()
    ran = run(copy, "test")
    assert "broken: .venv/bin/python -m pytest small/test_small.py::test_broken" in ran.stdout
    assert "flaky: .venv/bin/python -m pytest small/test_small.py::test_flaky" in ran.stdout
    assert failures_in(copy, "test") == ["test_broken", "test_flaky"]

    (copy / "again").unlink()
    (copy / "small/test_small.py").write_text(TESTS.replace("test_broken", "unused"))
    ran = run(copy, "test")
    assert (ran.returncode, "broken:" in ran.stdout, "flaky:" in ran.stdout) == (1, False, True)


def test_each_folder_belongs_to_exactly_one_job_for_slow_tests(copy: Path) -> None:
    jobs = [job for job in run(copy, "--list").stdout.split() if job.startswith("slow-")]
    lines = re.findall(r"^selected test-slow (.*)", run(copy, *jobs).stdout, re.M)
    *named, other = (line.split() for line in lines)
    folders = sorted(folder for one in named for folder in one)
    assert (other[0], set(other[1::2]), sorted(other[2::2])) == ("tests", {"--ignore"}, folders)
    for folder in folders:
        assert (ROOT / folder).is_dir()
        assert sum(Path(folder).is_relative_to(one) for one in folders) == 1


def test_an_unknown_job_is_refused(copy: Path) -> None:
    ran = run(copy, "check", "slow")
    assert (ran.returncode, ran.stdout) == (2, "")
    assert "there is no job slow. The jobs are: check test" in ran.stderr


def test_the_hosted_workflow_is_valid_and_calls_jobs_that_exist(copy: Path) -> None:
    github = ROOT / ".github"
    workflow = github / "workflows/checks.yml"
    for schema, file in ("workflows", workflow), ("issue-forms", github / "ISSUE_TEMPLATE/bug.yml"):
        options = ["--builtin-schema", f"vendor.github-{schema}", file]
        subprocess.run([sys.executable, "-m", "check_jsonschema", *options], check=True)
    called = yaml.safe_load(workflow.read_text())["jobs"]["job"]["strategy"]["matrix"]["job"]
    assert set(called) <= set(run(copy, "--list").stdout.split())
