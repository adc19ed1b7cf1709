"""A node on a copied data directory leaves the original alone, and a node behind a proxy starts."""

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import patch

import pytest

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import DataDirectoryMismatch, MembershipChangeRefused
from kvorum_node.bootstrap.addresses import set_addresses
from kvorum_node.config import NodeConfig
from kvorum_node.node import Node
from kvorum_node.peers import transport
from kvorum_node.process.server import serve
from kvorum_node.raft.types import NodeId
from kvorumpb.v1.kv_pb2 import PutRequest
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.served import config_at, failure, serving, until_serving
from tools.support.port_forwards import Link

pytestmark = [pytest.mark.slow, pytest.mark.disk, pytest.mark.asyncio(loop_scope="session")]


def store(node: NodeConfig) -> kvorum.KV:
    return kvorum.open(f"kvorum://{node.listen}", timeout=DEADLINE_SECONDS)


async def stopped_cluster(directory: Path, ports: list[int]) -> list[NodeConfig]:
    cluster = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}
    nodes = [
        config_at(directory / name, port, name=name, cluster=cluster)
        for name, port in zip(cluster, ports, strict=True)
    ]
    async with AsyncExitStack() as running:
        for node in nodes:
            await running.enter_async_context(serving(node))
        async with store(nodes[0]) as kv:
            await kv.put("price", 1)
    return nodes


def copy_of(node: NodeConfig, port: int) -> NodeConfig:
    return config_at(
        shutil.copytree(node.data_dir, node.data_dir.with_name("copy")), port, cluster={}
    )


async def test_a_copy_never_serves_beside_the_original(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "_PROBE_SECONDS", DEADLINE_SECONDS)
    port, *ports = free_ports(3)
    n1, n2 = await stopped_cluster(tmp_path, ports)
    copy = copy_of(n1, port)
    async with serving(n2), serving(copy) as (client, running):
        with patch.object(Node, "admit") as admit:
            await eventually(lambda: "may be a copy" in caplog.text)
            refusal = await failure(client.kv(PutRequest(key=b"price")))
            assert "may be a copy" in (refusal.details() or "")
        admit.assert_not_called()
        async with serving(n1), asyncio.timeout(DEADLINE_SECONDS):
            with pytest.raises(DataDirectoryMismatch, match=r"is a copy.*member set-address"):
                await running
            with pytest.raises(DataDirectoryMismatch, match=f"already runs at {n1.listen}"):
                await serve(copy.model_copy(update={"advertise": n1.listen}))
            set_addresses(copy.data_dir, {NodeId(1): copy.listen})
            with pytest.raises(DataDirectoryMismatch, match=f"already runs at {n1.listen}"):
                await serve(copy)


async def test_the_copy_of_a_single_node_keeps_its_clients(tmp_path: Path) -> None:
    port, *ports = free_ports(2)
    [n1] = await stopped_cluster(tmp_path, ports)
    copy = copy_of(n1, port)
    async with serving(copy) as (client, _):
        await until_serving(client)
        async with serving(n1), store(n1) as original, store(copy) as kv:
            await original.put("price", 2)
            await kv.put("price", 999)
            assert (await original.get("price")).value == 2
        async with ClusterAdmin([copy.listen]) as admin:
            with pytest.raises(MembershipChangeRefused, match="set-address"):
                await admin.join(n1.listen)


@pytest.mark.parametrize("reaches", ["itself", "its peer"])
async def test_nodes_behind_port_forwards_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reaches: str
) -> None:
    async def limited(node: Node, member: NodeId, address: str) -> str | None:
        is_open = (member == node.id) == (reaches == "itself")
        return await probe(node, member, address) if is_open else None

    probe, ports = Node.probe, free_ports(4)
    monkeypatch.setattr(Node, "probe", limited)
    nodes = await stopped_cluster(tmp_path, ports[:2])
    async with AsyncExitStack() as running:
        for node, public, private in zip(nodes, ports[:2], ports[2:], strict=True):
            await running.enter_async_context(Link(public, private))
            hidden = config_at(node.data_dir, private, name=node.name, cluster={})
            await running.enter_async_context(serving(hidden))
        async with store(nodes[0]) as kv:
            assert (await kv.get("price")).value == 1


async def test_an_old_copy_of_the_only_voter_asks_the_nodes_at_join(tmp_path: Path) -> None:
    one, two = free_ports(2)
    [n1] = await stopped_cluster(tmp_path, [one])
    join = [n1.listen, f"127.0.0.1:{two}"]
    old = config_at(shutil.copytree(n1.data_dir, tmp_path / "old"), one, cluster={}, join=join)
    current = config_at(n1.data_dir, one, cluster={}, join=join)
    n2 = config_at(tmp_path / "n2", two, name="", cluster={}, join=join)
    async with AsyncExitStack() as second:
        async with serving(current):  # Nobody answers yet.
            client, _ = await second.enter_async_context(serving(n2))
            await until_serving(client)
        with pytest.raises(DataDirectoryMismatch, match=r"is an old copy.*n2 has a newer state"):
            await asyncio.wait_for(serve(old), DEADLINE_SECONDS)
        async with serving(current), store(current) as kv:
            assert await kv.get_value("price") == 1


async def test_the_only_voter_starts_beside_its_learner(tmp_path: Path) -> None:
    one, two = free_ports(2)
    [n1] = await stopped_cluster(tmp_path, [one])
    n2 = config_at(tmp_path / "n2", two, name="n2", cluster={}, join=[n1.listen])
    async with AsyncExitStack() as second:
        async with serving(n1), ClusterAdmin([n1.listen]) as admin:
            await admin.add_member(n2.listen, learner=True)
            client, _ = await second.enter_async_context(serving(n2))
            await until_serving(client)
        async with serving(n1), store(n1) as kv:
            assert await kv.add("price") == 2
