"""Tests that the leadership is only transferred to a voter that has applied its log."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, patch

import pytest

from kvorum.errors import ShuttingDown
from kvorum_node.group.group import Group
from kvorum_node.peers.client import PeerClient
from kvorum_node.raft.types import GroupId
from tests.support.eventually import eventually
from tests.support.node.moves import pause_moves
from tests.support.node.node_group import NEWEST, NodeGroup
from tools.support.commands import entry, put, transaction

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = pytest.mark.asyncio(loop_scope="session")


@asynccontextmanager
async def behind(follower: Group, leader: Group) -> AsyncIterator[None]:
    """Let the follower store the whole log, but not apply its last entry."""
    with patch.object(follower.machine, "apply_run", lambda *_: None):
        await leader.submit(entry(1, transaction(put(b"k"))).data, 1, deadline=math.inf)
        await eventually(lambda: follower.raft.log.committed == leader.raft.log.last_index)
        yield


@pytest.mark.slow
async def test_the_leader_serves_while_a_requested_transfer_waits_for_its_target() -> None:
    async with NodeGroup(3) as nodes:
        leader, target = await nodes.leader(), (await nodes.followers())[0]
        replica = leader.node.replica
        async with behind(target.node.replica.group, replica.group):
            patient = asyncio.create_task(replica.transfer_leadership(target.id, patience=60))
            attempt = asyncio.create_task(replica.group.succession.attempt([target.id]))
            while not attempt.done():
                await leader.put(b"k")
            assert (await attempt, patient.done()) == (None, False)
        assert await patient == target.id


@pytest.mark.slow
async def test_a_requested_transfer_happens_when_its_patience_ends() -> None:
    async with NodeGroup(3) as nodes:
        replica, target = (await nodes.leader()).node.replica, (await nodes.followers())[0]
        async with behind(target.node.replica.group, replica.group):
            assert await replica.transfer_leadership(target.id) == target.id


@pytest.mark.slow
async def test_a_shutdown_skips_the_follower_that_is_behind() -> None:
    async with NodeGroup(3, report=NEWEST) as nodes:
        shop = GroupId((await nodes.create("shop")).id)
        await pause_moves(nodes, paused=True)
        all_nodes = [member.node for member in nodes.members.values()]
        await eventually(lambda: all(shop in node.replicas for node in all_nodes))
        groups = {node.replicas[shop].group: node for node in all_nodes}
        await eventually(lambda: all(group.machine.applied for group in groups))
        slow, sound, leader = sorted(groups, key=lambda group: group.leads)
        async with behind(slow, leader):
            await groups[leader].mover.hand_over(patience=60)
            assert sound.leads


async def test_a_transfer_succeeds_if_the_status_of_its_target_is_unavailable() -> None:
    async with NodeGroup(3) as nodes:
        leader, target = await nodes.leader(), (await nodes.followers())[0]
        with patch.object(PeerClient, "status", AsyncMock(side_effect=ShuttingDown("closed"))):
            assert await leader.node.replica.transfer_leadership(target.id) == target.id
