"""Tests a lane whose recipient is behind. There is no connection in the other direction."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import pytest

from kvorum_node.peers import transport
from kvorum_node.peers.flow_control import PeerWindow
from kvorum_node.peers.transport import Transport
from kvorum_node.raft.messages import Message
from kvorum_node.raft.types import GroupId, NodeId
from kvorum_node.services import peers
from kvorum_node.services.errors import Context
from kvorum_node.storage.data_directory import Identity
from kvorum_node.storage.known_peers import KnownPeers
from kvorumpb.v1.raft_pb2 import PeerMessage
from tests.support.eventually import eventually
from tests.support.node.node_group import Member, NodeGroup
from tests.support.raft.raft_messages import heartbeat, request_vote, timeout_now, vote

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = pytest.mark.asyncio(loop_scope="session")

UNKNOWN_GROUP = GroupId(99)
N2 = NodeId(2)


@pytest.fixture(autouse=True)
def _all_messages_are_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "clock", count(step=1000).__next__)


class Sender:
    def __init__(self, recipient: Member) -> None:
        self.recipient = recipient
        self.transport = Transport(
            Identity("test", N2, "d2"), KnownPeers(), unreachable=print, must_stop=print
        )
        self.transport.set_members({recipient.id: recipient.address})
        self.lane = self.transport._lanes[recipient.id, False]
        self.gets_windows = asyncio.Event()
        self.written: list[int] = []
        """The number of Raft messages in each write."""

    async def send(self, *messages: Message) -> None:
        for message in messages:
            self.transport.send(UNKNOWN_GROUP, [message])
            self.transport.flush()
            await eventually(lambda: not (self.lane._queue and self.lane._window.is_open))


@asynccontextmanager
async def collecting(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Sender]:
    """A sender that has used up its first window, and has collected three heartbeats."""
    respond, responses = peers._respond, count()

    async def respond_later(context: Context, window: PeerWindow) -> None:
        if window.messages and next(responses):
            await sender.gets_windows.wait()
        await respond(context, window)

    def serialize(_: object, message: PeerMessage) -> bytes:
        if message.messages:
            sender.written.append(len(message.messages))
        return message.SerializeToString()

    monkeypatch.setattr(peers, "_respond", respond_later)
    monkeypatch.setattr(transport, "_serialize", serialize)
    async with NodeGroup(1) as nodes:
        sender = Sender(nodes[1])
        sender.transport.start()
        try:
            await eventually(lambda: sender.lane.is_connected)
            await sender.send(*[heartbeat(1)] * 2)
            await eventually(lambda: sender.lane._window._is_new)
            await sender.send(*[heartbeat(1)] * 5)
            await eventually(lambda: not sender.lane._has_work.is_set())
            assert sender.written == [1] * 4
            sender.written.clear()
            yield sender
        finally:
            sender.gets_windows.set()
            await sender.transport.stop()


async def test_collected_messages_leave_together(monkeypatch: pytest.MonkeyPatch) -> None:
    async with collecting(monkeypatch) as sender:
        sender.gets_windows.set()
        await eventually(lambda: sender.written == [3])


async def test_an_election_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async with collecting(monkeypatch) as sender:
        await sender.send(request_vote(2), vote(2), timeout_now(2))
        await eventually(lambda: sender.written == [4, 1, 1])


async def test_collecting_is_bounded_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with collecting(monkeypatch) as sender:
        await sender.send(*[heartbeat(1)] * (5 * 256 - 3))
        await eventually(lambda: sender.written == [256] * 5)


async def test_a_stopping_lane_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async with collecting(monkeypatch) as sender:
        await sender.transport.stop()
        assert sender.written == [3]


async def test_a_restarted_peer_has_no_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    async with collecting(monkeypatch) as sender:
        await sender.recipient.stop()
        await eventually(lambda: not sender.lane.is_connected)
        await sender.recipient.start(None)

        def has_written() -> bool:
            sender.transport.send(UNKNOWN_GROUP, [heartbeat(1)])
            sender.transport.flush()
            return bool(sender.written)

        await eventually(has_written)


async def test_a_cluster_works_with_the_smallest_windows() -> None:
    async with NodeGroup(3) as nodes:
        leader = await nodes.leader()
        await leader.fill(400)
        await nodes.same()
