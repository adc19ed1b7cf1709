"""Tests the lanes to the peers: their limits, and new connections after every kind of failure."""

import asyncio
import gc
import socket
import weakref
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

import grpc
import grpc.aio
import pytest

from kvorum import limits
from kvorum._base.network import channels
from kvorum._base.protocol.status import to_status
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import DataDirectoryLost, KvorumError, RemovedFromCluster
from kvorum_node.group.snapshots.stream import CannotStore, Chunk, Header
from kvorum_node.peers import transport, wire
from kvorum_node.peers.transport import Transport
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.messages import Heartbeat, Message
from kvorum_node.raft.types import GroupId, Index, NodeId, Position, Term
from kvorum_node.services.kv import abort
from kvorum_node.storage.data_directory import Identity
from kvorum_node.storage.known_peers import KnownPeers
from kvorumpb.v1 import raft_pb2
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import is_connected
from tests.support.raft.raft_messages import append, entries, heartbeat

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = pytest.mark.asyncio(loop_scope="session")

GROUP = GroupId(1)
N1, N2 = NodeId(1), NodeId(2)


class Peer:
    """n2: a server that records its messages, and ends streams as the test requests."""

    def __init__(self, port: int) -> None:
        self.address = f"127.0.0.1:{port}"
        self.hellos: list[raft_pb2.PeerHello] = []
        self.heard: list[Message] = []
        self.connections: dict[str, set[str]] = {}
        """The addresses from which each kind of message came."""
        self.streams = 0
        self.notices = 0
        self.ends_with: grpc.StatusCode | None = None
        """The status that ends a stream after its first message; None: the stream continues."""
        self.refuses_with: KvorumError | None = None
        """The error that answers a hello; None: the stream continues."""
        self.stop_requests: list[KvorumError] = []
        """The errors with which the transport has requested the end of its node."""
        self.reading_appends = asyncio.Event()
        self.reading_appends.set()
        self._server: grpc.aio.Server | None = None

    async def start(self) -> None:
        self._server = grpc.aio.server(
            options=[
                ("grpc.so_reuseport", 0),
                ("grpc.max_receive_message_length", limits.MAX_MESSAGE_BYTES),
            ]
        )
        handler: grpc.RpcMethodHandler[raft_pb2.PeerMessage, raft_pb2.PeerStreamClosed]
        handler = grpc.stream_unary_rpc_method_handler(
            self._stream,
            request_deserializer=raft_pb2.PeerMessage.FromString,
            response_serializer=raft_pb2.PeerStreamClosed.SerializeToString,
        )
        refusal = grpc.stream_unary_rpc_method_handler(self._refuse_snapshot)
        methods = {"Stream": handler, "InstallSnapshot": refusal}
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler("kvorumpb.v1.Raft", methods),)
        )
        self._server.add_insecure_port(self.address)
        await self._server.start()

    async def stop(self) -> None:
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(None)

    def rounds(self) -> list[int]:
        """The numbers of the received heartbeats."""
        return [one.read_round for one in self.heard if isinstance(one, Heartbeat)]

    async def _refuse_snapshot(self, messages, context) -> None:
        await anext(aiter(messages))
        await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "no room")

    async def _stream(
        self,
        messages: AsyncIterator[raft_pb2.PeerMessage],
        context: grpc.aio.ServicerContext[raft_pb2.PeerMessage, raft_pb2.PeerStreamClosed],
    ) -> raft_pb2.PeerStreamClosed:
        self.streams += 1
        try:
            async for message in messages:
                self.notices += message.HasField("notice")
                if message.HasField("hello"):
                    self.hellos.append(message.hello)
                if self.refuses_with is not None:
                    await abort(context, to_status(self.refuses_with))
                for one in message.messages:
                    decoded = wire.decode(one)
                    assert decoded is not None
                    kind = type(decoded).__name__
                    self.connections.setdefault(kind, set()).add(context.peer())
                    self.heard.append(decoded)
                    if not isinstance(decoded, Heartbeat):
                        await self.reading_appends.wait()
                if message.messages and self.ends_with is grpc.StatusCode.OK:
                    break
                if message.messages and self.ends_with is not None:
                    await context.abort(self.ends_with, "scripted")
        finally:
            self.streams -= 1
        return raft_pb2.PeerStreamClosed()


