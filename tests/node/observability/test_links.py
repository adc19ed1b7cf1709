"""Tests a follower that gets heartbeats, but no entries. See e2e/failures/test_bad_links.py."""

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.config import NodeConfig
from kvorum_node.observability import links, probes
from kvorum_node.peers.transport import Transport
from kvorum_node.raft.messages import AppendEntries, Message
from kvorum_node.raft.types import GroupId, node_name
from kvorumpb.v1.watch_pb2 import WatchRequest
from tests.support.cluster.workload import until
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import NodeGroup
from tests.support.node.served import serving
from tools.support.port_forwards import unreachable
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.disk]


@pytest.fixture
def starved(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The names of the nodes that get no entries."""
    names: set[str] = set()
    send = Transport.send

    def send_some(
        self: Transport, group: GroupId, messages: Iterable[Message], **how: bool
    ) -> None:
        for one in messages:
            if not (isinstance(one, AppendEntries) and node_name(one.recipient) in names):
                send(self, group, [one], **how)

    monkeypatch.setattr(Transport, "send", send_some)
    return names


async def test_watches_leave_a_lagging_node_even_if_the_client_reaches_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, starved: set[str]
) -> None:
    monkeypatch.setattr(probes, "BEHIND_ELECTION_TIMEOUTS", 0)
    monkeypatch.setattr(probes, "MIN_BEHIND_SECONDS", 2)
    monkeypatch.setattr(links, "CHECK_SECONDS", 0.1)
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    configs = [
        NodeConfig.model_validate(
            {"name": name, "data_dir": tmp_path / name, "listen": address, "cluster": members}
            | {"election_timeout_ms": 4000}
        )
        for name, address in members.items()
    ]
    async with AsyncExitStack() as stack, asyncio.timeout(DEADLINE_SECONDS):
        await asyncio.gather(*(stack.enter_async_context(serving(one)) for one in configs))
        admin = await stack.enter_async_context(ClusterAdmin(members.values()))
        leader = await admin.find_leader()
        name, address = next(member for member in members.items() if member[1] != leader)
        stack.enter_context(unreachable({*members.values()} - {address}))
        kv = await stack.enter_async_context(kvorum.open(f"kvorum://{address}"))

        async with kv.watch("key") as watch:
            starved.add(name)
            revision = await kv.put("key", 1)
            assert (await anext(watch)).revision == revision
            async with kv.watch("key", since=revision - 1) as new:
                status = await admin.status(address)
                assert (await anext(new)).revision == revision
        assert [(one.kind, one.node) for one in status.problems] == [("lagging", name)]
        assert "catching up" in status.problems[0].message
        assert status.watches == 0

        async def has_recovered() -> bool:
            return not (await admin.status(address)).problems

        starved.clear()
        await until(has_recovered)
        async with kv.watch("key"):
            assert (await admin.status(address)).watches == 1


async def test_watches_stay_if_their_client_has_not_asked_for_redirects() -> None:
    """Such a client may begin its watch again on the same node, or not expect NOT_LEADER."""
    async with NodeGroup(3) as group:
        leader = await group.leader()
        follower = next(one for one in group.members.values() if one is not leader)
        await eventually(follower.node.replica.hears_leader)
        async with WireClient(follower.address) as client:
            stream = client.watch()
            for number in (1, 2):  # before and after the node begins to refuse watches
                begin = {"watch_id": number, "progress_interval_ms": 3_600_000}
                await stream.write(WatchRequest(begin=begin))
                assert (await stream.read()).updates[0].HasField("begun")
                follower.node.replica.watches.refuse(kvorum.errors.NoLeader("it lags"))
            async with kvorum.open(f"kvorum://{leader.address}") as kv:
                await kv.put("key", 1)
            updates = list((await stream.read()).updates)
            if len(updates) == 1:
                updates += (await stream.read()).updates
            assert [update.WhichOneof("update") for update in updates] == ["changes"] * 2
            stream.cancel()


async def test_a_node_without_a_leader_does_not_count_as_lagging() -> None:
    async with NodeGroup(3) as group:
        await asyncio.gather(group[2].stop(), group[3].stop())
        await eventually(lambda: not group[1].node.replica.hears_leader())
        monitor = links.LinkMonitor(group[1].node, behind_seconds=0.001)
        for _ in range(2 * links.LAG_CHECKS):
            monitor.check()
        assert list(group[1].node.problems) == []


async def test_watches_leave_a_damaged_follower_but_not_a_damaged_leader() -> None:
    async with NodeGroup(3) as group, ClusterAdmin([group[1].address]) as admin:
        leader = await group.leader()
        for member in group.members.values():
            await eventually(member.node.replica.hears_leader)
        for member in group.members.values():
            member.node.replica.group.state.mark_damaged(is_lasting=False)
            links.LinkMonitor(member.node, behind_seconds=60).check()
        follower = next(one for one in group.members.values() if one is not leader)
        # With `since`, the client makes no call, so the leader cannot invite the watch.
        async with kvorum.open(f"kvorum://{follower.address}") as kv, kv.watch("key", since=0):
            assert (await admin.status(leader.address)).watches == 1
