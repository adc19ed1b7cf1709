"""Reads on the followers of a real cluster."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.node import Node
from kvorum_node.process.server import serve
from kvorum_node.requests import spreading
from kvorumpb.v1.cluster_pb2 import GetStatusRequest
from kvorumpb.v1.kv_pb2 import GetRequest, PutRequest
from tests.support.client.backends import follower_in_use
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.served import config_at
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


async def test_a_follower_answers_unary_reads_with_the_newest_write(
    three_nodes: LocalCluster,
) -> None:
    name = await three_nodes.leader()
    other = next(node for node in three_nodes.nodes if node.name != name)
    async with (
        WireClient(three_nodes.node(name).address) as leader,
        WireClient(other.address) as follower,
    ):
        before = (await leader.cluster(GetStatusRequest())).activity.reads
        for number in range(20):
            await leader.kv(PutRequest(key=b"k", value=b"%d" % number))
            reads = [follower.kv(GetRequest(key=b"k")) for _ in range(10)]
            assert {one.record.value for one in await asyncio.gather(*reads)} == {b"%d" % number}
        # On a busy machine, the follower may leave some reads to the leader.
        assert (await leader.cluster(GetStatusRequest())).activity.reads - before < 200


async def test_a_busy_leader_names_its_followers(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(spreading, "WINDOW_SECONDS", 0.01)
    monkeypatch.setattr(spreading, "FEW_SESSIONS", 0)
    monkeypatch.setattr(spreading, "BUSY_LOAD", 0)
    # The nodes share a thread here, and would report the same load.
    monkeypatch.setattr(
        Node, "load", lambda node, member: node.reports.load(member) if member == node.id else -1
    )
    ports = free_ports(3)
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}
    async with AsyncExitStack() as stack:
        configs = [
            config_at(tmp_path / name, port, name=name, cluster=members)
            for name, port in zip(members, ports, strict=True)
        ]
        nodes = [asyncio.create_task(serve(config)) for config in configs]
        stack.push_async_callback(asyncio.wait, nodes)
        for node in nodes:
            stack.callback(node.cancel)
        target = f"kvorum://{','.join(members.values())}"
        kv = await stack.enter_async_context(kvorum.open(target, timeout=DEADLINE_SECONDS))
        revision = await kv.put("k", 1)
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not follower_in_use(kv):
                await kv.get("k")
        assert (await kv.get("k")).revision == revision
        assert await kv.put("k", 2) == revision + 1
