"""Runs a short drill with real nodes. It checks the counts, but no times."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

FAULTS = (
    "kill-namespace-leader",
    "freeze-follower",
    "slow-follower",
    "cut-default-leader",
    "restart-default-leader",
)
RUN_SECONDS = 300


@pytest.mark.cluster
@pytest.mark.timeout(RUN_SECONDS + 30)
def test_no_call_fails_and_no_result_is_wrong(tmp_path: Path) -> None:
    options = ("--faults", ",".join(FAULTS), "--history", "500", "--seconds", "3")
    ran = subprocess.run(
        [sys.executable, "-m", "tools.drill", *options, "--logs", tmp_path],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=RUN_SECONDS,
        check=False,
    )
    assert ran.returncode == 0, f"{ran.stdout}{ran.stderr}The logs are in {tmp_path}."
    head, _, *lines = ([*map(str.strip, line.split("|"))] for line in ran.stdout.splitlines())
    rows = {line[1]: dict(zip(head, line, strict=True)) for line in lines}
    assert rows.keys() >= {"no fault", *FAULTS, *(f"return from {fault}" for fault in FAULTS)}
    assert {(row["failed"], row["wrong"]) for row in rows.values()} == {("0", "0")}
    assert rows["cut-default-leader"]["left"] == "0"
    assert sum(int(row["calls"]) for row in rows.values()) > 100
    assert any(row["terms"] != "0/0" for row in rows.values())
    assert {path.stem for path in tmp_path.glob("*.log")} == {"n1", "n2", "n3", "workers"}
