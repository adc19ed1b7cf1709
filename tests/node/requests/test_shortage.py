"""Tests that a node without room is one failed node, as long as a majority has room."""

import asyncio

import pytest

from kvorum.errors import NoLeader, QuotaExceeded
from kvorum_node.observability import links
from kvorum_node.raft.types import NodeId
from kvorum_node.requests.shortage import Room, members_without_room
from kvorumpb.v1.cluster_pb2 import Alarm
from kvorumpb.v1.kv_pb2 import Call, DeleteRequest, PutRequest
from tests.support.eventually import eventually
from tests.support.node.node_group import Member, NodeGroup

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
shared_loop = pytest.mark.asyncio(loop_scope="session")

PUT = Call(put=PutRequest(key=b"k", value=b"v"))


def fill(member: Member, *, has_headroom: bool = True) -> None:
    alarm = Alarm(kind=Alarm.LOW_SPACE, node=f"n{member.id}", message="its disk is full")
    alarm.by_other_files, alarm.has_headroom = True, has_headroom
    member.node.space_monitor.alarms = [alarm]
    member.node._on_alarms_changed()


def free(member: Member) -> None:
    member.node.space_monitor.alarms = []
    member.node._on_alarms_changed()


async def until_left_out(leader: Member, *members: Member) -> None:
    catch_ups = leader.node.replica.group.catch_ups
    await eventually(lambda: catch_ups.without_room == {one.id for one in members})


@pytest.mark.parametrize(
    ("by_other_files", "has_headroom", "room", "gets_entries"),
    [
        (True, True, Room.ENOUGH, False),
        (False, True, Room.ENOUGH, True),  # Only entries can delete its data.
        (False, False, Room.ENOUGH, False),
        (False, False, Room.HEADROOM, True),  # All disks fill together.
        (True, True, Room.HEADROOM, True),
        (True, False, Room.HEADROOM, False),
        (True, False, Room.NONE, True),
    ],
)
def test_which_members_get_entries(
    by_other_files: bool, has_headroom: bool, room: Room, gets_entries: bool
) -> None:
    alarm = Alarm(kind=Alarm.LOW_SPACE, by_other_files=by_other_files, has_headroom=has_headroom)
    alarms = {NodeId(2): [alarm], NodeId(3): [Alarm(kind=Alarm.QUOTA)]}
    assert members_without_room(alarms, room) == (set() if gets_entries else {2})


@shared_loop
@pytest.mark.slow
async def test_a_full_follower_gets_no_entries_and_catches_up_with_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvorum_node.group.stalled_followers.STALLED_SECONDS", 1.0)
    async with NodeGroup(3) as group:
        leader, [full, _] = await group.leader(), await group.followers()
        await group.same()
        fill(full)
        await until_left_out(leader, full)
        await leader.call(PUT)
        [alarm] = leader.node.replica.alarms
        assert alarm.majority_has_room
        assert full.node.replica.shortage() is None, "it must pass writes on to the leader"

        monitor, refusals = links.LinkMonitor(full.node, behind_seconds=3600), list[object]()
        monkeypatch.setattr(full.node.replica.watches, "refuse", refusals.append)
        await eventually(lambda: monitor.check() or refusals[-1])
        assert "has no room" in str(refusals[-1])
        assert full.get(b"k") is None
        assert full.id not in leader.node.replica.group.stalled.members

        free(full)
        await eventually(lambda: full.get(b"k") == b"v")


@shared_loop
@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_writes_are_refused_if_no_majority_has_room(is_stopped: bool) -> None:
    async with NodeGroup(3) as group:
        leader, [full, other] = await group.leader(), await group.followers()
        fill(full)
        await until_left_out(leader, full)
        await leader.call(PUT)
        if is_stopped:
            await other.stop()
        else:
            fill(other)
        await until_left_out(leader)
        with pytest.raises(QuotaExceeded, match=r"its disk is full.*Move these files"):
            await leader.call(PUT)
        assert not any(alarm.majority_has_room for alarm in leader.node.replica.alarms)
        await leader.call(Call(delete=DeleteRequest(key=b"k")))
        await group.same(leader.id, full.id)

        free(full)
        await eventually(lambda: leader.node.replica.shortage() is None)
        await leader.call(PUT)


@shared_loop
@pytest.mark.slow
async def test_a_full_leader_hands_over_and_lets_its_clients_retry() -> None:
    async with NodeGroup(3) as group:
        leader = await group.leader()
        await leader.call(PUT)
        await group.same()
        fill(leader, has_headroom=False)
        with pytest.raises(NoLeader, match="has no room"):
            await leader.call(PUT)
        await asyncio.gather(*(group.call(PUT) for _ in range(3)))
        assert not leader.leads
        await until_left_out(await group.leader(), leader)
