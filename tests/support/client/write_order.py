"""Stores that abandon writes, and the check of the order in which their writes were applied.

Each write has a value of its own, so a watch shows which writes were applied, and in which order.
A counter records the order in which the writes began and ended. No check uses a clock.
"""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from itertools import count, pairwise
from unittest.mock import patch

import kvorum
from kvorum import KV, DeadlineExceeded, NoNodeReachable, SyncKV
from kvorum._transport.cluster.advice import Advice
from tests.support.client.backends import advise, backend_of, follower_in_use, has_blocking_session
from tests.support.eventually import DEADLINE_SECONDS, eventually

SHORT_SECONDS = 0.02
"""A call with this timeout never uses a blocking session."""
BLOCKING_SECONDS = 0.1
"""The shortest timeout with which a call uses a blocking session."""


@dataclass(slots=True)
class Write:
    key: str
    began: int
    """The number of the beginning among the events of the store. It is also the written value."""
    follower: str
    """The follower that the store was using when the write began. Empty: the leader."""
    ended: float = math.inf
    outcome: str = "cancelled"
    revision: int = 0
    """The revision that the watch has reported. 0 if the write was not applied."""


class Writer:
    """The writes of one store. All its keys begin with its name."""

    def __init__(self, name: str, kv: KV | SyncKV) -> None:
        self.name = name
        self.kv = kv
        self.is_running = True
        self.advised = ""
        """The follower that a busy leader would name. Empty: the advice expires."""
        self.writes: dict[int, Write] = {}
        self.rounds = 0
        """How often the store has tried to abandon a write, and then written its key again."""
        self.abandoned_on_followers = 0
        self._events = count()
        self._chance = random.Random(name)

    async def use_tasks(self, kv: KV, *, reading_share: float) -> None:
        """`reading_share` of the writes also read, so that only the leader accepts them."""

        async def write(key: str, seconds: float | None = None) -> None:
            with self._recorded(key, may_time_out=seconds is not None) as one:
                if seconds is None and self._chance.random() < reading_share:
                    await kv.atomic().put(one.key, one.began).get(one.key).commit()
                else:
                    await kv.put(one.key, one.began, timeout=seconds)

        async def write_other_keys() -> None:
            while self.is_running:
                await asyncio.gather(*(write(f"other{number % 2}") for number in range(3)))
                await asyncio.sleep(self._chance.uniform(0, SHORT_SECONDS))

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write_other_keys())
            while self.is_running:
                seconds = self._chance.uniform(0.001, SHORT_SECONDS)
                if self.rounds % 2:
                    await write("state", seconds)
                else:  # A cancelled write keeps its long timeout, so nodes do not drop it.
                    with suppress(TimeoutError):
                        await asyncio.wait_for(write("state"), seconds)
                await write("state")
                self.rounds += 1
                await asyncio.sleep(self._chance.uniform(0, SHORT_SECONDS))

    def use_thread(self, kv: SyncKV, seconds: float) -> None:
        """Make one call at a time, and abandon writes after this timeout."""

        def write(timeout: float | None = None, *, reads: bool = False) -> None:
            with self._recorded("state", may_time_out=timeout is not None) as one:
                if reads:
                    kv.atomic().put(one.key, one.began).get(one.key).commit()
                else:
                    kv.put(one.key, one.began, timeout=timeout)

        while self.is_running:
            write()
            if has_blocking_session(backend_of(kv)):
                write()  # The first write of a blocking session also registers its client.
                write(seconds)
                write(reads=self.rounds % 3 != 0)
                self.rounds += 1

    def applied(self) -> list[Write]:
        applied = [one for one in self.writes.values() if one.revision]
        return sorted(applied, key=lambda one: one.revision)

    def late_writes(self) -> Iterator[str]:
        """Describe each write that was applied after a write that began after its end."""
        newest = None
        for one in self.applied():
            if newest is not None and newest.began > one.ended:
                yield f"{one} was applied after {newest}"
            if newest is None or one.began > newest.began:
                newest = one

    def swapped_writes(self) -> Iterator[str]:
        """Describe each write that was applied directly after a write that began later."""
        for before, one in pairwise(self.applied()):
            if before.began > one.began:
                yield f"{one} was applied after {before}"

    def route_changes(self) -> int:
        return sum(one.follower != other.follower for one, other in pairwise(self.writes.values()))

    @contextmanager
    def _recorded(self, key: str, *, may_time_out: bool) -> Iterator[Write]:
        advise(self.kv, self.advised)
        one = Write(f"{self.name}:{key}", next(self._events), follower_in_use(self.kv))
        self.writes[one.began] = one
        try:
            yield one
            one.outcome = "acknowledged"
        except DeadlineExceeded, NoNodeReachable:
            if not may_time_out:
                raise
            one.outcome = "timed out"
        finally:
            one.ended = next(self._events)
            self.abandoned_on_followers += bool(one.follower) and one.outcome != "acknowledged"


async def until_each(
    writers: Sequence[Writer], counter: Callable[[Writer], int], more: int
) -> None:
    """Wait until the counter of each writer has grown by this number."""
    goals = {one: counter(one) + more for one in writers}
    await eventually(
        lambda: all(counter(one) >= goal for one, goal in goals.items()), pause_seconds=0.02
    )


@asynccontextmanager
async def running_writers(target: str) -> AsyncIterator[list[Writer]]:
    """After the block, each write has its revision. All nodes must run at the end of the block."""
    writers: list[Writer] = []
    accept = Advice.advise

    def accept_if_wanted(advice: Advice, address: str) -> None:
        """On a busy machine, the nodes would keep the stores on followers with their own advice."""
        if any(address == one.advised for one in writers):
            accept(advice, address)

    async with AsyncExitStack() as stack:
        stack.enter_context(patch.object(Advice, "advise", accept_if_wanted))
        observer = await stack.enter_async_context(kvorum.open(target, timeout=DEADLINE_SECONDS))
        first = await observer.put("mark", "first")
        async with asyncio.TaskGroup() as tasks:
            for share in (0.0, 0.1, 0.3):
                kv = await stack.enter_async_context(kvorum.open(target, timeout=DEADLINE_SECONDS))
                writers.append(writer := Writer(f"tasks-{share}", kv))
                tasks.create_task(writer.use_tasks(kv, reading_share=share))
            for seconds in (SHORT_SECONDS, BLOCKING_SECONDS):
                blocking = kvorum.open_sync(target, timeout=DEADLINE_SECONDS)
                stack.push_async_callback(asyncio.to_thread, blocking.close)
                writers.append(writer := Writer(f"thread-{seconds}", blocking))
                tasks.create_task(asyncio.to_thread(writer.use_thread, blocking, seconds))
            try:
                yield writers
            finally:
                for writer in writers:
                    writer.is_running = False
        await observer.put("mark", "last")
        await _read_revisions(observer, first, {one.name: one for one in writers})
    for writer in writers:
        acknowledged = (one for one in writer.writes.values() if one.outcome == "acknowledged")
        assert [one for one in acknowledged if not one.revision] == []


async def _read_revisions(kv: KV, since: int, writers: dict[str, Writer]) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS), kv.watch(since=since) as watch:
        async for change in watch:
            if change.key == "mark":
                return
            assert change.entry is not None
            write = writers[change.key.partition(":")[0]].writes[change.entry.value]
            assert not write.revision, f"{write} was applied twice"
            write.revision = change.revision
