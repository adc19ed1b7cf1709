"""Tests nodes without a name, which join a running cluster automatically."""

import shutil
import signal
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
import pytest_asyncio

from kvorum import KV
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.process.server import NOT_TO_BE_RESTARTED
from kvorumpb.v1 import cluster_pb2
from tests.support.cluster.workload import Workload, assert_kept, followers, until
from tests.support.node.nameless import Nameless

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

PATIENT = """
from kvorum_node.bootstrap import auto_join
auto_join.QUERY_SECONDS *= 30
"""
"""A node with an identity starts anyway if the nodes at `join` do not answer within a second."""


type Make = Callable[..., Nameless]


@pytest_asyncio.fixture(loop_scope="session")
async def make(tmp_path: Path) -> AsyncIterator[Make]:
    made: list[Nameless] = []

    def make(join: LocalCluster | str, *, address: str = "") -> Nameless:
        node = Nameless(
            tmp_path / f"pods/{len(made)}",
            join if isinstance(join, str) else ",".join(node.address for node in join.nodes),
            address or f"127.0.0.1:{free_ports(1)[0]}",
        )
        made.append(node)
        return node

    yield make
    for node in made:
        node.kill()


@pytest_asyncio.fixture(loop_scope="session")
async def one_node(cluster: LocalCluster) -> LocalCluster:
    await cluster.up(nodes=1, base_port=0)
    return cluster


async def view(cluster: LocalCluster) -> cluster_pb2.GetStatusResponse:
    async with ClusterAdmin(node.address for node in cluster.nodes) as admin:
        await admin.find_leader()
        seen = (await admin.survey()).led_view
    return seen if seen is not None else await view(cluster)


async def at(cluster: LocalCluster, address: str) -> list[str]:
    """The names of the members with this address."""
    return [one.name for one in (await view(cluster)).members if one.address == address]


async def until_voter(cluster: LocalCluster, address: str, *, after: str = "") -> str:
    """Wait until there is a voter at the address and no change of the members. Return its name.

    Args:
        after: the name of an earlier member at this address, which must be gone.
    """
    names: list[str] = []

    async def is_voter() -> bool:
        seen = await view(cluster)
        kind = cluster_pb2.Member.VOTER
        names[:] = [one.name for one in seen.members if (one.address, one.kind) == (address, kind)]
        return bool(names) and names != [after] and not seen.members_changing

    await until(is_voter)
    return names[0]


async def test_several_join_at_once(three_nodes: LocalCluster, make: Make) -> None:
    nodes = [make(three_nodes) for _ in range(2)]
    for node in nodes:
        node.start()
    assert {await until_voter(three_nodes, node.address) for node in nodes} == {"n4", "n5"}


async def test_it_waits_where_nobody_is_and_ends_when_it_is_told_to(make: Make) -> None:
    nowhere = f"127.0.0.1:{free_ports(1)[0]}"
    node = make(f"{nowhere},no-such-host.invalid:7100")
    for number in (signal.SIGTERM, signal.SIGINT):
        node.start()
        await node.says("no node answers. To create a new cluster, run `kvorum init`")
        assert await node.end(number) == 0
        node.log_file.unlink()
    assert not node.directory.exists()


async def test_its_own_address_does_not_make_it_find_itself(make: Make) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    node = make(address, address=address)
    node.start()
    await node.says("no node answers")
    assert await node.end() == 0
    assert not node.directory.exists()


async def test_a_lost_volume_gets_a_new_name_and_the_old_one_ends(
    three_nodes: LocalCluster, kv: KV, make: Make, tmp_path: Path
) -> None:
    node = make(three_nodes)
    async with Workload(kv, bursts=True) as work:
        node.start()
        assert await until_voter(three_nodes, node.address) == "n4"
        assert "n4 joins the cluster" in node.log_file.read_text("utf-8")
        await node.end(signal.SIGKILL)
        lost = tmp_path / "pods/lost"
        node.directory.rename(lost)
        node.start()
        assert await until_voter(three_nodes, node.address, after="n4") == "n5"
        await work.progress()
    assert await at(three_nodes, node.address) == ["n5"]
    assert work.kinds_of_failure == {}
    assert await node.end() == 0

    # The lost volume is used again. Its member was removed, so the node must stop.
    old = make(three_nodes, address=node.address)
    shutil.copytree(lost, old.directory)
    for _ in range(2):
        old.start()
        assert await old.ended() == NOT_TO_BE_RESTARTED
    assert "n4 was removed from the cluster" in old.log_file.read_text("utf-8")
    assert await at(three_nodes, node.address) == ["n5"]

    # With its own volume, the node comes back as the same member, and catches up.
    node.start()
    await assert_kept([node.address, *(one.address for one in three_nodes.nodes)], work)
    assert await until_voter(three_nodes, node.address) == "n5"


