"""Real nodes whose fsyncs are slow, or never end."""

import asyncio
import json
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support import command_line
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.cluster.slow_disks import slow_disks
from tests.support.cluster.workload import Workload, let_lead, until
from tools.support.plain_http import Answer, ask_now
from tools.support.slow_disk import HANG, SlowDisk

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@dataclass
class Nodes:
    cluster: LocalCluster
    disks: dict[str, SlowDisk]

    async def run(self, *words: str) -> command_line.Ran:
        return await asyncio.to_thread(command_line.kvorum, *words, "-t", self.cluster.target)

    async def status(self, *options: str) -> str:
        return (await self.run("status", "--timeout", "15", *options)).out

    async def http(self, name: str, path: str) -> Answer:
        return await asyncio.to_thread(ask_now, self.cluster.node(name).admin, path)

    async def wait_for_n1(self, *, leads: bool, problems: list[str]) -> None:
        async def is_reached() -> bool:
            status: Any = json.loads(await self.status("--json"))
            found = [one for node in status["nodes"] for one in node["found_problems"] or ()]
            leaders = [node["leaders"] for node in status.get("namespaces", {}).get("nodes", ())]
            kinds = [one["kind"] for one in found if one["node"] == "n1" and "disk" in one["kind"]]
            return sum(leaders) == 4 and bool(leaders[0]) == leads and kinds == problems

        await until(is_reached)

    def elections_of_n1(self) -> int:
        return sum(line.endswith(" leads") for line in self.cluster.log_tail("n1", 10_000))


@pytest.fixture
async def nodes(
    empty_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Nodes:
    """Three nodes. n1 leads `default`, and is the preferred leader of one partition of `app`."""
    disks = slow_disks(monkeypatch, tmp_path)
    await empty_cluster.up(base_port=0, flags=LASTING_LEADER)
    async with kvorum.open(empty_cluster.target, timeout=60) as kv:
        await kv.namespaces.create("app", partitions=3)
    await let_lead(empty_cluster, "n1")
    return Nodes(empty_cluster, disks)


async def test_a_slow_node_leads_nothing_until_it_has_recovered(nodes: Nodes) -> None:
    async with kvorum.open(nodes.cluster.target, timeout=60) as kv, Workload(kv, writers=1) as load:
        nodes.disks["n1"].set_delay(0.4)
        await nodes.wait_for_n1(leads=False, problems=["slow_disk"])
    assert load.failures == []
    assert "slow_disk: the disk of n1" in await nodes.status()
    metrics = await nodes.http("n1", "/metrics")
    assert 'kvorum_server_problems{kind="slow_disk",member="n1"} 1.0' in metrics.lines

    elections = nodes.elections_of_n1()
    await asyncio.sleep(12)  # A healthy node would get its partition back after ten seconds.
    assert nodes.elections_of_n1() == elections > 0

    nodes.disks["n1"].set_delay(0)
    await nodes.wait_for_n1(leads=True, problems=[])


async def test_a_node_whose_disk_stalls_repeatedly_hands_over(nodes: Nodes) -> None:
    async def stall_repeatedly() -> None:
        for delay in cycle((HANG, 0)):
            nodes.disks["n1"].set_delay(delay)
            await asyncio.sleep(2)

    async with kvorum.open(nodes.cluster.target, timeout=60) as kv, Workload(kv, writers=1) as load:
        stalls = asyncio.create_task(stall_repeatedly())
        try:
            await nodes.wait_for_n1(leads=False, problems=["slow_disk"])
        finally:
            stalls.cancel()
            nodes.disks["n1"].set_delay(0)
    assert load.failures == []


async def test_no_leader_moves_if_all_disks_are_slow(nodes: Nodes) -> None:
    for disk in nodes.disks.values():
        disk.set_delay(0.3)
    async with kvorum.open(nodes.cluster.target, timeout=60) as kv:
        for number in range(30):
            await kv.put("key", number)
    assert await nodes.cluster.leader() == "n1"
    assert "slow_disk" not in await nodes.status()


async def test_an_idle_cluster_does_not_rely_on_a_node_whose_disk_hangs(nodes: Nodes) -> None:
    nodes.disks["n1"].set_delay(HANG)
    await nodes.wait_for_n1(leads=False, problems=["hung_disk"])
    assert (
        "default needs n2 for its majority, without n1"
        in (await nodes.http("n2", "/stoppable")).body
    )
    assert (await nodes.http("n1", "/stoppable")).status == 200
    assert "too few replicas" in await nodes.status()
    assert any("the disk of n1 hangs" in line for line in nodes.cluster.log_tail("n1", 100))

    nodes.disks["n1"].set_delay(0)
    await nodes.wait_for_n1(leads=True, problems=[])
    assert (await nodes.http("n2", "/stoppable")).status == 200


async def test_an_operator_moves_leaders(nodes: Nodes) -> None:
    async def move(*words: str) -> str:
        ran = await nodes.run("member", "move-leader", *words)
        return ran.err if ran.status else ran.out

    assert await move("n2") == await move("n2") == "n2 leads default\n"
    for name in ("n1", "n3"):
        assert await move(name, "--namespace", "app/1") == f"{name} leads app/1\n"
    assert await nodes.cluster.leader() == "n2"
    assert await move() in ("n1 leads default\n", "n3 leads default\n")
    assert "n9 is not another voter" in await move("n9")
    assert "app/0" in await move("n1", "--namespace", "app")
