"""200 checks against a limit of 100 while the leader is killed. The usual code allows all of
them."""

import asyncio

import pytest

from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import RateLimiter
from tests.support.client.targets import open_stores
from tests.support.eventually import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

CLIENTS = 20
CHECKS = 200
LIMIT = 100


async def test_exactly_the_limit_is_allowed_during_a_failover(three_nodes: LocalCluster) -> None:
    async with open_stores(three_nodes.target, CLIENTS) as stores:
        for algorithm in ("sliding_log", "gcra"):
            limiters = [
                RateLimiter(kv, algorithm, limit=LIMIT, window=24 * 3600, algorithm=algorithm)
                for kv in stores
            ]
            passed: list[bool] = []

            async def check(limiter: RateLimiter, passed: list[bool] = passed) -> None:
                for _ in range(CHECKS // CLIENTS):
                    decision = await limiter.check("ann")
                    passed.append(decision.allowed)

            leader = await three_nodes.leader()  # the window is longer than all checks take
            async with asyncio.TaskGroup() as tasks:
                for limiter in limiters:
                    tasks.create_task(check(limiter))
                await eventually(lambda so_far=passed: len(so_far) >= LIMIT // 4, pause_seconds=0)
                three_nodes.kill(leader)
                assert len(passed) < CHECKS, "the kill came too late to show anything"
                await three_nodes.restart(leader)
            assert (len(passed), sum(passed)) == (CHECKS, LIMIT)


async def test_the_usual_code_allows_more_than_the_limit(three_nodes: LocalCluster) -> None:
    clients, limit = 5, 1
    async with open_stores(three_nodes.target, clients) as stores:
        have_read = asyncio.Barrier(clients)

        async def check(kv: KV) -> bool:
            entry = await kv.get("usual")
            await have_read.wait()
            seen = [] if entry is None else entry.value
            if len(seen) >= limit:
                return False
            await kv.put("usual", [*seen, "now"])
            return True

        assert sum(await asyncio.gather(*map(check, stores))) == clients

        async def check_ours(kv: KV) -> bool:
            limiter = RateLimiter(kv, "ours", limit=limit, window=3600)
            await limiter.peek("ann")
            await have_read.wait()
            return bool(await limiter.check("ann"))

        assert sum(await asyncio.gather(*map(check_ours, stores))) == limit
