"""Tests that no acknowledged write is lost when nodes are killed or restarted under load."""

from collections.abc import Iterator

import pytest

import kvorum
from kvorum import KV
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster, tail
from tests.support.cluster import lasting_nodes as shared
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.cluster.workload import (
    Workload,
    agreed_content,
    assert_nothing_lost,
    followers,
    until,
)
from tests.support.eventually import DEADLINE_SECONDS

pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

three_nodes = shared.three_nodes


@pytest.fixture(scope="module")
def lasting_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """The timeout of an election also limits a transfer of the leadership."""
    with shared.running_nodes(tmp_path_factory.mktemp("lasting-nodes"), *LASTING_LEADER) as cluster:
        yield cluster


async def test_the_leader_is_killed_under_load(cluster: LocalCluster) -> None:
    await cluster.up(nodes=3, base_port=0)
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        async with Workload(kv, bursts=True) as work:
            leader = await cluster.leader()
            cluster.kill(leader)
            await work.progress()
            await cluster.restart(leader)
            await work.progress()
        # The client has sent the unanswered writes to the new leader.
        assert work.kinds_of_failure == {}
        await assert_nothing_lost(cluster, work)


@pytest.mark.slow
async def test_a_follower_is_killed_under_load_and_nobody_notices(
    three_nodes: LocalCluster, kv: KV
) -> None:
    leader = await three_nodes.leader()
    async with Workload(kv, bursts=True) as work:
        for victim in await followers(three_nodes):
            three_nodes.kill(victim.name)
            await work.progress()
            await three_nodes.restart(victim.name)
            await work.progress()
    assert work.failures == []
    assert await three_nodes.leader() == leader
    await assert_nothing_lost(three_nodes, work)


@pytest.mark.slow
async def test_all_three_are_killed_at_once(three_nodes: LocalCluster) -> None:
    async with kvorum.open(three_nodes.target, timeout=3) as kv:
        async with Workload(kv) as work:
            three_nodes.kill_all()
            work.stop()
        # No node answers the retries, so the writes fail after their timeout.
        assert set(work.kinds_of_failure) <= {"DeadlineExceeded", "NoNodeReachable"}
    assert sorted(await three_nodes.up()) == ["n1", "n2", "n3"]
    async with kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv:
        async with Workload(kv, first=1_000_000) as more:
            pass
        more.merge(work)
        await assert_nothing_lost(three_nodes, more)


@pytest.mark.slow
async def test_leadership_moves_under_load_without_a_failed_write(
    three_nodes: LocalCluster, kv: KV
) -> None:
    async with Workload(kv) as work, ClusterAdmin() as admin:
        for _ in range(4):
            leader = await three_nodes.leader()
            await admin.transfer_leadership(three_nodes.node(leader).address)
            await work.progress()
            assert await three_nodes.leader() != leader
    assert work.kinds_of_failure == {}
    await assert_nothing_lost(three_nodes, work)


@pytest.mark.slow
async def test_a_named_node_takes_over(three_nodes: LocalCluster) -> None:
    async with ClusterAdmin() as admin:
        for name in ("n1", "n2", "n3"):
            leader = await three_nodes.leader()
            if name == leader:
                continue
            address = three_nodes.node(leader).address
            assert await admin.transfer_leadership(address, name) == name
            assert await three_nodes.leader() == name


@pytest.mark.slow
async def test_a_leader_that_stops_hands_over_to_a_living_follower(
    three_nodes: LocalCluster, kv: KV
) -> None:
    """The dead follower has the same log and a lower name, but must not be chosen."""
    dead = min(node.name for node in await followers(three_nodes))
    leader = await three_nodes.leader()
    await kv.put("k", 1)
    await agreed_content(three_nodes)
    three_nodes.kill(dead)
    async with ClusterAdmin() as admin:

        async def is_given_up() -> bool:
            status = await admin.status(three_nodes.node(leader).address)
            return not next(member.active for member in status.members if member.name == dead)

        await until(is_given_up)
    log_file = three_nodes.node(leader).log_file
    logged = log_file.stat().st_size
    await three_nodes.restart(leader)
    [successor] = {node.name for node in three_nodes.nodes} - {dead, leader}
    log = "\n".join(tail(log_file, 1000, skip_bytes=logged))
    assert f"has transferred its leadership to {successor}" in log
    assert await kv.add("k") == 2
