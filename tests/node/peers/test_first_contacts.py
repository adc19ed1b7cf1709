"""A new cluster begins only when all its members have met."""

from unittest import mock

import pytest

from kvorum.errors import DataDirectoryLost
from kvorum_node.group.timing import Timing
from kvorum_node.observability.readiness import Readiness
from kvorum_node.services.peers import RaftService
from tests.support.eventually import eventually
from tests.support.node.node_group import NodeGroup

# grpc.aio has one poller per process, which does not work with a second event loop.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

FAST = Timing(tick_seconds=0.02, election_timeout_seconds=0.3)


async def start_two_empty_nodes(nodes: NodeGroup) -> None:
    """Returns when the two have tried several times to elect a leader."""
    addresses = {one.id: one.address for one in nodes.members.values()}
    for one in nodes.members.values():
        await one.stop()
    ends_wait = RaftService._ends_wait
    with mock.patch.object(
        RaftService, "_ends_wait", autospec=True, side_effect=ends_wait
    ) as votes:
        for one in (nodes[1], nodes[2]):
            one.lose_disk()
            await one.start(addresses)
        await eventually(lambda: votes.call_count >= 4)
    assert [nodes[number].node.replica.group.raft.term for number in (1, 2)] == [0, 0]
    assert "n3 must start" in Readiness(5.0).why_not(nodes[1].node)[0]


async def test_two_empty_nodes_wait_for_the_third_which_refuses_them() -> None:
    async with NodeGroup(3, timing=FAST) as nodes:
        await (await nodes.leader()).put(b"payment")
        await nodes.connected()
        await start_two_empty_nodes(nodes)
        assert not nodes[1].node.storage.known_peers.directory_of(nodes[2].id)
        await nodes[3].start(None)
        for number in (1, 2):
            assert isinstance(await nodes[number].failure(), DataDirectoryLost)


async def test_three_empty_nodes_begin_and_two_of_them_continue() -> None:
    async with NodeGroup(3, timing=FAST) as nodes:
        await start_two_empty_nodes(nodes)
        nodes[3].lose_disk()
        await nodes[3].start({one.id: one.address for one in nodes.members.values()})
        await (await nodes.leader()).put(b"a")
        await nodes.same()
        for one in nodes.members.values():
            await one.stop()
        for number in (1, 2):
            await nodes[number].start(None)
        await (await nodes.leader()).put(b"b")
