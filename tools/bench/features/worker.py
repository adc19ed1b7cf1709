"""The process that measures one group of cases on one store. Any version of kvorum can run it.

It reads one request from each line of stdin, and answers with one line of JSON.
"""

import asyncio
import gc
import inspect
import json
import re
import resource
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from importlib import import_module
from itertools import count, islice
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil

from tools.bench.features import pace
from tools.bench.features.cases import Calls, Work

WARM_UP_REQUESTS: Final = 5
WARM_UP_PAUSE_SECONDS: Final = 0.04
PLAIN: Final = ("key", "range", "watch", "expiring")
FUNCTIONS: Final = {
    "kvorum": {
        "library": (
            *(*PLAIN, "start", "transfer", "collection", "cache", "flag", "web", "queue"),
            *("paginator", "asyncio", "blocking"),
        ),
        "integrations": (
            *("django", "cachelib", "limits", "starlette", "openfeature", "opentelemetry"),
        ),
        "etcd": ("gateway",),
    },
    "SQLite": {"sqlite": ("collection", "range", "paginator", "transfer")},
    "diskcache": {
        "disk_cache": ("start", "key", "cache", "expiring", "web", "queue"),
        "integrations": ("django",),
    },
    "Redis": {
        "redis_server": (*PLAIN, "start", "cache", "web", "queue", "blocking"),
        "integrations": ("django", "cachelib", "limits"),
    },
    "etcd": {"etcd": (*PLAIN, "paginator", "gateway")},
}
"""For each store, the modules with the groups for which they have a function."""


def module_of(store: str, group: str) -> str | None:
    return next((name for name, groups in FUNCTIONS[store].items() if group in groups), None)


def cpu_seconds(pids: Iterable[int]) -> float:
    """Linux has an exact CPU clock for each process. The times of psutil have steps of 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def peak_mib(pids: Iterable[int]) -> float:
    """The sum of the largest resident memory of each process."""
    pages = "".join(Path(f"/proc/{pid}/status").read_text() for pid in pids)
    return sum(map(int, re.findall(r"VmHWM:\s*(\d+) kB", pages))) / 1024


@dataclass
class Worker:
    store: str
    target: str
    group: str
    directory: str
    servers: list[int]
    prefix: str
    """Of its names in the store, which other workers may use too."""
    _runner: asyncio.Runner = field(default_factory=asyncio.Runner)
    _stack: AsyncExitStack = field(default_factory=AsyncExitStack)
    _numbers: Iterable[int] = field(default_factory=count)
    _calls: Calls = field(default_factory=dict)
    _is_async: bool = False
    _own: list[int] = field(default_factory=list)

    def prepare(self, records: int, large: bool) -> list[str]:
        """Fill the store, and return the names of its cases."""
        self.close()
        module = vars(import_module(f"{__package__}.{module_of(self.store, self.group)}"))
        function = module.get(f"{self.group}_") or module[self.group]
        name = f"{self.prefix}{self.group}-{'large' if large else 'small'}"
        directory = Path(self.directory)
        calls = function(
            Work(self.store, self.target, name, records, large, directory, self._stack)
        )
        self._is_async = inspect.iscoroutine(calls)
        self._calls = self._runner.run(calls) if self._is_async else calls
        self._own = self._own_processes()
        return list(self._calls)

    def measure(self, case: str, calls: int) -> float:
        """Return the CPU seconds of this process, its commands and helpers, and the servers."""

        def now() -> float:
            ended = resource.getrusage(resource.RUSAGE_CHILDREN)
            return cpu_seconds([*self._own, *self.servers]) + ended.ru_utime + ended.ru_stime

        if before := self._calls.get(f"before {case}"):
            self._repeat(before, 1)
        if calls > 1:
            self._repeat(self._calls[case], 1)  # warms up
        gc.collect()
        began = now()
        self._repeat(self._calls[case], calls)
        return now() - began

    def serve(self, case: str, callers: str, rate: float, seconds: float) -> dict[str, float]:
        """Make one call of the case in each request, and return the figures of a request."""

        def requests(count: int, pause_seconds: float) -> list[float]:
            call, numbers = self._calls[case], islice(self._numbers, count)
            if self._is_async:
                return self._runner.run(pace.serve_in_loop(call, numbers, pause_seconds))
            return pace.serve(call, numbers, pace.Callers(callers), pause_seconds)

        if before := self._calls.get(f"before {case}"):
            self._repeat(before, 1)
        requests(WARM_UP_REQUESTS, min(1 / rate, WARM_UP_PAUSE_SECONDS))
        own, servers = cpu_seconds(self._own), cpu_seconds(self.servers)
        took = requests(max(1, round(rate * seconds)), 1 / rate)
        return {
            "cpu_us": (cpu_seconds(self._own) - own) / len(took) * 1e6,
            "p50_ms": median(took) * 1000,
            "nodes_cpu_us": (cpu_seconds(self.servers) - servers) / len(took) * 1e6,
            "mib": peak_mib(self._own),
            "threads": psutil.Process().num_threads(),
        }

    def memory(self) -> float:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1024
        return commands if self.group in ("start", "transfer") else peak_mib(self._own)

    def close(self) -> None:
        self._runner.run(self._stack.aclose())

    def _repeat(self, call: Callable[[int], Any], calls: int) -> None:
        async def await_each(results: Iterable[Awaitable[object]]) -> None:
            for result in results:
                await result

        results = map(call, islice(self._numbers, calls))
        if self._is_async:
            self._runner.run(await_each(results))
        else:
            for _ in results:
                pass

    def _own_processes(self) -> list[int]:
        """A helper is no child, but its command line names the directory that it owns."""
        this = psutil.Process()
        pids = {this.pid, *(child.pid for child in this.children())}
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if self.directory in " ".join(process.cmdline()):
                    pids.add(process.pid)
        return list(pids)


if __name__ == "__main__":
    worker = Worker(**json.loads(sys.argv[1]))
    try:
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            print(json.dumps(getattr(worker, method)(*arguments)), flush=True)
    finally:
        worker.close()
