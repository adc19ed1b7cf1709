"""Tests a short run of the chaos tests with real processes and some faults."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster.node_processes import nodes_of
from tools.chaos.faults import FAULTS as ALL_FAULTS
from tools.support import slow_disk

pytestmark = pytest.mark.slow

FAULTS = (
    "kill-leader",
    "isolate-leader",
    "full-disk",
    "kill-all",
    "power-failure",
    "add-and-remove",
)
RUN_SECONDS = 240


def chaos(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tools.chaos", *arguments],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=RUN_SECONDS,
        check=False,
    )


@pytest.mark.cluster
@pytest.mark.timeout(RUN_SECONDS + 30)
def test_faults_leave_every_promise_standing(tmp_path: Path) -> None:
    """Each fault is injected once, unless the report says why this machine does not support it."""
    directory = tmp_path / "chaos"
    ran = chaos(
        *("--minutes", "0", "--seed", "11", "--faults", ",".join(FAULTS)),
        *("--directory", str(directory), "--calls-per-second", "150", "--nodes", "4"),
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    report = json.loads((directory / "report.json").read_text())
    assert report["passed"]
    struck = {kind for event in report["events"] for kind in event["fault"].split("+")}
    assert struck == set(FAULTS) - set(report["left_out"])
    assert set(report["left_out"]) <= {"full-disk", "power-failure"}
    assert report["log_lines"]["snapshots sent as files"] > 0
    assert report["moves"] > 0
    assert report["dropped_namespaces"] > 0
    assert list(report["groups"]) == ["default", "shop", "cache/0", "cache/1"]
    for group in report["groups"].values():
        assert group["checker"]["outcome"] == "linearizable"
        assert group["calls"]["returned"] > 100
        assert len(group["contents"]) >= 3
        assert group["acknowledged_ledger_writes"] > 10
        assert group["lost_ledger_writes"] == 0
        assert group["counters"]["acknowledged"] > 10
        assert group["leases"]["expired"] > 0
        assert group["near_cache"]["hits"] > 10
        assert group["watches"]["expiries"] > 0
        assert group["watches"]["revisions"]["all"] > group["watches"]["writes"] > 10
    assert "passed" in (directory / "report.txt").read_text()
    assert not (directory / "nodes").exists()
    assert nodes_of(directory) == []


@pytest.mark.cluster
@pytest.mark.timeout(RUN_SECONDS + 30)
def test_without_network_namespaces_nodes_are_joined_by_proxies(tmp_path: Path) -> None:
    directory = tmp_path / "chaos"
    faults = {"one-way", "delay", "pause-leader", "replace", "interrupt-snapshot"}
    ran = chaos(
        *("--minutes", "0", "--seed", "12", "--faults", ",".join([*sorted(faults), "full-disk"])),
        *("--directory", str(directory), "--calls-per-second", "150", "--network", "proxies"),
        *("--nodes", "3", "--only-default"),
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    report = json.loads((directory / "report.json").read_text())
    struck = {kind for event in report["events"] for kind in event["fault"].split("+")}
    assert struck == faults
    assert report["left_out"] == {"full-disk": "small file systems need network namespaces"}
    assert nodes_of(directory) == []


@pytest.mark.cluster
@pytest.mark.timeout(RUN_SECONDS + 30)
def test_slow_and_hanging_disks_break_no_guarantee(tmp_path: Path) -> None:
    if slow_disk.missing():
        pytest.skip(slow_disk.missing())
    faults = ["hung-disk", "slow-disk", "slow-disks"]
    ran = chaos(
        *("--minutes", "0", "--seed", "13", "--faults", ",".join(faults), "--only-default"),
        *("--directory", str(tmp_path), "--calls-per-second", "75", "--nodes", "3"),
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    report = json.loads((tmp_path / "report.json").read_text())
    assert sorted(event["fault"] for event in report["events"]) == faults


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--faults", "rain"], "there is no fault rain"),
        (["--nodes", "2"], "has at least 3 nodes"),
    ],
)
def test_a_wrong_command_line_is_refused(arguments: list[str], message: str) -> None:
    ran = chaos(*arguments)
    assert ran.returncode == 2
    assert message in ran.stderr


def test_the_guide_names_every_fault() -> None:
    guide = (Path(__file__).parents[2] / "tools/README.md").read_text()
    assert [name for name in ALL_FAULTS if f"`{name}`" not in guide] == []