@asynccontextmanager
async def peer_and_transport() -> AsyncIterator[tuple[Peer, Transport, list[NodeId]]]:
    [port] = free_ports(1)
    peer, lost = Peer(port), list[NodeId]()
    lanes = Transport(
        Identity("test", N1, "d1"),
        KnownPeers({N2: "d2"}),
        unreachable=lost.append,
        must_stop=peer.stop_requests.append,
    )
    lanes.set_members({N1: "127.0.0.1:1", N2: peer.address})
    await peer.start()
    lanes.start()
    try:
        yield peer, lanes, lost
    finally:
        await lanes.stop()
        await peer.stop()


def send(lanes: Transport, messages: Iterable[Message]) -> None:
    lanes.send(GROUP, messages)
    lanes.flush()


def beat(number: int) -> Heartbeat:
    return heartbeat(1, read_round=number, sender=N1, to=N2)


async def until_heard(lanes: Transport, peer: Peer, number: int) -> None:
    """Send a heartbeat until it has arrived."""

    def arrived() -> bool:
        if number not in peer.rounds():
            send(lanes, [beat(number)])
        return number in peer.rounds()

    await eventually(arrived)


async def test_frequent_heartbeats_do_not_all_have_a_notice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 100.0
    monkeypatch.setattr(transport, "clock", lambda: now)
    async with peer_and_transport() as (peer, lanes, _):
        for number in (1, 2, 3):
            await until_heard(lanes, peer, number)
        assert peer.notices == 1
        now += 0.1  # the next regular heartbeat
        await until_heard(lanes, peer, 4)
        assert peer.notices == 2


async def test_each_lane_opens_with_a_hello() -> None:
    async with peer_and_transport() as (peer, _, _):
        await eventually(lambda: len(peer.hellos) == 2)
        for hello in peer.hellos:
            assert (hello.cluster_id, hello.sender, hello.recipient) == ("test", N1, N2)
            assert (hello.directory_id, hello.recipient_directory_id) == ("d1", "d2")


async def test_peers_can_use_a_separate_port() -> None:
    [port] = free_ports(1)
    peer = Peer(port)
    identity = Identity("test", N1, "d1")
    lanes = Transport(
        identity, KnownPeers(), unreachable=lambda _: None, must_stop=lambda _: None, port=port
    )
    lanes.set_members({N1: "127.0.0.1:1", N2: "127.0.0.1:2"})
    await peer.start()
    lanes.start()
    try:
        await until_heard(lanes, peer, 1)
        assert {hello.address for hello in peer.hellos} == {"127.0.0.1:1"}  # for clients, too
    finally:
        await lanes.stop()
        await peer.stop()


async def test_entries_have_a_separate_connection() -> None:
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 1)
        peer.reading_appends.clear()
        large = entries("1@1", data=bytes(20 << 20))
        await eventually(lambda: is_connected(lanes))
        for _ in range(3):  # more than is buffered while the peer does not read
            send(lanes, [append(1, log=large, sender=N1, to=N2)])
        await eventually(lambda: "AppendEntries" in peer.connections)
        for number in range(2, 50):
            send(lanes, [beat(number)])
        await eventually(lambda: 49 in peer.rounds())
        assert len([one for one in peer.heard if not isinstance(one, Heartbeat)]) == 1
        assert peer.connections["AppendEntries"].isdisjoint(peer.connections["Heartbeat"])
        peer.reading_appends.set()
        await eventually(lambda: len(peer.heard) - len(peer.rounds()) == 3)


