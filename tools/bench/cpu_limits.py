"""Limits the CPU time of a process with cgroup v1, as Kubernetes limits a container."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

CONTROLLER: Final = Path("/sys/fs/cgroup/cpu")
PERIOD_MICROSECONDS: Final = 100_000


def missing() -> str:
    """The reason why this machine cannot limit a process. "" if it can."""
    if not (CONTROLLER / "cpu.cfs_quota_us").exists():
        return f"CPU limits need cgroup v1, with its CPU controller in {CONTROLLER}"
    if not os.access(_own_group(), os.W_OK):
        return f"CPU limits need root, and permission to write to {_own_group()}"
    return ""


@contextmanager
def limited(pid: int, cores: float) -> Iterator[None]:
    """Limit a child process until the block ends."""
    group = _own_group() / f"kvorum-bench-{pid}"
    group.mkdir()
    try:
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_MICROSECONDS))
        (group / "cpu.cfs_quota_us").write_text(str(round(cores * PERIOD_MICROSECONDS)))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with suppress(ProcessLookupError):
            (group.parent / "cgroup.procs").write_text(str(pid))
        group.rmdir()


def _own_group() -> Path:
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return next(CONTROLLER / path[1:] for _, names, path in lines if "cpu" in names.split(","))
