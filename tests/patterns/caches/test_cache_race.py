"""A cache on three nodes whose leader is killed never returns outdated values.

Writers change data in the store and invalidate its tags. Readers compute values from the data,
slowly enough that invalidations come during the computation. The usual code of a cache fails the
same test.
"""

import asyncio
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Cache
from tests.support.client.targets import open_stores
from tests.support.eventually import eventually
from tests.support.workers import CURRENT, worker

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

STORES = 3
READERS = 4
"""For each store."""
KEYS = 3
KILLS = 2
PROGRESS = 30
CALLERS = (4, 3, 3)
"""For each process."""
LEASE_SECONDS = 5
"""Two thirds of it are longer than an election."""
RACE_EVERY = 4
"""Every fourth version is certain to be invalidated during a computation. Others may be."""


async def truth_of(kv: KV, key: str) -> int:
    entry = await kv.get(key)
    return 0 if entry is None else int(entry.value)


class Users:
    """Users in the store and a cache of them. Checks every value that a reader gets.

    A version counts as confirmed when the call that has written it and invalidated its tag has
    returned.
    """

    def __init__(self, stores: list[KV]) -> None:
        self.settled = [0] * KEYS
        self.read_times = [0] * KEYS
        self.computed = [0] * KEYS
        """The newest version that a computation has read."""
        self.writes = 0
        self.stopping = False
        self._stores = stores
        self.caches = [Cache(kv, "users", ttl=300, lease=5) for kv in stores]

    async def write(self, key: int) -> None:
        store, cache = self._stores[key % STORES], self.caches[key % STORES]
        while not self.stopping:
            version = self.settled[key] + 1
            atomic = store.atomic().put(f"user:{key}", version)
            cache.invalidate_in(atomic, f"user:{key}")
            await atomic.commit()
            self.settled[key] = version
            self.writes += 1
            if version % 2:  # let every second version live until it was hit
                goal = self.read_times[key] + 2 * READERS * STORES
                while self.read_times[key] < goal and not self.stopping:  # noqa: ASYNC110 - of many
                    await asyncio.sleep(0.001)
            elif version % RACE_EVERY == 0:
                await eventually(lambda: self.computed[key] >= self.settled[key] or self.stopping)

    async def compute(self, store: KV, key: int) -> int:
        version = await truth_of(store, f"user:{key}")
        self.computed[key] = max(self.computed[key], version)
        await truth_of(store, "anything")  # a slow computation
        if version % RACE_EVERY == 0:
            await eventually(lambda: self.settled[key] > version or self.stopping)
        return version

    async def read(self, store: KV, cache: Cache[int], first: int) -> None:
        key = first
        while not self.stopping:
            key = (key + 1) % KEYS
            name = f"user:{key}"
            compute = partial(self.compute, store, key)
            known = self.settled[key]
            found = await cache.get_or_compute(str(key), compute, tags=[name])
            assert found >= known, f"{name}: {found} was given after {known} was settled"
            self.read_times[key] += 1

    async def progress(self) -> None:
        """Return when this number of further versions is confirmed, and all readers have read half
        of them."""
        goal = self.writes + PROGRESS
        await eventually(lambda: self.writes >= goal, pause_seconds=0.01)


async def test_no_reader_gets_an_invalidated_value_while_leaders_are_killed(
    three_nodes: LocalCluster,
) -> None:
    async with open_stores(three_nodes.target, STORES) as stores:
        users = Users(stores)
        async with asyncio.TaskGroup() as tasks:  # an error of any call fails the test
            for key in range(KEYS):
                tasks.create_task(users.write(key))
            for store, cache in zip(stores, users.caches, strict=True):
                for first in range(READERS):
                    tasks.create_task(users.read(store, cache, first))
            await users.progress()
            for _ in range(KILLS):
                leader = await three_nodes.leader()
                three_nodes.kill(leader)
                await users.progress()
                await three_nodes.restart(leader)
            users.stopping = True
        totals = [cache.statistics for cache in users.caches]
        hits, refused = (sum(of) for of in zip(*((s.hits, s.refused) for s in totals), strict=True))
        print(
            f"\n{users.writes} invalidations, {sum(users.read_times)} reads, {hits} of them hits,"
        )
        print(f"{refused} fills refused")
        assert hits > 0 < refused  # the situation that this test is about has occurred
        leases = await stores[0].list("cache:users:l:", keys_only=True)
        assert len(leases) == 0


