"""The benchmark of the client in TypeScript, which needs the installed package."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.sources import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]


def test_the_benchmark_prints_its_results(project: Path) -> None:
    options = (f"--project={project}", "--rounds=1", "--seconds=0.2", "--json")
    command = (sys.executable, "-m", "tools.bench", "node-js", *options)
    rows = json.loads(subprocess.check_output(command, cwd=ROOT))["results"]
    assert [row["store"] for row in rows] == ["Node.js", "Python"] * 5
    assert all(row["per_cpu_second"] > 0 for row in rows)
