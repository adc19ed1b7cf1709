"""Workers that hold something before a fault, give it back during the fault, and keep running.

Whatever the store still has of them afterwards is *left behind*, and would block other workers
until it expires. The TTLs are long, so that an expiry cannot hide this.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final

import kvorum
from kvorum import patterns
from kvorum.patterns import sync
from tools.chaos.nodes import POLL_SECONDS, TooLateError, until
from tools.drill.calls import Caller

TTL_SECONDS: Final = 3600
RELEASE_SECONDS: Final = 20.0
"""How long the count waits for releases in the background."""
CACHE_TIMEOUT_SECONDS: Final = 2.0
"""Shorter than the outage of the fault `cut`, so that the first release of a cache lease fails."""
PREFIXES: Final = {
    "locks": "lock:held-",
    "semaphore places": "semaphore:held-",
    "leaderships": "election:held-",
    "jobs": "queue:held:hold:",
    "cache leases": "cache:held-",
}


class _NoValueError(Exception):
    """Ends a computation, so that the cache has to release its lease."""


class Holder:
    """Holds one thing of each kind, with one of the two APIs."""

    def __init__(self, kv: kvorum.KV | kvorum.SyncKV) -> None:
        blocks = isinstance(kv, kvorum.SyncKV)
        self._kv, self._name = kv, "held-blocking" if blocks else "held-asyncio"
        self._api: Any = sync if blocks else patterns
        self._caller = Caller(self._name, [], blocks=blocks)
        self.count = 0
        self.must_hold = True

    def start(self, tasks: asyncio.TaskGroup) -> None:
        api, kv, name = self._api, self._kv, self._name
        for work in (
            self._hold(api.Lock(kv, name, ttl=TTL_SECONDS)),
            self._hold(api.Semaphore(kv, name, permits=2, ttl=TTL_SECONDS)),
            self._hold_first(api.Election(kv, name, ttl=TTL_SECONDS)),
            self._hold_first(api.Queue(kv, "held").consume(lease=TTL_SECONDS)),
            self._hold_cache_lease(api.Cache(kv, name, ttl=TTL_SECONDS, lease=TTL_SECONDS)),
        ):
            tasks.create_task(self._caller.run(work))

    async def _hold(self, block: Any) -> None:
        if self._caller.blocks:
            with block:
                await self._wait()
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as limit, block:
                    await self._wait()
                    limit.reschedule(0)  # Only a cancelled worker releases its job.
                    await asyncio.Event().wait()

    async def _hold_first(self, blocks: Any) -> None:
        if self._caller.blocks:
            for block in blocks:
                await self._hold(block)
                break
        else:
            async for block in blocks:
                await self._hold(block)
                break

    async def _hold_cache_lease(self, cache: Any) -> None:
        async def compute() -> None:
            await self._wait()
            raise _NoValueError

        with suppress(_NoValueError):
            callback = self._caller.callback(compute)
            result = cache.get_or_compute("page", callback, timeout=CACHE_TIMEOUT_SECONDS)
            await result  # The blocking call has raised the error already.

    async def _wait(self) -> None:
        self.count += 1
        while self.must_hold:
            await self._caller.sleep(POLL_SECONDS)


class Holders:
    def __init__(self, kv: kvorum.KV, blocking_kv: kvorum.SyncKV) -> None:
        self._kv = kv
        self._holders = Holder(kv), Holder(blocking_kv)

    async def take(self, tasks: asyncio.TaskGroup) -> None:
        for prefix in (*PREFIXES.values(), "queue:held:"):  # of an earlier fault
            await self._kv.delete_range(prefix)
        for holder in self._holders:
            await patterns.Queue(self._kv, "held").put(None)
            holder.start(tasks)

        async def hold_all() -> bool:
            are_inside = all(holder.count == len(PREFIXES) for holder in self._holders)
            return are_inside and set((await self._count()).values()) == {len(self._holders)}

        await until("the store shows everything that the holders have taken", hold_all)

    def give_back(self) -> None:
        for holder in self._holders:
            holder.must_hold = False

    async def left_behind(self) -> dict[str, int]:
        async def is_nothing_left() -> bool:
            return not any((await self._count()).values())

        with suppress(TooLateError):
            await until("nothing is left", is_nothing_left, RELEASE_SECONDS)
        return await self._count()

    async def _count(self) -> dict[str, int]:
        return {kind: await count_keys(self._kv, prefix) for kind, prefix in PREFIXES.items()}


async def count_keys(kv: kvorum.KV, prefix: str) -> int:
    return len([entry async for entry in kv.scan(prefix, keys_only=True)])


@asynccontextmanager
async def holding(target: str, group: str) -> AsyncIterator[Holders]:
    """Begin the block when two things of each kind are held. The stores stay open until its end."""
    async with AsyncExitStack() as stack:
        kv = await stack.enter_async_context(kvorum.open(target, namespace=group))
        blocking_kv = await asyncio.to_thread(kvorum.open_sync, target, namespace=group)
        stack.push_async_callback(asyncio.to_thread, blocking_kv.close)
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        holders = Holders(kv, blocking_kv)
        stack.callback(holders.give_back)
        await holders.take(tasks)
        yield holders
