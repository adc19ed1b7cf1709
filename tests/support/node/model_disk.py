"""A model of a disk with states, rewrites and holds, which a real `SpaceMonitor` watches.

Time is simulated. The model has no compactions of its own, so only rewrites free space. Without
them, each write reduces the free space by exactly its size.
"""

import asyncio
import selectors
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

from kvorum.limits import MIB
from kvorum_node.requests import space
from kvorum_node.requests.space import Bounds, SpaceMonitor
from kvorum_node.storage import rewrites
from kvorum_node.storage.data_directory import Storage

MIN_FREE_BYTES = 256 * MIB
STEP_BYTES = 128 * MIB
FILE_BYTES = 64 * MIB


class _Clock(selectors.DefaultSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "all tasks wait, and none has a timer"
        self.now += timeout
        return []


class _Loop(asyncio.SelectorEventLoop):
    """Skips the time until the next timer. The work of a thread may be a coroutine."""

    def __init__(self) -> None:
        self._clock = _Clock()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        async def work() -> Any:
            result = func(*args)
            return await result if asyncio.iscoroutine(result) else result

        return self.create_task(work())


def simulate(scenario: Coroutine[Any, Any, None]) -> None:
    with asyncio.Runner(loop_factory=_Loop) as runner:
        runner.run(scenario)


@dataclass(eq=False)
class File:
    size: int
    live: int


class State:
    """Follows the contract of `Engine.reclaim`, in steps of up to STEP_BYTES."""

    def __init__(self, disk: ModelDisk, size: int) -> None:
        self.files = [File(FILE_BYTES, FILE_BYTES) for _ in range(size // FILE_BYTES)]
        self.files = self.files or [File(size, size)]
        self.holds: list[list[File]] = []
        self.copied_bytes = self.rewrites = 0
        self.remaining: list[File] = []
        """The files that a waiting rewrite has not reached."""
        self.temporary_bytes = 0
        self._disk = disk

    def size_bytes(self) -> int:
        return sum(file.size for file in self.files)

    def garbage_bytes(self) -> int:
        return sum(file.size - file.live for file in self.files)

    def used_bytes(self) -> int:
        return sum(file.size for file in set(self.files).union(*self.holds)) + self.temporary_bytes

    def write(self, size: int, *, overwrites: bool) -> None:
        replaced = min(size, sum(file.live for file in self.files)) if overwrites else 0
        while replaced:
            file = self._disk.random.choice(self.files)
            part = min(replaced, file.live)
            file.live, replaced = file.live - part, replaced - part
        self.files.append(File(size, size))

    @contextmanager
    def held(self) -> Generator[None]:
        self.holds.append(hold := self.files.copy())
        try:
            yield
        finally:
            self.holds.remove(hold)

    async def reclaim(self, min_free_bytes: int, max_held_bytes: int | None = None) -> bool:
        while not self._is_held(max_held_bytes):
            self.remaining = self.remaining or self.files.copy()
            if not (step := self._next_step(self._disk.free - min_free_bytes)):
                self.remaining = []
                return True
            await self._replace(step)
            if not self.remaining:
                self.rewrites += 1
                return True
        return False

    def _is_held(self, max_held_bytes: int | None) -> bool:
        held = set[File]().union(*self.holds).intersection(self.files)
        size = sum(file.size for file in held)
        garbage = sum(file.size - file.live for file in self.files if file not in held)
        return max_held_bytes is not None and rewrites.must_wait(size, max_held_bytes, garbage)

    def _next_step(self, room: int) -> list[File]:
        step: list[File] = []
        left = min(room, STEP_BYTES)
        while self.remaining and (left := left - self.remaining[0].live) >= 0:
            step.append(self.remaining.pop(0))
        return step

    async def _replace(self, step: list[File]) -> None:
        size = self.temporary_bytes = sum(file.live for file in step)
        try:
            await asyncio.sleep(size / self._disk.bytes_per_second)
        finally:
            self.temporary_bytes = 0
        self.copied_bytes += size
        self.files = [file for file in self.files if file not in step]
        self.files.append(File(size, sum(file.live for file in step)))


class ModelDisk:
    def __init__(self, random: Random, size: int, states: list[int]) -> None:
        self.random, self.size = random, size
        self.bytes_per_second = 50_000_000
        self.states = [State(self, one) for one in states]

    @property
    def used(self) -> int:
        return self.size - self.free

    @property
    def free(self) -> int:
        return self.size - sum(state.used_bytes() for state in self.states)

    @asynccontextmanager
    async def monitored(self, quota_bytes: int = 0) -> AsyncGenerator[SpaceMonitor]:
        """One run of the node. Its end interrupts a rewrite, and forgets its progress."""
        storage = SimpleNamespace(
            path=Path(),
            directory=None,
            # A log in use keeps changing.
            log=SimpleNamespace(size_bytes=count().__next__, review_garbage=bool),
            states={group: SimpleNamespace(engine=one) for group, one in enumerate(self.states)},
        )
        bounds = Bounds(quota_bytes, MIN_FREE_BYTES)
        monitor = SpaceMonitor("n1", cast("Storage", storage), bounds, changed=lambda: None)
        with closing(monitor), patch.object(space, "disk_usage", lambda _: self):
            task = asyncio.create_task(monitor.run())
            try:
                await asyncio.sleep(space.PERIOD_SECONDS)
                yield monitor
            finally:
                assert task.cancel(), task.exception()
                await asyncio.sleep(space.PERIOD_SECONDS)
                for state in self.states:
                    state.remaining = []
