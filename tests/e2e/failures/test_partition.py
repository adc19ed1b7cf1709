"""Tests network partitions of a local cluster, which use nftables."""

import asyncio
import contextlib
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvorum
from kvorum._base.platform import system
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster import partition
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.cluster_file import NoClusterHere
from kvorum._programs.local_cluster.partition import CannotPartition, Partition
from kvorum._programs.local_cluster.rolling_restart import NotReady, rolling_restart
from kvorumpb.v1 import cluster_pb2
from tests.support.cluster import lasting_nodes as shared
from tests.support.cluster.clusters import PatientCluster
from tests.support.cluster.node_processes import nodes_of
from tests.support.cluster.workload import agreed_content, followers, until
from tests.support.command_line import kvorum as command
from tools.support import shell

pytestmark = pytest.mark.slow

FAST = ("--fsync", "off")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A cluster without nodes. Its nodes are killed and its partitions removed after the test."""
    cluster = PatientCluster(tmp_path / "cluster")
    yield cluster
    Partition(cluster.directory).heal()
    with contextlib.suppress(NoClusterHere):
        cluster.kill_all()
    assert nodes_of(tmp_path) == []


@pytest.fixture(scope="module")
def lasting_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("lasting-nodes")
    try:
        Partition(directory).check_support()
    except CannotPartition as error:
        pytest.skip(str(error))
    with shared.running_nodes(directory, *FAST) as cluster:
        yield cluster


@pytest.fixture
async def running(lasting_nodes: LocalCluster) -> LocalCluster:
    """Three running nodes without a partition."""
    await shared.repair(lasting_nodes)
    return lasting_nodes


def left_in_the_kernel(cluster: LocalCluster) -> list[str]:
    """The nftables tables and control groups of the cluster that still exist."""
    name = Partition(cluster.directory)._id
    tables = subprocess.run(["nft", "list", "tables"], capture_output=True, text=True, check=True)
    mount = partition._mount()
    assert mount is not None
    groups = [str(path) for path in mount.rglob(f"{name}*")]
    return [line for line in tables.stdout.splitlines() if name in line] + groups


def are_seated(cluster: LocalCluster) -> bool:
    """Whether the process of each node is in a control group of the partition."""
    groups = [
        Path(f"/proc/{node.process.pid}/cgroup").read_text() if node.process else ""
        for node in cluster.nodes
    ]
    return all(Partition(cluster.directory)._id in group for group in groups)


async def status_of(cluster: LocalCluster, name: str) -> cluster_pb2.GetStatusResponse:
    async with ClusterAdmin() as admin:
        return await admin.status(cluster.node(name).address)


async def elects_another_than(cluster: LocalCluster, old: str) -> None:
    async def is_so() -> bool:
        return await cluster.leader() != old

    await until(is_so)


@pytest.mark.cluster
async def test_a_leader_that_is_cut_off_is_replaced_and_comes_back(running: LocalCluster) -> None:
    old = await running.leader()
    others = [node.name for node in running.nodes if node.name != old]
    assert running.partition([old]) == others
    assert running.cut_off == [old]
    await elects_another_than(running, old)
    async with kvorum.open(running.target) as kv:
        await kv.put("k", "written by the majority")
        # Clients can still open new connections to the disconnected node.
        own = f"kvorum://{running.node(old).address}"
        before = (await status_of(running, old)).last_index
        async with kvorum.open(own, timeout=20) as alone:
            assert await alone.get("k", consistency="stale") is None
        assert running.heal() == [old]

        async def has_caught_up() -> bool:
            return (await status_of(running, old)).applied_index > before

        await until(has_caught_up)
        entry = await kv.get("k")
        assert entry is not None
    assert (await agreed_content(running)).record_count == 1
    assert left_in_the_kernel(running) == []
    assert running.heal() == []


@pytest.mark.cluster
async def test_a_node_that_is_restarted_stays_cut_off(running: LocalCluster) -> None:
    """The partition must also apply to connections that a restarted node opens."""
    victim = (await followers(running))[0].name
    running.partition([victim])
    await running.restart(victim)
    leader = await running.leader()
    await running.restart(next(n.name for n in running.nodes if n.name not in (victim, leader)))
    assert are_seated(running)
    async with kvorum.open(running.target) as kv:
        await kv.put("k", 1)
        assert (await status_of(running, victim)).leader == ""
        with pytest.raises(NotReady, match=f"{victim} is cut off: run `kvorum cluster heal`"):
            await rolling_restart(running, lambda name, is_ready: None)
        running.heal()
        await agreed_content(running)


@pytest.mark.cluster
async def test_two_of_five_are_cut_off_and_the_majority_goes_on(cluster: LocalCluster) -> None:
    try:
        Partition(cluster.directory).check_support()
    except CannotPartition as error:
        pytest.skip(str(error))
    await cluster.up(nodes=5, base_port=0, flags=FAST)
    old = await cluster.leader()
    companion = next(node.name for node in cluster.nodes if node.name != old)
    cluster.partition([old, companion])
    assert cluster.cut_off == sorted([old, companion])
    await elects_another_than(cluster, old)
    async with kvorum.open(cluster.target) as kv:
        await kv.put("k", 1)

        async def minority_hears_no_leader() -> bool:
            return [(await status_of(cluster, one)).leader for one in (old, companion)] == ["", ""]

        await until(minority_hears_no_leader)
        # A new partition replaces the first one.
        cluster.partition([companion])
        assert cluster.cut_off == [companion]
        cluster.heal()
        await agreed_content(cluster)


@pytest.mark.cluster
async def test_down_heals_whatever_became_of_who_has_cut(running: LocalCluster) -> None:
    running.partition(["n1"])
    assert len(left_in_the_kernel(running)) == 4  # a table, and a control group for each node
    await LocalCluster(running.directory).down()
    assert left_in_the_kernel(running) == []


@pytest.mark.cluster
async def test_a_cut_that_was_not_finished_is_healed(
    running: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """First the interrupted command removes its rules, then another command after a SIGKILL."""
    nft = partition._nft

    def fail(ruleset: str) -> None:
        if "dport" in ruleset:
            raise KeyboardInterrupt
        nft(ruleset)

    monkeypatch.setattr(partition, "_nft", fail)
    with pytest.raises(KeyboardInterrupt):
        running.partition(["n1"])
    assert left_in_the_kernel(running) == []
    monkeypatch.setattr(Partition, "heal", lambda self: False)
    with pytest.raises(KeyboardInterrupt):
        running.partition(["n1"])
    monkeypatch.undo()
    assert left_in_the_kernel(running) != []
    assert LocalCluster(running.directory).heal() == ["n1"]
    assert left_in_the_kernel(running) == []


async def run(*arguments: str) -> str:
    ran = await asyncio.to_thread(command, "cluster", *arguments)
    assert ran.status == 0, ran.err
    return ran.out


@pytest.mark.cluster
async def test_the_commands_say_what_they_did(
    running: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVORUM_CLUSTER_DIR", str(running.directory))
    assert await run("heal") == "there was no partition\n"
    # The partition must outlast the process that has started it.
    assert await shell.output("cluster", "partition", "n1") == (
        "n1 cannot reach n2 and n3; end the partition with `kvorum cluster heal`\n"
    )
    assert " cut off " in await run("status")
    assert '"cut_off": true' in await run("status", "--json")
    assert await run("heal") == "healed: n1 can reach the others again\n"
    assert " cut off " not in await run("status")
    refused = command("cluster", "partition", "n1", "n2", "n3")
    assert (refused.status, refused.err) == (
        1,
        "error: a partition has two sides: give at least one node, but not all\n",
    )


@pytest.mark.cluster
async def test_other_traffic_passes(running: LocalCluster) -> None:
    """Only connections between members are blocked. Clients and other programs can connect."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        running.partition(["n1"])
        for port in (running.node("n1").port, running.node("n2").port, server.getsockname()[1]):
            socket.create_connection(("127.0.0.1", port), timeout=20).close()


