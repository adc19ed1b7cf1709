"""Tests rolling restarts: each node is restarted once, the leader last, and no write fails."""

from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest import mock

import pytest

import kvorum
from kvorum._programs.local_cluster import rolling_restart as module
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.local_node import LocalNode, NodeReport
from kvorum._programs.local_cluster.processes import ProcessState
from kvorum._programs.local_cluster.rolling_restart import NotReady, rolling_restart
from kvorum._programs.monitoring import placement
from kvorumpb.v1 import cluster_pb2
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.cluster.workload import Workload, assert_nothing_lost, running
from tests.support.transfers import refused, sending

pytestmark = pytest.mark.slow


@pytest.mark.cluster
@pytest.mark.parametrize("nodes", [3, 5])
async def test_no_write_fails_while_every_node_is_restarted(
    empty_cluster: LocalCluster, nodes: int
) -> None:
    cluster = empty_cluster
    await cluster.up(nodes=nodes, base_port=0, flags=LASTING_LEADER)
    before = {node.name: node.process for node in cluster.nodes}
    leader = await cluster.leader()
    order: list[str] = []

    def report(name: str, is_ready: bool) -> None:
        assert len(running(cluster)) == nodes
        order.append(name)

    async with (
        kvorum.open(cluster.target, timeout=30) as kv,
        Workload(kv, writers=8) as workload,
    ):
        await rolling_restart(cluster, report)
        await workload.progress()
    assert workload.kinds_of_failure == {}
    assert order == [name for name in order[::2] for _ in range(2)]
    assert sorted(order[::2]) == sorted(before)
    assert order[-1] == leader
    after = {node.name: node.process for node in cluster.nodes}
    assert all(after[name] != process for name, process in before.items())
    async with kvorum.open(cluster.target) as kv:
        workload.kv = kv
        await assert_nothing_lost(cluster, workload)


@pytest.mark.cluster
async def test_a_node_of_its_own_is_restarted_too(empty_cluster: LocalCluster) -> None:
    await empty_cluster.up(nodes=1, base_port=0)
    before = empty_cluster.node("n1").process
    await rolling_restart(empty_cluster, lambda name, is_ready: None)
    assert empty_cluster.node("n1").process != before


@dataclass
class FakeCluster:
    """A local cluster with defined reports, which records the restarts."""

    reports: list[NodeReport]
    restarted: list[str] = field(default_factory=list)
    asked: int = 0
    leaders: dict[str, str] = field(default_factory=dict)
    """The new leader after the restart of a node, by the name of this node."""
    cut_off: tuple[str, ...] = ()
    directory: Path = Path("no cluster")

    @property
    def nodes(self) -> list[LocalNode]:
        return [report.node for report in self.reports]

    async def status(self) -> list[NodeReport]:
        self.asked += 1
        return self.reports

    async def restart(self, name: str) -> None:
        self.restarted.append(name)
        if name in self.leaders:
            self.reports = reports_of(len(self.reports), self.leaders[name])


@pytest.fixture(autouse=True)
def fake_nodes_have_no_namespaces(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not request.node.get_closest_marker("cluster"):
        monkeypatch.setattr(placement, "overview", mock.AsyncMock(return_value=None))


def reports_of(count: int, leader: str) -> list[NodeReport]:
    names = [f"n{number}" for number in range(1, count + 1)]
    return [
        NodeReport(
            LocalNode(name, "127.0.0.1:1", "127.0.0.1:2", Path(name), Path(name), None),
            ProcessState.RUNNING,
            cluster_pb2.GetStatusResponse(
                name=name,
                role=cluster_pb2.LEADER if name == leader else cluster_pb2.FOLLOWER,
                term=1,
                leader=leader,
                commit_index=7,
                applied_index=7,
            ),
        )
        for name in names
    ]


async def roll(cluster: FakeCluster) -> None:
    await rolling_restart(cast("LocalCluster", cluster), lambda name, is_ready: None)


async def test_the_leader_comes_last_whoever_it_is_by_then() -> None:
    cluster = FakeCluster(reports_of(3, "n1"))
    await roll(cluster)
    assert cluster.restarted == ["n2", "n3", "n1"]
    cluster = FakeCluster(reports_of(3, "n1"), leaders={"n2": "n3"})
    await roll(cluster)
    assert cluster.restarted == ["n2", "n1", "n3"]
    cluster = FakeCluster(reports_of(3, "n1"), leaders={"n3": "n2"})
    await roll(cluster)
    assert cluster.restarted == ["n2", "n3", "n1"]


@pytest.mark.parametrize(
    ("state", "command"),
    [(ProcessState.DEAD, "restart"), (ProcessState.PAUSED, "resume")],
)
async def test_nothing_is_restarted_while_another_node_is_down(
    state: ProcessState, command: str
) -> None:
    reports = reports_of(3, "n1")
    cluster = FakeCluster([*reports[:2], replace(reports[2], state=state, status=None)])
    with pytest.raises(NotReady, match=f"n3 is {state.value}.*`kvorum cluster {command} n3`"):
        await roll(cluster)
    assert cluster.restarted == []


async def test_nothing_is_restarted_while_a_node_is_cut_off() -> None:
    cluster = FakeCluster(reports_of(3, "n1"), cut_off=("n2",))
    with pytest.raises(NotReady, match="n2 is cut off"):
        await roll(cluster)
    assert cluster.restarted == []


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"applied_index": 6}, "n2 has applied 6 of 7 entries"),
        ({"leader": ""}, "n2 has no leader"),
        ({"leader": "n3"}, "n2 follows n3, not n1"),
    ],
)
async def test_a_node_that_does_not_catch_up_is_named(
    change: dict[str, int | str], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "READY_SECONDS", 0.2)
    cluster = FakeCluster(reports_of(3, "n1"))
    status = cluster.reports[1].status
    assert status is not None
    for name, value in change.items():
        setattr(status, name, value)
    with pytest.raises(NotReady, match=message):
        await roll(cluster)
    assert cluster.restarted == []
    assert cluster.asked > 1


async def test_a_cluster_without_a_leader_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "READY_SECONDS", 0.2)
    cluster = FakeCluster(reports_of(3, "nobody"))
    with pytest.raises(NotReady, match="there is no leader"):
        await roll(cluster)
    assert cluster.restarted == []


@pytest.mark.parametrize("progress", ["transfer", "log", "none"])
async def test_a_node_is_waited_for_while_it_makes_progress(
    progress: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each look at the clock takes a second, and n2 needs 1,000 rounds."""
    clock = SimpleNamespace(time=count().__next__)
    fake = SimpleNamespace(get_running_loop=lambda: clock, sleep=mock.AsyncMock())
    monkeypatch.setattr(module, "asyncio", fake)
    cluster, rounds = FakeCluster([]), count()

    async def status() -> list[NodeReport]:
        reports, done = reports_of(2, "n1"), next(rounds)
        leader, behind = (cast("cluster_pb2.GetStatusResponse", one.status) for one in reports)
        leader.commit_index = leader.applied_index = 1000
        behind.applied_index = done if progress == "log" or done >= 1000 else 0
        if progress != "log":
            leader.transfers.append(sending() if progress == "transfer" else refused(member="n2"))
        return reports

    monkeypatch.setattr(cluster, "status", status)
    waiting = module.wait_until_ready(cast("LocalCluster", cluster))
    if progress == "none":
        with pytest.raises(NotReady, match=r"after 120 s: n2 cannot catch up .* Enlarge the disk"):
            await waiting
        assert next(rounds) == 120
    else:
        assert await waiting == "n1"
