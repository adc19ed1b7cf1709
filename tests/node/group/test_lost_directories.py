"""Tests members that return without their data directory, which their peers detect.

Uses real nodes with real gRPC connections, and a scripted peer.
"""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

import kvorum
from kvorum._base.network.channels import connect
from kvorum._base.protocol.status import from_rpc_error
from kvorum.errors import (
    DataDirectoryLost,
    KvorumError,
    RemovedFromCluster,
    StateCorrupt,
    StorageError,
)
from kvorum_node.group.snapshots.stream import Header
from kvorum_node.machine import levels
from kvorum_node.peers import transport, wire
from kvorum_node.peers.transport import SNAPSHOT_METHOD, STREAM_METHOD
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, Index, NodeId, Position, Term
from kvorum_node.storage.known_peers import KnownPeers
from kvorumpb.v1 import raft_pb2
from tests.support.eventually import eventually
from tests.support.node.moves import holders, join, leader_of, result_of, set_replicas
from tests.support.node.node_group import NEWEST, Member, NodeGroup, until_accepted
from tests.support.raft.raft_messages import heartbeat

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

N1, N2 = NodeId(1), NodeId(2)


def directory_of(member: Member) -> str:
    return member.node.storage.identity.directory_id


async def until_acquainted(group: NodeGroup) -> None:
    """Wait until all members know the directory IDs of the others."""
    members = group.members.values()
    await eventually(
        lambda: all(
            one.node.storage.known_peers.directory_of(other.id) == directory_of(other)
            for one in members
            for other in members
            if one is not other
        )
    )


@pytest.mark.slow
@pytest.mark.parametrize("on_disk", [False, True])
async def test_a_write_survives_if_one_of_its_two_copies_is_lost(
    on_disk: bool, tmp_path: Path
) -> None:
    """One of three members lacks the write, and one has lost it: together, a majority."""
    async with NodeGroup(3, tmp_path if on_disk else None) as group:
        addresses = {one.id: one.address for one in group.members.values()}
        leader = await group.leader()
        [loser, absent] = await group.followers()
        await until_acquainted(group)
        await absent.stop()
        await leader.put(b"k", b"acknowledged")
        await loser.stop()
        await leader.stop()

        loser.lose_disk()
        await absent.start(None)
        await loser.start(addresses)  # as at its first start
        error = await loser.failure()
        assert isinstance(error, DataDirectoryLost)
        assert str(error).startswith(f"n{loser.id} was a member with another data directory")
        assert f"kvorum member remove n{loser.id}" in str(error)
        await loser.stop()

        await leader.start(None)
        await (await group.leader()).put(b"k2", b"and it goes on")
        await group.same(leader.id, absent.id)
        assert absent.get(b"k") == b"acknowledged"


async def test_a_member_without_its_directory_stops_and_can_be_replaced() -> None:
    """The leader's heartbeats refer to entries that only the old directory had."""
    async with NodeGroup(3) as group:
        addresses = {one.id: one.address for one in group.members.values()}
        leader = await group.leader()
        [loser, stays] = await group.followers()
        await until_acquainted(group)
        await leader.put(b"k", b"v")
        await loser.stop()
        loser.lose_disk()
        for _ in range(2):  # however often it is started
            await loser.start(addresses)
            assert isinstance(await loser.failure(), DataDirectoryLost)
            assert loser.applied == 0
            await loser.stop()
        await leader.put(b"k", b"w")

        await until_accepted(lambda: leader.node.replica.member_changes.remove(loser.id))
        n4 = await group.make(4)
        assert await leader.node.replica.member_changes.add(n4.address, None, learner=False) == 4
        await n4.start(None)
        await eventually(lambda: 4 in leader.node.replica.group.raft.configuration.voters)
        await group.same(leader.id, stays.id, 4)
        await loser.start(addresses)
        assert isinstance(await loser.failure(), RemovedFromCluster)


async def start_old_copy(member: Member, directory: Path) -> None:
    """Start a stopped member with the directory `copy`, and expect that it refuses to serve."""
    member.lose_disk()
    (directory / "copy").rename(directory / f"n{member.id}")
    await member.start(None)
    error = await member.failure()
    assert isinstance(error, StateCorrupt)
    assert f"n{member.id} is the only voter according to its log" in str(error)
    assert "restored from an older copy" in str(error)
    await member.stop()
    with pytest.raises(StateCorrupt):
        await member.start(None)


@pytest.mark.parametrize("size", [2, 3])
async def test_a_copy_from_before_the_cluster_grew_stops(tmp_path: Path, size: int) -> None:
    """The real cluster has a leader only if it has three nodes."""
    async with NodeGroup(1, tmp_path) as group:
        await (await group.leader()).put(b"k", b"old")
        await group[1].stop()
        shutil.copytree(tmp_path / "n1", tmp_path / "copy")
        await group[1].start(None)
        for number in range(2, size + 1):
            raft = (await join(group, number)).node.replica.group.raft
            await eventually(lambda: raft.node in raft.committed_configuration.voters)  # noqa: B023 - it is awaited here
            await eventually(lambda: not group[1].node.replica.group.raft.members_are_changing)
        await group[1].stop()
        if size == 3:
            await (await group.leader()).put(b"k", b"new")
        await start_old_copy(group[1], tmp_path)
        if size == 3:
            await (await group.leader()).put(b"k", b"newer")


