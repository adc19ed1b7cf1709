"""Measures the *load* of the node: the used part of the CPU time that it can get, from 0 to 1.

The load is the higher of two ratios:

- The time in which the event loop ran, divided by the time in which it ran or slept. The time in
  which it waited for a core is left out, because the loop could not have used it. A loop that never
  sleeps therefore has a load of 1, however little CPU time other programs leave to it. A wait for
  the disk counts as sleep.
- The CPU time of all threads, divided by the time that their cores and their CPU limit allow. A
  limit makes the loop wait only after it is used up, so the first ratio would notice it too late.

Only Linux reports waiting times and limits. Elsewhere, the load is the used part of one core.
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


async def measure_load(report: Callable[[float], None], root: Path = Path("/")) -> None:
    """Report the load after each interval. The limit of a running container can change."""
    while True:
        began, of_loop, of_process = time.monotonic(), time.thread_time(), time.process_time()
        waited = _waited_seconds(root)
        await asyncio.sleep(INTERVAL_SECONDS)
        seconds, ran = time.monotonic() - began, time.thread_time() - of_loop
        ran_or_slept = seconds - (_waited_seconds(root) - waited)
        cores = min(_allowed_cores(root), cpu_limit(root))
        used = (time.process_time() - of_process) / (seconds * cores)
        report(min(1.0, max(used, ran / ran_or_slept)) if ran_or_slept > 0 else 1.0)


def _waited_seconds(root: Path) -> float:
    """The total time in which this thread was ready to run, but had no core. 0 if it is unknown."""
    try:
        return int((root / "proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except (OSError, ValueError, IndexError):
        return 0.0


def _allowed_cores(root: Path) -> float:
    """The number of cores on which this process may run. Infinite if it is unknown."""
    try:
        mask = (root / "proc/self/status").read_bytes().split(b"\nCpus_allowed:")[1].split()[0]
        return int(mask.replace(b",", b""), 16).bit_count() or math.inf
    except (OSError, ValueError, IndexError):
        return math.inf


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
