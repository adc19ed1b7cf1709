"""Measures the *load* of the node: the used part of the time that it can get, from 0 to 1.

The load is the higher of two ratios:

- The time in which the event loop worked, divided by the time in which it worked or was idle. A
  wait for the disk is work, because the loop can do nothing else meanwhile. The time in which it
  waited for a core is left out, because the loop could not have used it. A loop that is never idle
  therefore has a load of 1, however little CPU time other programs leave to it.
- The CPU time of all threads, divided by the time that their cores and their CPU limit allow. A
  limit makes the loop wait only after it is used up, so the first ratio would notice it too late.

Only Linux reports waiting times and limits. Elsewhere, the load is the part of the time in which
the loop worked.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import repeat
from pathlib import Path, PurePosixPath
from typing import Final

BUSY_LOAD: Final = 0.7
CALM_LOAD: Final = 0.5
"""Above BUSY_LOAD, a leader saves CPU time at the cost of latency, for example by sending sessions
to followers. Below CALM_LOAD, it takes them back."""

INTERVAL_SECONDS: Final = 0.5
"""Several periods of a CPU limit, which are 0.1 s by default."""
_INTERVALS_PER_LIMIT: Final = 6
"""Reading the limit for each interval would take a twentieth of the CPU time of an idle node."""

_SAMPLE_SECONDS: Final = 0.02
_SLOW_SHARE: Final = 0.2
_SLOW_SAMPLES: Final = 4
"""A pause of a virtual machine also looks like a wait for the disk, but ends only one sample."""
_FIRST_PERIOD_SECONDS: Final = 0.25
_MAX_PERIOD_SECONDS: Final = 4.0


class _Stalls(threading.local):
    """Adds up the time in which this thread does not run within `with stalls:`.

    To the operating system, a wait for the disk is sleep, like that of an idle loop. Code that
    reads the state therefore runs in such a block. Blocks can be nested, but must not `await`.
    """

    seconds = 0.0
    """Of the blocks that have ended."""
    cpu_seconds = 0.0
    """The time in which the thread has run within these blocks."""
    _began = (0.0, 0.0)
    _depth = 0

    def __enter__(self) -> None:
        if not self._depth:
            self._began = time.monotonic(), time.thread_time()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            began, cpu_began = self._began
            passed, ran = time.monotonic() - began, time.thread_time() - cpu_began
            self.seconds += passed - ran
            self.cpu_seconds += ran


stalls: Final = _Stalls()
scan_stalls: Final = _Stalls()
"""The part of `stalls` that prefetching cannot avoid. Use it only within `with stalls:`."""


class DiskWaits:
    """Tells whether the event loop waits so long for the disk that prefetching is worth its cost.

    A *sample* lasts until the loop has stalled for _SAMPLE_SECONDS. It is *slow* if the disk has
    taken more than _SLOW_SHARE of its time, and more than the CPU time of the work that has
    waited, which prefetching would about double. Scans do not count.

    If the last _SLOW_SAMPLES were slow, the waits count as long for a period. The next sample
    begins only afterwards, because prefetching hides the waits. Each further slow sample doubles
    the period, so a short burst of reads from the disk causes only a short period.
    """

    def __init__(self) -> None:
        self._long_until: float | None = None
        self._slow_samples = 0
        self._period = _FIRST_PERIOD_SECONDS
        self._begin_sample()

    def are_long(self) -> bool:
        """Cheap enough for each call."""
        if self._long_until is not None:
            if time.monotonic() >= self._long_until:
                self._begin_sample()
        elif stalls.seconds - scan_stalls.seconds - self._stalled >= _SAMPLE_SECONDS:
            self._slow_samples = self._slow_samples + 1 if self._is_slow() else 0
            self._begin_sample()
            if self._slow_samples < _SLOW_SAMPLES:
                self._period = _FIRST_PERIOD_SECONDS
            else:
                self._long_until = self._began + self._period
                self._period = min(2 * self._period, _MAX_PERIOD_SECONDS)
        return self._long_until is not None

    def _is_slow(self) -> bool:
        for_core = waited_seconds() - self._waited  # A stall can also be a wait for a core.
        for_disk = stalls.seconds - scan_stalls.seconds - self._stalled - for_core
        ran = stalls.cpu_seconds - scan_stalls.cpu_seconds - self._ran
        return for_disk > max(_SLOW_SHARE * (time.monotonic() - self._began), ran)

    def _begin_sample(self) -> None:
        self._began, self._waited = time.monotonic(), waited_seconds()
        self._stalled = stalls.seconds - scan_stalls.seconds
        self._ran = stalls.cpu_seconds - scan_stalls.cpu_seconds
        self._long_until = None


async def measure_load(report: Callable[[float], None], root: Path = Path("/")) -> None:
    """Report the load after each interval."""
    total_waited = waited_seconds(root)
    for cores in _usable_cores(root):
        began, of_loop, of_process = time.monotonic(), time.thread_time(), time.process_time()
        waited, stalled = total_waited, stalls.seconds
        await asyncio.sleep(INTERVAL_SECONDS)
        seconds, ran = time.monotonic() - began, time.thread_time() - of_loop
        total_waited = waited_seconds(root)
        waited, stalled = total_waited - waited, stalls.seconds - stalled
        worked = ran + max(0.0, stalled - waited)  # A stall can also be a wait for a core.
        usable = seconds - waited
        used = (time.process_time() - of_process) / (seconds * cores)
        report(min(1.0, max(used, worked / usable)) if usable > 0 else 1.0)


def _usable_cores(root: Path) -> Iterator[float]:
    """The cores for each interval. The limit of a running container can change."""
    while True:
        yield from repeat(min(_allowed_cores(root), cpu_limit(root)), _INTERVALS_PER_LIMIT)


def waited_seconds(root: Path = Path("/")) -> float:
    """The total time in which this thread was ready to run, but had no core. 0 if it is unknown."""
    try:
        return int((root / "proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError, ValueError, IndexError:
        return 0.0


def _allowed_cores(root: Path) -> float:
    """The number of cores on which this process may run. Infinite if it is unknown."""
    try:
        mask = (root / "proc/self/status").read_bytes().split(b"\nCpus_allowed:")[1].split()[0]
        return int(mask.replace(b",", b""), 16).bit_count() or math.inf
    except OSError, ValueError, IndexError:
        return math.inf


def cpu_limit(root: Path = Path("/")) -> float:
    """The lowest limit of the control groups of this process, in cores. Infinite without one."""
    try:
        lines = (root / "proc/self/cgroup").read_text("utf-8", "replace").splitlines()
    except OSError:
        return math.inf
    found = (_read_limit(files) for line in lines for files in _limit_files(root, line))
    return min(found, default=math.inf)


@cache
def _limit_files(root: Path, line: str) -> Sequence[Sequence[Path]]:
    """The files of a control group and its parents. A container sees its own one as the root."""
    _, controllers, name = line.split(":", 2)
    mount, files = root / "sys/fs/cgroup", ["cpu.max"]
    if "cpu" in controllers.split(","):  # version 1
        mount, files = mount / "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
    elif controllers:
        return ()
    group = PurePosixPath(name.lstrip("/"))
    return [[mount / folder / file for file in files] for folder in (group, *group.parents)]


def _read_limit(files: Sequence[Path]) -> float:
    try:  # Without a limit, the quota is "max" or -1.
        quota, period = map(int, b" ".join(map(Path.read_bytes, files)).split())
    except OSError, ValueError:
        return math.inf
    return quota / period if quota > 0 else math.inf