async def test_the_usual_code_returns_invalidated_values(three_nodes: LocalCluster) -> None:
    """The same race with the usual code, each step in a fixed order."""
    async with (
        kvorum.open(three_nodes.target, timeout=60) as kv,
        kvorum.open(three_nodes.target, timeout=60) as other,
    ):
        computed, invalidated = asyncio.Event(), asyncio.Event()

        async def slowly(store: KV) -> int:
            version = await truth_of(store, "user:1")
            computed.set()
            await invalidated.wait()
            return version

        async def get_usual() -> int:
            found = await kv.get("usual:1")
            if found is not None:
                return int(found.value)
            value = await slowly(kv)
            await kv.put("usual:1", value, ttl=300)
            tagged = await kv.get("usual:tag:user:1")
            await kv.put("usual:tag:user:1", [*(tagged.value if tagged else []), "usual:1"])
            return value

        async def invalidate_usual() -> None:
            tagged = await other.get("usual:tag:user:1")
            for key in tagged.value if tagged else []:
                await other.delete(key)
            await other.delete("usual:tag:user:1")

        here, there = Cache(kv, "beside", ttl=300), Cache(other, "beside", ttl=300)
        await kv.put("user:1", 1)
        usual = asyncio.create_task(get_usual())
        await computed.wait()
        computed.clear()
        ours = asyncio.create_task(here.get_or_compute("1", lambda: slowly(kv), tags=["user:1"]))
        await computed.wait()
        leader = await three_nodes.leader()
        three_nodes.kill(leader)
        await other.put("user:1", 2)
        await invalidate_usual()
        await there.invalidate("user:1")
        invalidated.set()
        await asyncio.gather(usual, ours)
        assert await get_usual() == 1  # outdated until it expires
        assert await here.get_or_compute("1", lambda: slowly(kv), tags=["user:1"]) == 2
        assert await there.get_or_compute("1", lambda: slowly(other), tags=["user:1"]) == 2
    await three_nodes.restart(leader)


WORKER = f"""
import threading
from concurrent.futures import ThreadPoolExecutor
import kvorum
from kvorum.patterns.sync import Cache

cache = Cache(kvorum.open_sync(target, timeout=60), "pages", ttl=300, lease={LEASE_SECONDS})
computed, may_end, threads = [], threading.Event(), ThreadPoolExecutor()

@cache.cached()
def home():
    computed.append(1)
    may_end.wait()
    return "home"
"""


async def test_a_computation_of_three_leases_runs_once_while_the_leader_is_killed(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        workers = [
            stack.enter_context(worker(CURRENT, tmp_path, three_nodes.target)) for _ in CALLERS
        ]

        def total(code: str) -> int:
            return sum(one.value(code) for one in workers)

        await asyncio.gather(*(one.run_async(WORKER) for one in workers))
        for one, callers in zip(workers, CALLERS, strict=True):
            one.run(f"calls = [threads.submit(home) for _ in range({callers})]")
        await eventually(lambda: total("cache.statistics.misses") == sum(CALLERS))
        await eventually(lambda: total("len(computed)"))
        leader = await three_nodes.leader()
        three_nodes.kill(leader)
        await asyncio.sleep(3 * LEASE_SECONDS)
        for one in workers:
            one.run("may_end.set()")
        assert total("[call.result() for call in calls].count('home')") == sum(CALLERS)
        assert [one.value("home()") for one in workers] == ["home"] * len(workers)
        assert total("len(computed)") == 1
    await three_nodes.restart(leader)
