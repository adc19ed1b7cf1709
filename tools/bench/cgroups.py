"""Limits the CPU time or the memory of a process with cgroup v1, like that of a container."""

import os
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Final, Literal

type Controller = Literal["cpu", "memory"]

ROOT: Final = Path("/sys/fs/cgroup")
PERIOD_MICROSECONDS: Final = 100_000


def missing(controller: Controller) -> str:
    """The reason why this machine cannot limit a process. "" if it can."""
    if not (ROOT / controller / "tasks").exists():
        return f"{controller} limits need cgroup v1, with this controller in {ROOT / controller}"
    if not os.access(own := _own_group(controller), os.W_OK):
        return f"{controller} limits need root, and permission to write to {own}"
    return ""


def limited_cpu(pid: int, cores: float) -> AbstractContextManager[None]:
    """Limit a child process until the block ends."""
    quota = round(cores * PERIOD_MICROSECONDS)
    return _limited(pid, "cpu", {"cfs_period_us": PERIOD_MICROSECONDS, "cfs_quota_us": quota})


def limited_memory(pid: int, size_bytes: int) -> AbstractContextManager[None]:
    """Like `limited_cpu`. The limit covers the memory and the page cache that are used from now."""
    return _limited(pid, "memory", {"limit_in_bytes": size_bytes})


@contextmanager
def _limited(pid: int, controller: Controller, settings: Mapping[str, int]) -> Iterator[None]:
    group = _own_group(controller) / f"kvorum-bench-{pid}"
    group.mkdir()
    try:
        for name, value in settings.items():
            (group / f"{controller}.{name}").write_text(str(value))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with suppress(ProcessLookupError):
            (group.parent / "cgroup.procs").write_text(str(pid))
        group.rmdir()


def _own_group(controller: Controller) -> Path:
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    paths = (path for _, names, path in lines if controller in names.split(","))
    return ROOT / controller / next(paths)[1:]
