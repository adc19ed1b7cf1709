"""50 clients count while leaders are killed. The total is exact, unlike with the usual code."""

import asyncio

import pytest

from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Counter, ShardedCounter
from tests.support.client.targets import open_stores
from tests.support.eventually import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

CLIENTS = 50
INCREMENTS = 400
TASKS = 10
"""Tasks of one client that count concurrently."""
HELD_BACK = 36
"""The increments from this one on wait until the last leader was killed."""
KILLS = 2


class Counting:
    """A client with its own store."""

    def __init__(self, kv: KV, all_killed: asyncio.Event) -> None:
        self.sums: list[int] = []
        self._all_killed = all_killed
        self._views = Counter(kv, "views")
        self._sharded = ShardedCounter(kv, "views")

    async def run(self) -> None:
        await asyncio.gather(*(self._count() for _ in range(TASKS)))

    async def _count(self) -> None:
        for number in range(INCREMENTS // TASKS):
            if number == HELD_BACK:
                await self._all_killed.wait()
            self.sums.append(await self._views.add())
            if number % 10 == 0:
                await self._sharded.add(10)


async def progress(clients: list[Counting], share: float) -> None:
    """Return when this share of all increments was acknowledged."""
    await eventually(
        lambda: sum(len(one.sums) for one in clients) >= CLIENTS * INCREMENTS * share,
        pause_seconds=0.01,
    )


async def test_the_total_is_exact_after_leaders_were_killed(
    three_nodes: LocalCluster,
) -> None:
    async with open_stores(three_nodes.target, CLIENTS) as stores:
        all_killed = asyncio.Event()
        clients = [Counting(kv, all_killed) for kv in stores]
        async with asyncio.TaskGroup() as tasks:  # an error of any call fails the test
            for one in clients:
                tasks.create_task(one.run())
            for kill in range(1, KILLS + 1):
                await progress(clients, kill / (KILLS + 1))
                leader = await three_nodes.leader()
                three_nodes.kill(leader)
                await three_nodes.restart(leader)
            all_killed.set()
        total = CLIENTS * INCREMENTS
        assert sorted(value for one in clients for value in one.sums) == list(range(1, total + 1))
        assert await Counter(stores[0], "views").get() == total
        assert await ShardedCounter(stores[1], "views").get() == total
        entry = await stores[2].get("counter:views")
        assert entry is not None
        assert entry.version == total


async def test_the_usual_code_loses_increments(three_nodes: LocalCluster) -> None:
    async with open_stores(three_nodes.target, 5) as stores:
        have_read = asyncio.Barrier(len(stores))

        async def add_one(kv: KV) -> None:
            entry = await kv.get("usual")
            await have_read.wait()
            await kv.put("usual", (0 if entry is None else entry.value) + 1)

        await asyncio.gather(*map(add_one, stores))
        entry = await stores[0].get("usual")
        assert entry is not None
        assert entry.value == 1, "five have counted, and four were lost"
        counter = Counter(stores[0], "usual")

        async def add_one_to_ours(kv: KV) -> None:
            await Counter(kv, "usual").get()
            await have_read.wait()
            await Counter(kv, "usual").add()

        await asyncio.gather(*map(add_one_to_ours, stores))
        assert await counter.get() == 5
