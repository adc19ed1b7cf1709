"""The commands of a local cluster keep its namespaces available, and lose none of their writes."""

import asyncio
import json

import pytest

import kvorum
from kvorum._programs.local_cluster import rolling_restart
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support import command_line
from tests.support.cluster.workload import Workload, assert_found, until
from tests.support.eventually import DEADLINE_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]


async def test_nodes_come_and_go_under_load(
    three_nodes: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = three_nodes

    async def run(*arguments: str) -> str:
        directory = ("--dir", str(cluster.directory))
        ran = await asyncio.to_thread(command_line.kvorum, "cluster", *arguments, *directory)
        assert ran.status == 0, ran.err
        return ran.out

    async def replicas() -> dict[str, int]:
        """The number of replicas of `cache` on each node."""
        nodes = json.loads(await run("status", "--json"))["namespaces"]["nodes"]
        return {node["name"]: node["replicas"] - 1 for node in nodes}

    async def is_spread() -> bool:
        return set((await replicas()).values()) == {3}

    assert "replicas" not in await run("status")
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        await kv.namespaces.create("cache", partitions=4)
        async with Workload(kv.namespace("cache"), writers=8) as workload:
            await run("add")
            await until(is_spread)
            await run("remove", "n1")
            assert await replicas() == {"n2": 4, "n3": 4, "n4": 4}
            await run("rolling-restart")
        assert workload.failures == []
        await assert_found(workload)

        # All nodes run, and `default` is complete. But one group cannot lose another replica.
        await kv.namespaces.pause_moves()
        await run("add")
        await run("kill", "n2")
        await run("remove", "n2", "--force")
        monkeypatch.setattr(rolling_restart, "READY_SECONDS", 1)
        with pytest.raises(rolling_restart.NotReady, match="cache/0 has no"):
            await rolling_restart.wait_until_ready(cluster)
