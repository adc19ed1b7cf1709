"""Measures the *load* of the node: the used part of the CPU time that it can get, from 0 to 1.

Two things limit this time. The event loop runs on one core, and all threads together may have a
CPU limit, as in a container. Other programs that compete for the cores are not noticed.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

INTERVAL_SECONDS: Final = 0.5
"""Several periods of a CPU limit, which are 0.1 s by default."""


async def measure_load(report: Callable[[float], None]) -> None:
    """Report the load after each interval. The limit of a running container can change."""
    while True:
        began, of_loop, of_process = time.monotonic(), time.thread_time(), time.process_time()
        await asyncio.sleep(INTERVAL_SECONDS)
        used = max(time.thread_time() - of_loop, (time.process_time() - of_process) / cpu_limit())
        report(min(1.0, used / (time.monotonic() - began)))


def cpu_limit(root: Path = Path("/")) -> float:
    """The lowest limit of the control groups of this process, in cores. Infinite without one."""
    try:
        lines = (root / "proc/self/cgroup").read_text("utf-8", "replace").splitlines()
    except OSError:
        return math.inf
    found = (limit for line in lines for limit in _limits(root / "sys/fs/cgroup", line))
    return min(found, default=math.inf)


def _limits(mount: Path, line: str) -> Iterator[float]:
    """The limits of a control group and its parents. A container sees its own one as the root."""
    _, controllers, name = line.split(":", 2)
    files = ["cpu.max"]
    if "cpu" in controllers.split(","):  # version 1
        mount, files = mount / "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
    elif controllers:
        return
    group = PurePosixPath(name.lstrip("/"))
    for folder in (group, *group.parents):
        with suppress(OSError, ValueError):  # Without a limit, the quota is "max" or -1.
            text = b" ".join((mount / folder / file).read_bytes() for file in files)
            quota, period = map(int, text.split())
            if quota > 0:
                yield quota / period
