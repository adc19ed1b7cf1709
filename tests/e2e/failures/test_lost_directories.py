"""Tests that a member that has lost its data directory is refused, and that no write is lost."""

import shutil

import pytest

from kvorum import KV
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import DataLost, LocalCluster
from kvorum._programs.local_cluster.local_node import LocalNode
from kvorum_node.process.server import NOT_TO_BE_RESTARTED
from kvorumpb.v1 import cluster_pb2
from tests.support.cluster.workload import (
    Workload,
    assert_nothing_lost,
    followers,
    leader_view,
    until,
)
from tools.support import shell

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


def first_start(cluster: LocalCluster, node: LocalNode) -> list[str]:
    """The command of the first start, which scripts and manifests use for every start."""
    members = ",".join(f"{one.name}={one.address}" for one in cluster.nodes)
    return [
        *("node", node.name, "--data-dir", str(node.data_dir)),
        *("--listen", node.address, "--cluster", members),
    ]


async def assert_it_ends(cluster: LocalCluster, node: LocalNode) -> None:
    ran = await shell.run(*first_start(cluster, node))
    assert ran.returncode == NOT_TO_BE_RESTARTED, ran.stderr
    [last] = ran.stderr.splitlines()[-1:]
    assert f"{node.name} stops: {node.name} was a member with another data directory" in last
    assert f"`kvorum member remove {node.name}`" in last
    assert "Traceback" not in ran.stderr


async def test_it_ends_beside_a_living_cluster_which_goes_on(
    three_nodes: LocalCluster, kv: KV
) -> None:
    victim = (await followers(three_nodes))[0]
    others = ",".join(node.address for node in three_nodes.nodes if node != victim)
    async with Workload(kv, bursts=True) as work:
        three_nodes.kill(victim.name)
        shutil.rmtree(victim.data_dir)
        with pytest.raises(DataLost, match=f"then `kvorum cluster remove {victim.name}`"):
            await three_nodes.restart(victim.name)
        ran = await shell.run(
            *("node", victim.name, "--data-dir", str(victim.data_dir)),
            *("--listen", victim.address, "--join", others),
        )
        assert ran.returncode == NOT_TO_BE_RESTARTED
        assert f"{victim.name} has run before, with another data directory" in ran.stderr
        assert not victim.data_dir.exists()

        for _ in range(2):  # the second start finds the files of the first one
            await assert_it_ends(three_nodes, victim)
        await work.progress()
        assert await three_nodes.add(lambda member, lag: None) == "n4"
        assert await three_nodes.remove(victim.name)
        await work.progress()
    assert work.kinds_of_failure == {}
    names = [node.name for node in three_nodes.nodes]
    assert [one.name for one in (await leader_view(three_nodes)).members] == names
    assert (len(names), victim.name in names) == (3, False)
    await assert_nothing_lost(three_nodes, work)


async def test_with_the_one_that_lacks_the_writes_it_does_not_make_a_majority(
    three_nodes: LocalCluster, kv: KV
) -> None:
    victim, absent = await followers(three_nodes)
    leader = three_nodes.node(await three_nodes.leader())
    three_nodes.kill(absent.name)
    async with Workload(kv) as work:
        await work.progress()
    three_nodes.kill(victim.name)
    three_nodes.kill(leader.name)
    shutil.rmtree(victim.data_dir)
    await three_nodes.restart(absent.name)
    await assert_it_ends(three_nodes, victim)
    async with ClusterAdmin() as admin:
        assert (await admin.status(absent.address)).role != cluster_pb2.LEADER

    await three_nodes.restart(leader.name)
    await kv.put("k", "it goes on")
    await assert_nothing_lost(three_nodes, work)


async def test_a_leader_is_not_removed_while_the_others_alone_are_no_majority(
    three_nodes: LocalCluster, kv: KV
) -> None:
    """The leader transfers leadership first. The new leader never had contact to the dead node."""
    dead = (await followers(three_nodes))[0]
    leader = await three_nodes.leader()
    three_nodes.kill(dead.name)

    async def is_noticed() -> bool:
        return any(
            not one.active
            for one in (await leader_view(three_nodes)).members
            if one.name == dead.name
        )

    await until(is_noticed)
    ran = await shell.run("member", "remove", leader, "--target", three_nodes.target)
    assert ran.returncode == 1
    assert f"{dead.name} cannot be reached now" in ran.stderr
    assert await kv.add("k") == 1
    assert [one.kind for one in (await leader_view(three_nodes)).members] == [
        cluster_pb2.Member.VOTER
    ] * 3
