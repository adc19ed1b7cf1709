"""An open loop begins each call when it is due, whether or not earlier calls have ended.

The timeout of a call counts from when the call was due. A call that the client cannot send in the
first quarter of this time fails without being sent. A client that is behind its schedule would
otherwise send only calls that have no time left. load.go follows the same rules.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass

from kvorum.errors import KvorumError


@dataclass(frozen=True, slots=True)
class Phase:
    per_second: float
    seconds: float


@dataclass(slots=True)
class Call:
    """The times are seconds since the start of the first phase."""

    due: float
    sent: float | None = None
    served: float | None = None
    """When the call succeeded, which can be after its timeout."""


def schedule(phases: Sequence[Phase]) -> Iterator[Call]:
    start = 0.0
    for phase in phases:
        for number in range(round(phase.per_second * phase.seconds)):
            yield Call(start + number / phase.per_second)
        start += phase.seconds


class OpenLoop:
    """One run of some phases. The argument of a `put` is the time that it has left, in seconds."""

    def __init__(self, phases: Sequence[Phase], timeout_seconds: float) -> None:
        self._calls = list(schedule(phases))
        self._timeout_seconds = timeout_seconds
        self._start = time.perf_counter()

    async def in_tasks(self, put: Callable[[float], Awaitable[object]]) -> list[Call]:
        async def make(call: Call) -> None:
            if left := self._send(call):
                with suppress(KvorumError):
                    await put(left)
                    call.served = self._now()

        async with asyncio.TaskGroup() as tasks:
            await self._begin_each(lambda call: tasks.create_task(make(call)))
        return self._calls

    async def in_threads(self, put: Callable[[float], object], threads: Executor) -> list[Call]:
        def make(call: Call) -> None:
            if left := self._send(call):
                with suppress(KvorumError):
                    put(left)
                    call.served = self._now()

        futures = await self._begin_each(lambda call: threads.submit(make, call))
        await asyncio.to_thread(lambda: [future.result() for future in futures])
        return self._calls

    async def _begin_each[Begun](self, begin: Callable[[Call], Begun]) -> list[Begun]:
        begun = []
        for call in self._calls:
            if (early := call.due - self._now()) > 0:
                await asyncio.sleep(early)
            begun.append(begin(call))
        return begun

    def _send(self, call: Call) -> float:
        """Note that the call is sent, and return the time that it has left. 0 if it is too late."""
        now = self._now()
        if now - call.due > self._timeout_seconds / 4:
            return 0
        call.sent = now
        return call.due + self._timeout_seconds - now

    def _now(self) -> float:
        return time.perf_counter() - self._start