async def test_messages_of_a_lane_arrive_in_order() -> None:
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 0)
        del peer.heard[:]
        for number in range(1, 500):
            send(lanes, [beat(number)])
            if number % 7 == 0:
                await asyncio.sleep(0)
        await eventually(lambda: 499 in peer.rounds())
        assert [number for number in peer.rounds() if number] == list(range(1, 500))


@asynccontextmanager
async def silent_peer(monkeypatch: pytest.MonkeyPatch):
    """Yield a transport whose peer never answers, and the addresses of all its channels."""
    made: list[str] = []

    def connect(address: str, *_: object, **options: Any) -> grpc.aio.Channel:
        made.append(address)
        return channels.connect(address, **options)

    monkeypatch.setattr(transport, "connect", connect)
    lanes = Transport(Identity("test", N1, "d1"), KnownPeers(), unreachable=print, must_stop=print)
    with socket.create_server(("127.0.0.1", 0)) as peer:
        lanes.set_members({N1: "127.0.0.1:1", N2: f"127.0.0.1:{peer.getsockname()[1]}"})
        lanes.start()
        try:
            yield lanes, made
        finally:
            await lanes.stop()


async def test_an_unanswered_connection_attempt_is_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise, gRPC would resolve an unknown host name only every two minutes."""
    monkeypatch.setattr(transport, "MAX_CONNECT_SECONDS", 0.2)
    async with silent_peer(monkeypatch) as (_, made):
        await eventually(lambda: len(made) >= 3 * 2)


async def test_a_returning_peer_is_connected_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise, an attempt to connect to a peer that was down could last for 20 s."""
    for module in (transport, channels):
        monkeypatch.setattr(module, "MAX_CONNECT_SECONDS", 2 * DEADLINE_SECONDS)
    monkeypatch.setattr(transport, "redial_seconds", lambda _: 2 * DEADLINE_SECONDS)
    monkeypatch.setattr(transport, "_MIN_ATTEMPT_SECONDS", 0.0)
    async with silent_peer(monkeypatch) as (lanes, made):
        await eventually(lambda: len(made) == 2)
        await asyncio.sleep(0)
        lanes.connect_to(N2, made[0])
        await eventually(lambda: len(made) == 4)


