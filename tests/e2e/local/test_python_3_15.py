"""Runs the client on Python 3.15, for which rocksdict has no wheel. The nodes use this Python.

`make test-python-3-15` installs that interpreter, and names it in PYTHON_3_15.
"""

import os
import subprocess
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.pages import ROOT, blocks_of, programs_of

PYTHON = os.environ.get("PYTHON_3_15", "")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PYTHON, reason="run `make test-python-3-15`"),
]

PAGES = [ROOT / "docs/quick-start.md", ROOT / "docs/keys.md", *ROOT.glob("docs/patterns/*.md")]
PROGRAMS = [
    pytest.param(program, id=page.stem)
    for page in sorted(PAGES)
    for program in programs_of(str(page.relative_to(ROOT)))
]


def run(directory: Path, *command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


@pytest.mark.cluster
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_prints_the_same_in_memory_and_on_a_cluster(
    program: str, three_nodes: LocalCluster, tmp_path: Path
) -> None:
    outputs = []
    for target in "memory:", three_nodes.target:
        code = program.replace('"memory:"', repr(target))
        ran = run(tmp_path, PYTHON, "-W", "error", "-c", code)
        assert (ran.returncode, ran.stderr) == (0, "")
        outputs.append(ran.stdout)
    assert outputs[0] == outputs[1] != ""


@pytest.mark.parametrize(
    "arguments",
    [["-c", *blocks_of("README.md")], ["-m", "kvorum", "cluster", "up"]],
    ids=["directory", "cluster"],
)
def test_what_needs_a_node_names_the_cause_and_another_python(
    arguments: list[str], tmp_path: Path
) -> None:
    ran = run(tmp_path, PYTHON, *arguments)
    said = " ".join(ran.stderr.split())
    assert ran.returncode != 0
    assert "rocksdict, which has no wheel for Python 3.15" in said
    assert "python3.14 -m venv" in said


def test_the_keys_of_a_frozendict_are_checked(tmp_path: Path) -> None:
    program = """
from kvorum.codecs import JSON
print(JSON.encode(frozendict(a=1)))
JSON.encode([frozendict(cart=frozendict({7: 2}))])
"""
    ran = run(tmp_path, PYTHON, "-c", program)
    assert ran.stdout.strip() == repr(b'{"a":1}')
    assert "must be str, not int" in ran.stderr