async def test_a_copy_from_before_a_namespace_got_further_replicas_stops(tmp_path: Path) -> None:
    async with NodeGroup(3, tmp_path, report=NEWEST) as group:
        solo = (await group.create("solo", replicas=1)).id
        [number] = await result_of(lambda: holders(group, solo))
        await group[number].stop()
        shutil.copytree(tmp_path / f"n{number}", tmp_path / "copy")
        await group[number].start(None)
        await set_replicas(group, "solo", 3)
        await eventually(lambda: len(holders(group, solo)) == 3)
        # New leaders do not know what the node has acknowledged, so `default` reveals nothing.
        for member in group.members.values():
            await member.stop()
        for other in group.members.keys() - {number}:
            await group[other].start(None)
        await eventually(lambda: leader_of(group, DEFAULT_GROUP) and leader_of(group, solo))
        await start_old_copy(group[number], tmp_path)


async def test_an_initial_member_can_start_late() -> None:
    """Versions up to 0.12.0 have begun a cluster without waiting for all members."""
    async with NodeGroup(0) as group:
        members = [await group.make(number) for number in (1, 2, 3)]
        addresses = {one.id: one.address for one in members}
        for member in members[:2]:
            await member.start(addresses)
            member.node.first_contacts.end_wait()
        await (await group.leader()).put(b"k", b"v")
        await next(one for one in members[:2] if not one.leads).stop()
        await members[2].start(addresses)
        await eventually(lambda: members[2].get(b"k"))
        assert members[2].get(b"k") == b"v"


