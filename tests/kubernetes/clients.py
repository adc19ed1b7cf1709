"""Clients that write and read through the Service `kvorum`, until their standard input ends.

They use `default` and the partitioned namespace `cache`. The retries of the client must hide every
failure. At the end, every acknowledged write must be stored, and applied once.
"""

import asyncio
import sys

import kvorum
from kvorum import KV
from tests.support.cluster.workload import PAUSE_SECONDS, Workload, assert_found, assert_kept, pause

SLOW_PAUSE_SECONDS = 0.3
"""The average pause of a client while the test runs. No pause is longer than the election timeout,
so each client notices a lost leader. With the default, the clients would need a whole core."""


async def count(kv: KV, key: str, stopping: asyncio.Event) -> None:
    """Each addition counts once, and each read sees it."""
    expected = await kv.add(key)
    while not stopping.is_set():
        expected += 1
        assert await kv.add(key) == expected
        entry = await kv.get(key)
        assert entry is not None
        assert entry.value == expected
        await pause(SLOW_PAUSE_SECONDS)


async def main() -> None:
    stopping = asyncio.Event()
    # A call may have to wait until a whole cluster has started.
    async with kvorum.open("kvorum://kvorum:7100", timeout=120) as kv:
        cache = kv.namespace("cache")
        for store in (kv, *await cache.partitions()):
            while await store.delete_range("work:", limit=1000):  # the keys of earlier tests
                pass
        async with (
            asyncio.TaskGroup() as counters,
            Workload(kv, writers=4) as work,
            Workload(cache, writers=4) as partitioned,
        ):
            for store in (kv, cache):
                counters.create_task(count(store, "count", stopping))
            work.pause_seconds = partitioned.pause_seconds = SLOW_PAUSE_SECONDS
            print("started", flush=True)
            await asyncio.to_thread(sys.stdin.read)
            work.pause_seconds = partitioned.pause_seconds = PAUSE_SECONDS
            await work.progress(50)
            stopping.set()
        assert work.failures == partitioned.failures == []
        await assert_found(partitioned)
        await assert_kept([f"kvorum-{n}.kvorum-peers.kvorum.svc:7100" for n in range(3)], work)


if __name__ == "__main__":
    asyncio.run(main())
