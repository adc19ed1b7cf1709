"""Programs that were written for a release run on the current code."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.releases import extract, since
from tools.releases import surface
from tools.releases.history import ROOT

pytestmark = pytest.mark.slow

PROGRAMS = ("examples/demo.py", "deploy/local/workload.py")


@pytest.mark.parametrize("version", since("0.2.0"))
def test_the_programs_of_a_release_find_their_imports(version: str, tmp_path: Path) -> None:
    """Up to 0.9.0, they imported private modules, and users may have copied them."""
    sources = extract(version, tmp_path, *PROGRAMS)
    for program in PROGRAMS:
        assert b"usage:" in subprocess.check_output([sys.executable, sources / program, "--help"])


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_current_programs_use_only_the_public_api(program: str) -> None:
    """Each release would turn another import into an obligation."""
    lines = [*surface.released(), *surface.NEXT.read_text("utf-8").splitlines()]
    names = [line.split()[1:3] for line in lines if line.startswith("python ")]
    modules = {module for module, _ in names}
    public = modules | {f"{module}.{name}" for module, name in names}
    for node in ast.walk(ast.parse((ROOT / program).read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("kvorum"):
            assert {f"{node.module}.{one.name}" for one in node.names} <= public
        elif isinstance(node, ast.Import):
            assert all(one.name in modules for one in node.names if one.name.startswith("kvorum"))