async def test_a_node_can_continue_when_its_directory_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, the volume was not mounted when the node started."""
    monkeypatch.setattr(transport, "_REFUSED_SECONDS", 0.2)
    async with NodeGroup(3, tmp_path) as group:
        addresses = {one.id: one.address for one in group.members.values()}
        leader = await group.leader()
        [away, _] = await group.followers()
        await until_acquainted(group)
        await away.stop()
        mounted = tmp_path / f"n{away.id}"
        volume = mounted.rename(tmp_path / "volume")
        await away.start(addresses)
        assert isinstance(await away.failure(), DataDirectoryLost)
        await away.stop()
        away.lose_disk()
        volume.rename(mounted)
        await away.start(addresses)
        await leader.put(b"k", b"v")
        await group.same()


# When a peer is accepted or refused.


class Peer:
    """A scripted peer that introduces itself to n1 as n2."""

    def __init__(self, n1: Member) -> None:
        self._address = n1.address

    @staticmethod
    def _hello(ids: Mapping[str, str]) -> raft_pb2.PeerHello:
        return raft_pb2.PeerHello(
            version=kvorum.__version__,
            supported_feature_level=levels.SUPPORTED,
            allowed_feature_level=levels.SUPPORTED,
            cluster_id="test",
            sender=2,
            recipient=1,
            address="127.0.0.1:1",
            directory_id=ids["directory_id"],
            recipient_directory_id=ids.get("recipient_directory_id", ""),
        )

    async def connects(self, **hello: str) -> KvorumError | None:
        message = raft_pb2.PeerMessage(hello=self._hello(hello))
        return await self._call(STREAM_METHOD, raft_pb2.PeerStreamClosed, message)

    async def wants_to_lead(self, term: int, **hello: str) -> KvorumError | None:
        """Send a heartbeat as the leader. Returns the error of n1, if there is one."""
        message = raft_pb2.PeerMessage(
            hello=self._hello(hello),
            messages=[wire.encode(GroupId(1), heartbeat(term, sender=2, to=1))],
        )
        return await self._call(STREAM_METHOD, raft_pb2.PeerStreamClosed, message)

    async def sends_snapshot(self, **hello: str) -> KvorumError | None:
        header = Header(GroupId(1), N2, N1, Term(99), Position(Index(9), Term(9)), Configuration())
        message = wire.encode_header(header, self._hello(hello))
        return await self._call(SNAPSHOT_METHOD, raft_pb2.InstallSnapshotResponse, message)

    async def sends_nothing(self) -> KvorumError | None:
        return await self._call(SNAPSHOT_METHOD, raft_pb2.InstallSnapshotResponse)

    async def _call(self, method: str, response: Any, *messages: Any) -> KvorumError | None:
        async with connect(self._address) as channel:
            call = channel.stream_unary(
                method,
                request_serializer=lambda message: message.SerializeToString(),
                response_deserializer=response.FromString,
            )
            try:
                await call(iter(messages), timeout=10, wait_for_ready=True)
            except grpc.aio.AioRpcError as error:
                return from_rpc_error(error)
            return None


async def test_a_snapshot_that_ends_before_its_header_is_refused() -> None:
    async with NodeGroup(1) as group:
        await group.leader()
        assert "belongs to the cluster 'test'" in str(await Peer(group[1]).sends_nothing())


async def test_a_peer_with_another_directory_than_before_is_refused() -> None:
    async with NodeGroup(0) as group:
        n1 = await group.make(1)
        await n1.start({N1: n1.address, N2: "127.0.0.1:1"})
        n2 = Peer(n1)
        assert await n2.wants_to_lead(50, directory_id="d2") is None
        await eventually(lambda: n1.node.replica.group.raft.term >= 50)
        assert n1.node.storage.known_peers.directory_of(N2) == "d2"
        for error in (
            await n2.wants_to_lead(1000, directory_id="another"),
            await n2.sends_snapshot(directory_id="another"),
        ):
            assert isinstance(error, DataDirectoryLost)
            assert error.metadata["node"] == "n2"
        own = directory_of(n1)
        assert await n2.wants_to_lead(60, directory_id="d2", recipient_directory_id=own) is None
        await eventually(lambda: n1.node.replica.group.raft.term >= 60)
        assert n1.node.replica.group.raft.term < 1000  # the refused heartbeat had no effect


@pytest.mark.parametrize("with_a_snapshot", [False, True])
async def test_a_node_stops_if_a_peer_knows_it_with_another_directory(
    with_a_snapshot: bool,
) -> None:
    async with NodeGroup(1) as group:
        await group.leader()
        n2 = Peer(group[1])
        hello = {"directory_id": "d2", "recipient_directory_id": "the-one-before"}
        if with_a_snapshot:
            refusal = await n2.sends_snapshot(**hello)
        else:
            refusal = await n2.wants_to_lead(1000, **hello)
        error = await group[1].failure()
        for one in (error, refusal):
            assert isinstance(one, DataDirectoryLost)
            assert one.metadata["node"] == "n1"
        assert group[1].node.replica.group.raft.term < 1000
        assert group[1].node.storage.known_peers.directory_of(N2) == ""


async def test_a_peer_that_cannot_be_stored_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    full = StorageError("cannot write kvorum.json: No space left on device")

    def save(self: KnownPeers, peer: NodeId, directory_id: str) -> None:
        raise full

    monkeypatch.setattr(KnownPeers, "add", save)
    async with NodeGroup(1) as group:
        await group.leader()
        refusal = await Peer(group[1]).wants_to_lead(1000, directory_id="d2")
        assert isinstance(refusal, StorageError)
        assert await group[1].failure() is full
        assert group[1].node.replica.group.raft.term < 1000


async def test_a_peer_with_a_skipped_id_gets_no_messages() -> None:
    """A peer whose ID is too low was removed earlier, even if n1 has never known it as a member."""
    async with NodeGroup(1) as group:
        leader = await group.leader()
        await Peer(leader).connects(directory_id="d2")
        lanes = leader.node._transport._lanes
        assert {node for node, _ in lanes} == {N2}
        await leader.node.replica.member_changes.add("127.0.0.1:2", NodeId(3), learner=True)
        await eventually(lambda: {node for node, _ in lanes} == {NodeId(3)})


# Content of a newer version.


async def test_an_unreadable_entry_ends_the_stream_and_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with NodeGroup(2) as group:
        leader = await group.leader()
        [follower] = await group.followers()
        await leader.put(b"k")
        await group.same()
        encode, decode, refused = wire.encode, wire.decode, []

        def counting(message: raft_pb2.RaftMessage) -> Any:
            refused.extend(message.append_entries.entries[:1])
            return decode(message)

        def newer(group_id: GroupId, message: Any, *, into: raft_pb2.RaftMessage) -> None:
            encode(group_id, message, into=into)
            for entry in into.append_entries.entries:
                entry.kind = raft_pb2.LogEntry.Kind.ValueType(9)

        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(wire, "encode", newer)
            patched.setattr(wire, "decode", counting)
            patched.setattr(transport, "_REFUSED_SECONDS", 0.05)
            index = leader.node.replica.group.raft.log.last_index + 1
            write = leader.node.replica.group.submit(b"", 0, deadline=1e12)
            await eventually(lambda: len(refused) > 2 and "refuses this node" in caplog.text)
            assert follower.node.replica.group.raft.log.last_index < index
        lines = [one for one in caplog.messages if "of the unknown kind 9" in one]
        assert [
            f"n{follower.id} cannot read a message from n{leader.id}" in one for one in lines
        ] == [True] * len(lines)
        assert len(lines) == 2, lines  # one from each node
        assert "from a newer version of kvorum" in lines[0]
        assert "Traceback" not in caplog.text
        write.cancel()