async def test_failed_attempts_leave_no_channels_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such channels would go on dialling. The garbage collector of an idle node rarely runs.

    A cancelled call keeps the native part of its channel alive, so no call may begin on one.
    """
    stream_stream = Mock(side_effect=asyncio.CancelledError)
    made: list[weakref.ref[grpc.aio.Channel]] = []

    def connect(address: str, *_: object, **options: Any) -> grpc.aio.Channel:
        channel = channels.connect(address, **options)
        vars(channel)["stream_stream"] = stream_stream
        made.append(weakref.ref(channel))
        return channel

    async with peer_and_transport() as (peer, lanes, _):
        await eventually(lambda: is_connected(lanes))
        await peer.stop()
        monkeypatch.setattr(transport, "connect", connect)
        gc.disable()
        try:
            await eventually(lambda: len(made) >= 6 or stream_stream.called)
            stream_stream.assert_not_called()
            await eventually(lambda: not any(channel() for channel in made[:4]))
        finally:
            gc.enable()


async def test_messages_that_cannot_be_sent_are_reported_and_dropped() -> None:
    async with peer_and_transport() as (peer, lanes, lost):
        send(lanes, [beat(1)])  # not connected yet
        assert lost == [N2]
        await until_heard(lanes, peer, 2)
        await eventually(lambda: not lanes._lanes[N2, False]._queue)  # it may have sent several
        del lost[:]
        bound = transport._MAX_LANE_MESSAGES
        send(lanes, [beat(number) for number in range(3, 3 + bound + 5)])
        assert lost == [N2] * 5
        await eventually(lambda: peer.rounds()[-1] == 2 + bound)


async def test_repeated_appends_without_entries_do_not_fill_the_queue() -> None:
    async with peer_and_transport() as (_, lanes, lost):
        await eventually(lambda: is_connected(lanes))
        del lost[:]
        full, other = append(1, log="1@1", sender=N1, to=N2), GroupId(2)
        empty = append(1, "1@1", sender=N1, to=N2)
        lanes.send(GROUP, [full])
        for group in [GROUP, other] * transport._MAX_LANE_MESSAGES:
            lanes.send(group, [empty])
        assert not lost
        assert [*lanes._lanes[N2, True]._queue] == [(GROUP, full), (GROUP, empty), (other, empty)]


async def test_the_queue_for_a_stalled_peer_is_limited() -> None:
    async with peer_and_transport() as (peer, lanes, lost):
        await until_heard(lanes, peer, 1)
        await eventually(lambda: is_connected(lanes))
        peer.reading_appends.clear()
        del lost[:]
        one = append(1, log=entries("1@1", data=bytes(100_000)), sender=N1, to=N2)
        for _ in range(3 * transport._MAX_LANE_MESSAGES):
            send(lanes, [one])
            await asyncio.sleep(0)
        assert len(lanes._lanes[N2, True]._queue) == transport._MAX_LANE_MESSAGES
        assert lost
        peer.reading_appends.set()


@pytest.mark.parametrize(
    "code",
    [
        grpc.StatusCode.OK,
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.INTERNAL,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
    ],
)
async def test_a_closed_stream_is_opened_again(code: grpc.StatusCode) -> None:
    async with peer_and_transport() as (peer, lanes, lost):
        await until_heard(lanes, peer, 1)
        del lost[:]
        for number in range(2, 5):
            peer.ends_with = code
            await until_heard(lanes, peer, number)
            peer.ends_with = None
            await until_heard(lanes, peer, 100 + number)
        assert set(lost) == {N2}
        assert all(hello.cluster_id == "test" for hello in peer.hellos)


async def test_the_refusal_of_a_snapshot_arrives_while_its_chunks_are_sent() -> None:
    async def chunks() -> AsyncIterator[Chunk]:
        for _ in range(1000):
            yield Chunk(bytes(1_000_000), 0)

    header = Header(GROUP, N1, N2, Term(1), Position(Index(9), Term(1)), Configuration())
    async with peer_and_transport() as (_, lanes, _):
        with pytest.raises(CannotStore, match="no room"):
            await lanes.send_snapshot(N2, header, chunks())


async def test_a_restarted_peer_is_connected_again() -> None:
    async with peer_and_transport() as (peer, lanes, lost):
        await until_heard(lanes, peer, 1)
        for number in range(2, 4):
            await peer.stop()
            del lost[:]

            def is_noticed() -> bool:
                send(lanes, [beat(0)])
                return bool(lost)

            await eventually(is_noticed)
            await peer.start()
            await until_heard(lanes, peer, number)


async def test_a_broken_idle_stream_is_detected() -> None:
    """Otherwise, the first message to a restarted peer would be lost, such as a vote request."""
    async with peer_and_transport() as (peer, lanes, lost):
        await until_heard(lanes, peer, 1)
        for number in range(2, 5):
            await eventually(lambda: is_connected(lanes))
            del lost[:]
            await peer.stop()
            await eventually(lambda: len(lost) >= 2)
            await peer.start()
            await eventually(lambda: is_connected(lanes))
            send(lanes, [beat(number)])
            await eventually(lambda: number in peer.rounds())  # noqa: B023 - awaited


async def test_a_refusal_by_a_peer_is_logged_and_retried_slowly(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    waits: list[float] = []
    sleep = asyncio.sleep

    async def short_sleep(seconds: float) -> None:
        if seconds:
            waits.append(seconds)
        await sleep(min(seconds, 0.01))

    monkeypatch.setattr("kvorum_node.peers.transport.asyncio.sleep", short_sleep)
    async with peer_and_transport() as (peer, lanes, _):
        peer.ends_with = grpc.StatusCode.FAILED_PRECONDITION
        await until_heard(lanes, peer, 1)

        def is_refused() -> bool:
            send(lanes, [beat(2)])
            return transport._REFUSED_SECONDS in waits

        await eventually(is_refused)
    [line, *_] = [record.getMessage() for record in caplog.records]
    assert line == f"n2 at {peer.address} refuses this node: scripted"


async def test_nothing_remains_after_a_stop() -> None:
    before = asyncio.all_tasks()
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 1)
        await lanes.stop()
        await eventually(lambda: peer.streams == 0)
        send(lanes, [beat(2)])  # not an error
    await eventually(lambda: asyncio.all_tasks() <= before)


async def test_messages_to_itself_or_to_unknown_nodes_are_dropped() -> None:
    async with peer_and_transport() as (peer, lanes, lost):
        await until_heard(lanes, peer, 1)
        send(lanes, [heartbeat(1, sender=N1, to=N1), heartbeat(1, sender=N1, to=9)])
        await until_heard(lanes, peer, 2)
        assert peer.rounds().count(0) == 0
        assert NodeId(9) not in lost


# Changes of peers.


async def test_messages_are_sent_to_new_members_but_not_to_removed_ones() -> None:
    async with peer_and_transport() as (peer, lanes, lost):
        await until_heard(lanes, peer, 1)
        lanes.set_members({N1: "127.0.0.1:1"})
        await eventually(lambda: peer.streams == 0)
        del lost[:]
        send(lanes, [beat(2)])
        assert lost == []
        lanes.set_members({N1: "127.0.0.1:1", N2: peer.address})
        await until_heard(lanes, peer, 3)
        assert 2 not in peer.rounds()


async def test_messages_are_sent_to_the_new_address_of_a_member() -> None:
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 1)
        [port] = free_ports(1)
        moved = Peer(port)
        await moved.start()
        try:
            lanes.set_members({N1: "127.0.0.1:1", N2: moved.address})
            await until_heard(lanes, moved, 2)
            await eventually(lambda: peer.streams == 0)
        finally:
            lanes.set_members({})
            await moved.stop()


async def test_changes_of_members_do_not_affect_other_lanes() -> None:
    async with peer_and_transport() as (peer, lanes, lost):
        await until_heard(lanes, peer, 1)
        await eventually(lambda: is_connected(lanes) and len(peer.hellos) == 2)
        del lost[:]
        members = {N1: "127.0.0.1:1", N2: peer.address}
        lanes.set_members({**members, NodeId(3): "127.0.0.1:1"})
        lanes.set_members(members)
        send(lanes, [beat(2)])
        await eventually(lambda: 2 in peer.rounds())
        assert (len(peer.hellos), N2 in lost) == (2, False)


async def test_an_introduced_peer_gets_messages_until_it_is_removed() -> None:
    async with peer_and_transport() as (peer, lanes, _):
        lanes.set_members({})
        await eventually(lambda: not lanes._lanes)
        lanes.connect_to(N2, peer.address)
        await until_heard(lanes, peer, 1)
        lanes.set_members({NodeId(3): "127.0.0.1:1"})  # n2 is not a member yet
        await until_heard(lanes, peer, 2)
        lanes.set_members({N2: peer.address})
        await until_heard(lanes, peer, 3)
        lanes.set_members({})
        await eventually(lambda: peer.streams == 0)
        assert not lanes._lanes


async def test_a_removed_peer_that_was_never_a_known_member_gets_no_messages() -> None:
    async with peer_and_transport() as (peer, lanes, _):
        lanes.set_members({})
        lanes.connect_to(N2, peer.address)
        lanes.connect_to(NodeId(3), "127.0.0.1:1")
        await until_heard(lanes, peer, 1)
        lanes.forget_removed(lambda node: node == N2)
        await eventually(lambda: peer.streams == 0)
        assert {node for node, _ in lanes._lanes} == {NodeId(3)}


async def test_a_hello_contains_the_address_for_replies() -> None:
    async with peer_and_transport() as (peer, _, _):
        await eventually(lambda: len(peer.hellos) == 2)
        assert {hello.address for hello in peer.hellos} == {"127.0.0.1:1"}


async def test_queued_messages_are_sent_before_a_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader that stops may have just asked its successor to start an election."""
    monkeypatch.setattr(transport, "_STOP_SECONDS", DEADLINE_SECONDS)
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 1)
        await eventually(lambda: is_connected(lanes))
        large = entries("1@1", data=bytes(limits.MAX_BATCH_BYTES))  # one message for each entry
        send(lanes, [append(1, log=large, sender=N1, to=N2) for _ in range(5)])
        await lanes.stop()
        assert len([one for one in peer.heard if not isinstance(one, Heartbeat)]) == 5