async def test_members_that_were_never_started_do_not_pile_up(
    one_node: LocalCluster, make: Make
) -> None:
    """This happens if a node is added, but dies before it has created its directory."""
    node = make(one_node)
    async with ClusterAdmin([one_node.nodes[0].address]) as admin:
        assert await admin.add_member(node.address) == "n2"
    # The node is added, but cannot open its damaged log.
    (node.directory / "log").mkdir(parents=True)
    (node.directory / "log/CURRENT").write_text("nonsense")
    (node.directory / "kvorum.json.new").touch()
    for name in ("n3", "n4"):
        node.start()
        assert await node.ended() == 1
        assert await at(one_node, node.address) == [name]
    shutil.rmtree(node.directory)
    node.start()
    assert await until_voter(one_node, node.address) == "n5"
    assert len((await view(one_node)).members) == 2


async def test_a_disk_that_cannot_be_used_costs_no_name(one_node: LocalCluster, make: Make) -> None:
    node = make(one_node)
    node.directory.parent.mkdir()
    node.directory.touch()
    node.start()
    await node.says(f"the data directory {node.directory} is a file")
    assert len((await view(one_node)).members) == 1
    node.directory.unlink()  # the node retries
    assert await until_voter(one_node, node.address) == "n2"


async def test_two_processes_with_one_address_are_never_one_member(
    three_nodes: LocalCluster, make: Make
) -> None:
    first = make(three_nodes)
    first.start()
    assert await until_voter(three_nodes, first.address) == "n4"
    second = make(three_nodes, address=first.address)
    second.start()
    await second.says("is the address of n4, and n4 answers")
    assert await at(three_nodes, first.address) == ["n4"]
    assert not second.directory.exists()
    await first.end(signal.SIGKILL)
    assert await until_voter(three_nodes, first.address, after="n4") == "n5"
    assert await at(three_nodes, first.address) == ["n5"]


async def test_without_a_majority_nobody_is_replaced(
    three_nodes: LocalCluster, kv: KV, make: Make
) -> None:
    """One of three voters has lost its volume, and another one is down."""
    node = make(three_nodes)
    node.start()
    await until_voter(three_nodes, node.address)
    gone, away = await followers(three_nodes)
    await three_nodes.remove(gone.name)
    three_nodes.kill(away.name)
    await node.end(signal.SIGKILL)
    shutil.rmtree(node.directory)
    node.start()
    await node.says("no node leads")
    assert not node.directory.exists()
    await three_nodes.restart(away.name)
    assert await until_voter(three_nodes, node.address, after="n4") == "n5"
    assert len((await view(three_nodes)).members) == 3
    assert await kv.add("k") == 1


async def test_a_directory_of_another_cluster_is_refused(
    three_nodes: LocalCluster, make: Make, tmp_path: Path
) -> None:
    other = LocalCluster(tmp_path / "other")
    try:
        await other.up(nodes=1, base_port=0)
        node = make(other.nodes[0].address)
        node.start()
        await until_voter(other, node.address)
        assert await node.end() == 0
        node.join = three_nodes.nodes[0].address
        node.start(before=PATIENT)
        assert await node.ended() == NOT_TO_BE_RESTARTED
        assert "but the nodes at join belong to another cluster" in node.log_file.read_text("utf-8")
        assert [one.name for one in (await view(three_nodes)).members] == ["n1", "n2", "n3"]

        both = make(f"{other.nodes[0].address},{three_nodes.nodes[0].address}")
        both.start()
        await both.says("the nodes belong to different clusters")
        assert not both.directory.exists()
        assert await both.end() == 0
    finally:
        other.kill_all()
