"""The CPU limit is found in both versions of control groups, also inside a container."""

import math
from pathlib import Path

import pytest

from kvorum_node.load import cpu_limit


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/", {"cpu.max": "40000 100000"}, 0.4),
        ("0::/", {"cpu.max": "max 100000"}, math.inf),
        ("0::/pod/a:b", {"pod/cpu.max": "50000 100000", "pod/a:b/cpu.max": "200000 100000"}, 0.5),
        (
            "3:cpuset:/x\n2:cpu,cpuacct:/docker/1",
            {"cpu/cpu.cfs_quota_us": "25000", "cpu/cpu.cfs_period_us": "100000"},
            0.25,
        ),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, math.inf),
    ],
)
def test_cpu_limit(tmp_path: Path, groups: str, files: dict[str, str], expected: float) -> None:
    assert cpu_limit(tmp_path) == math.inf
    paths = {tmp_path / "sys/fs/cgroup" / name: text for name, text in files.items()}
    for path, text in (paths | {tmp_path / "proc/self/cgroup": groups}).items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    assert cpu_limit(tmp_path) == expected