async def test_a_stalled_peer_does_not_delay_a_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transport, "_STOP_SECONDS", 0.05)
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 1)
        await eventually(lambda: is_connected(lanes))
        peer.reading_appends.clear()
        large = entries("1@1", data=bytes(20 << 20))
        for _ in range(3):
            send(lanes, [append(1, log=large, sender=N1, to=N2)])
        async with asyncio.timeout(DEADLINE_SECONDS):
            await lanes.stop()
        peer.reading_appends.set()


@pytest.mark.parametrize(
    ("why", "is_the_end"),
    [
        (RemovedFromCluster("scripted"), True),
        (DataDirectoryLost("scripted", node="n1"), True),
        (DataDirectoryLost("scripted", node="n2"), False),  # the peer itself must stop
    ],
)
async def test_a_peer_can_request_that_this_node_stops(
    why: KvorumError, is_the_end: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with peer_and_transport() as (peer, _, _):
        peer.refuses_with = why
        await peer.stop()
        await peer.start()
        if is_the_end:
            await eventually(lambda: peer.stop_requests)
            assert {(type(one), str(one)) for one in peer.stop_requests} == {
                (type(why), "scripted")
            }
        else:
            await eventually(lambda: "refuses this node: scripted" in caplog.text)
            assert peer.stop_requests == []


async def test_a_refusal_is_logged_once_a_minute(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "_REFUSED_SECONDS", 0.01)
    async with peer_and_transport() as (peer, _, _):
        peer.refuses_with = DataDirectoryLost("scripted", node="n2")
        await peer.stop()
        await peer.start()
        before = len(peer.hellos)
        await eventually(lambda: len(peer.hellos) > before + 4)
        assert caplog.text.count("refuses this node") == 1


async def test_members_without_a_connection_are_missing() -> None:
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 1)
        assert lanes.missing == {}
        await peer.stop()
        await eventually(lambda: lanes.missing == {N2: peer.address})


async def test_a_peer_that_introduces_itself_repeatedly_is_connected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Both of its lanes introduce it, while the lanes of this node still wait for a connection."""
    monkeypatch.setattr(transport, "_MIN_ATTEMPT_SECONDS", 0.0)
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 1)
        await peer.stop()
        await eventually(lambda: lanes.missing)
        for step in range(500):
            lanes.connect_to(N2, peer.address)
            await asyncio.sleep(0 if step % 5 else 0.005)
        await peer.start()
        await until_heard(lanes, peer, 2)


async def test_a_peer_port_without_the_raft_service_is_explained(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """This happens if only some nodes have the setting `peer_port`."""
    async with peer_and_transport() as (peer, lanes, _):
        await until_heard(lanes, peer, 1)
        await peer.stop()
        only_clients = grpc.aio.server()
        assert only_clients.add_insecure_port(peer.address)
        await only_clients.start()
        try:
            expected = f"n2 at {peer.address} serves no other nodes there: is the setting peer_port"
            await eventually(lambda: expected in caplog.text)
        finally:
            await only_clients.stop(None)