@pytest.mark.parametrize(
    ("missing", "message"),
    [
        ("linux", "a partition needs Linux; `kvorum cluster pause` works on all systems"),
        ("root", "only root can start a partition: use sudo"),
        ("nft", "a partition needs `nft`: install nftables"),
        ("cgroup2", "a partition needs control groups, but cgroup2 is not mounted"),
    ],
)
def test_what_is_missing_is_said(
    missing: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system, "IS_LINUX", missing != "linux")
    monkeypatch.setattr(os, "geteuid", lambda: 1000 if missing == "root" else 0)
    monkeypatch.setattr(shutil, "which", lambda name: None if missing == "nft" else name)
    if missing == "cgroup2":
        (tmp_path / "mounts").write_text("tmpfs /tmp tmpfs rw 0 0\n")
        monkeypatch.setattr(partition, "MOUNTS", tmp_path / "mounts")
    with pytest.raises(CannotPartition) as raised:
        Partition(tmp_path).cut((), ())
    assert str(raised.value) == message


@pytest.mark.cluster
async def test_a_filter_that_does_not_see_control_groups_is_no_partition(
    running: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In some containers, nftables accepts the rules, but they have no effect."""
    monkeypatch.setattr(partition, "PROBE", "pass")
    monkeypatch.setenv("KVORUM_CLUSTER_DIR", str(running.directory))
    ran = command("cluster", "partition", "n1")
    assert (ran.status, ran.out) == (1, "")
    assert ran.err == "error: nftables cannot filter by control group on this system\n"
    assert left_in_the_kernel(running) == []


@pytest.mark.cluster
async def test_a_user_cannot_start_or_heal_what_root_has_cut_off(
    running: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    running.partition(["n1"])
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setenv("KVORUM_CLUSTER_DIR", str(running.directory))
    for arguments, what in (
        (["restart", "n1"], "start a node during a partition"),
        (["heal"], "end a partition"),
        (["down"], "end a partition"),
    ):
        ran = await asyncio.to_thread(command, "cluster", *arguments)
        assert (ran.status, ran.err) == (1, f"error: only root can {what}: use sudo\n")
    assert len(nodes_of(running.directory)) == 2  # only n1 was stopped
    monkeypatch.undo()
    await running.up()
