"""Waits for the results of tasks, with a watch for each result that is not ready."""

import asyncio
import math
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import batched
from typing import Final

from celery import states

from kvorum.entry import Entry
from kvorum.errors import Compacted
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.celery.results import state_of
from kvorum.kv import KV
from kvorum.patterns import batch_get
from kvorum.sync import SyncKV
from kvorum.watching import Watch

_WATCHES: Final = 256
"""How many results a caller watches at a time. The others follow when these are ready."""
_READ_AT_ONCE: Final = 1_000
_PAUSE_SECONDS: Final = 0.5
_KEPT_SECONDS: Final = 2


def is_ready(entry: Entry[bytes] | None) -> bool:
    return entry is not None and state_of(entry) in states.READY_STATES


class Updates:
    """The stored states of some tasks, and then their changes until the tasks are ready."""

    def __init__(self, store: SyncKV, keys: Sequence[str]) -> None:
        self._store = store
        self._keys = keys
        self._arrived: list[Entry[bytes]] = []
        self._has_news = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def next(self, seconds: float | None) -> list[Entry[bytes]]:
        """Return the entries that have arrived, and wait this long if there are none."""
        return self._store.run(lambda kv: self._next(kv, seconds))

    def close(self) -> None:
        if (task := self._task) is not None and not task.done():
            task.get_loop().call_soon_threadsafe(task.cancel)

    async def _next(self, kv: KV, seconds: float | None) -> list[Entry[bytes]]:
        if self._task is None:
            self._task = asyncio.create_task(self._follow_all(kv))
            self._task.add_done_callback(lambda _: self._has_news.set())
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._has_news.wait()
        if self._task.done():
            try:
                self._task.result()
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None
        self._has_news.clear()
        arrived, self._arrived = self._arrived, []
        return arrived

    def _report(self, entries: Iterable[Entry[bytes]]) -> None:
        for entry in entries:
            self._arrived.append(entry)
            self._has_news.set()

    async def _follow_all(self, kv: KV) -> None:
        pending = list(self._keys)
        if len(pending) > 1:  # Results that are ready need no watch.
            with suppress(*STORE_IS_AWAY):
                ready: set[str] = set()
                for some in batched(pending, _READ_AT_ONCE, strict=False):
                    found = (await batch_get(kv, some, type="bytes")).found
                    entries = [entry for entry in found.values() if is_ready(entry)]
                    self._report(entries)
                    ready.update(entry.key for entry in entries)
                pending = [key for key in pending if key not in ready]
        remaining = iter(pending)

        async def follow_some() -> None:
            for key in remaining:
                while not await self._follow(kv, key):  # noqa: ASYNC110 - a retry
                    await asyncio.sleep(_PAUSE_SECONDS)

        async with asyncio.TaskGroup() as group:
            for _ in pending[:_WATCHES]:
                group.create_task(follow_some())

    async def _follow(self, kv: KV, key: str) -> bool:
        """Report the states of one task. Return False if this has to be repeated."""
        with suppress(Compacted, *STORE_IS_AWAY):
            read = await kv.atomic().get(key, type="bytes").commit()
            self._report(filter(None, read.results))
            if is_ready(read.results[0]):
                return True
            async with AsyncExitStack() as closing_now:
                watch = kv.watch(key=key, since=read.revision, type="bytes")
                async for change in await closing_now.enter_async_context(watch):
                    self._report(filter(None, [change.entry]))
                    if is_ready(change.entry):
                        if key == self._keys[0]:
                            closing_now.pop_all()
                            _close_later(watch)
                        return True
        return False


def _close_later(watch: Watch[bytes]) -> None:
    """Let the next wait use the stream of this watch, because opening a stream is expensive.

    The time is rounded, so that one message closes many watches.
    """
    loop = asyncio.get_running_loop()
    loop.call_at(math.ceil(loop.time()) + _KEPT_SECONDS, lambda: loop.create_task(watch.close()))
