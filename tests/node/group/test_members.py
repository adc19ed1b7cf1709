"""Tests membership changes, with real nodes and real gRPC connections."""

import asyncio

import pytest

from kvorum.errors import (
    DeadlineExceeded,
    KvorumError,
    MembershipChangeRefused,
    NoLeader,
    NotLeader,
    RemovedFromCluster,
)
from kvorum_node.group.timing import Timing
from kvorum_node.raft.types import DEFAULT_GROUP, NodeId
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import TIMING, Member, NodeGroup, until_accepted
from tests.support.raft.raft_messages import request_vote

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


# Adding members.


async def test_a_node_that_joins_gets_the_state_and_becomes_a_voter(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "kvorum.node")
    async with NodeGroup(3) as group:
        leader = await group.leader()
        await leader.fill(4000)
        await eventually(lambda: leader.first_index > 1)
        n4 = await group.make(4)
        assert await leader.node.replica.member_changes.add(n4.address, None, learner=False) == 4
        await n4.start(None)
        assert n4.members == set()
        await eventually(lambda: 4 in leader.node.replica.group.raft.configuration.voters)
        await leader.put(b"k", b"with four")
        await group.same()
        assert n4.members == {1, 2, 3, 4}
        assert n4.node.replica.group.addresses == {
            one.id: one.address for one in group.members.values()
        }
        await group.connected()
        await leader.node.replica.transfer_leadership(NodeId(4))
        assert (await group.leader()) is n4
        await n4.put(b"k", b"by n4")
    assert "members are now voters n1, n2, n3 learners n4 joining n4" in caplog.messages
    assert "members are now voters n1, n2, n3, n4" in caplog.messages


async def test_a_learner_stays_one_until_it_is_promoted() -> None:
    async with NodeGroup(1) as group:
        leader = await group.leader()
        n2 = await group.make(2)
        await leader.node.replica.member_changes.add(n2.address, NodeId(2), learner=True)
        await n2.start(None)
        await leader.put(b"k", b"v")
        await group.same()
        assert leader.node.replica.group.raft.configuration.learners == {2}
        with pytest.raises(MembershipChangeRefused, match="n5 is no member"):
            await leader.node.replica.member_changes.promote(NodeId(5))
        await until_accepted(lambda: leader.node.replica.member_changes.promote(NodeId(2)))
        assert leader.node.replica.group.raft.configuration.voters == {1, 2}


async def test_a_node_without_members_answers_every_peer() -> None:
    """Otherwise, it would never receive the entry with the other members."""
    async with NodeGroup(2) as group:
        leader = await group.leader()
        n3 = await group.make(3)
        await n3.start(None)
        await leader.node.replica.member_changes.add(n3.address, NodeId(3), learner=True)
        await eventually(lambda: n3.members == {1, 2, 3})


async def test_joined_nodes_know_the_members_after_a_restart() -> None:
    async with NodeGroup(1) as group:
        leader = await group.leader()
        n2 = await group.make(2)
        await leader.node.replica.member_changes.add(n2.address, None, learner=False)
        await n2.start(None)
        await eventually(lambda: leader.node.replica.group.raft.configuration.voters == {1, 2})
        await group.same()
        for member in group.members.values():
            await member.stop()
        for member in group.members.values():
            await member.start(None)
        await (await group.leader()).put(b"k", b"again")
        await group.same()


async def test_outdated_member_addresses_in_the_settings_are_ignored(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with NodeGroup(1) as group:
        await group.leader()
        await group[1].stop()
        await group[1].start({NodeId(1): "elsewhere:1", NodeId(2): "elsewhere:2"})
        await (await group.leader()).put(b"k")
        assert group[1].members == {1}
    [line] = [one for one in caplog.messages if "ignores the configured members" in one]
    assert "n2=elsewhere:2" in line
    assert f"because its log has the members n1={group[1].address}" in line


async def test_a_joining_node_that_has_voted_does_not_start_a_cluster() -> None:
    async with NodeGroup(0) as group:
        n2 = await group.make(2)
        await n2.start(None)
        n2.node.driver.receive(DEFAULT_GROUP, request_vote(7, sender=1, to=2))
        await eventually(lambda: n2.node.replica.group.log.hard_state().vote == 1)
        await n2.stop()
        await n2.start({n2.id: n2.address})
        assert n2.members == set()


async def test_leadership_is_never_transferred_to_a_learner() -> None:
    async with NodeGroup(1) as group:
        leader = await group.leader()
        n2 = await group.make(2)
        await leader.node.replica.member_changes.add(n2.address, NodeId(2), learner=True)
        await n2.start(None)
        await eventually(lambda: n2.members == {1, 2})
        with pytest.raises(ValueError, match="n1 is the only voter"):
            await leader.node.replica.transfer_leadership(None)
        with pytest.raises(ValueError, match="n2 is not another voter"):
            await leader.node.replica.transfer_leadership(NodeId(2))


# Removing members.


async def test_a_follower_that_is_removed_stops(caplog: pytest.LogCaptureFixture) -> None:
    async with NodeGroup(3) as group:
        [gone, stays] = await group.followers()
        leader = await group.leader()
        await leader.node.replica.member_changes.remove(gone.id)
        error = await gone.failure()
        assert isinstance(error, RemovedFromCluster)
        assert f"n{gone.id} was removed from the cluster" in str(error)
        assert "data directory can be deleted" in str(error)
        await leader.put(b"k")
        await group.same(leader.id, stays.id)
        assert leader.members == stays.members == {leader.id, stays.id}


async def test_a_removed_learner_stops() -> None:
    async with NodeGroup(2) as group:
        leader = await group.leader()
        n3 = await group.make(3)
        await leader.node.replica.member_changes.add(n3.address, NodeId(3), learner=True)
        await n3.start(None)
        await eventually(lambda: n3.members == {1, 2, 3})
        await until_accepted(lambda: leader.node.replica.member_changes.remove(NodeId(3)))
        assert isinstance(await n3.failure(), RemovedFromCluster)


async def test_a_node_that_was_removed_while_it_was_down_stops_after_its_start() -> None:
    async with NodeGroup(3) as group:
        [gone, stays] = await group.followers()
        await gone.stop()
        leader = await group.leader()
        await leader.node.replica.member_changes.remove(gone.id)
        term = leader.node.replica.group.raft.term
        raft = stays.node.replica.group.raft
        await eventually(lambda: raft.committed_configuration.has_removed(gone.id))
        await gone.start(None)
        assert isinstance(await gone.failure(), RemovedFromCluster)
        await leader.put(b"k")
        assert leader.node.replica.group.raft.term == term
        assert stays.node.replica.group.raft.leader == leader.id


async def test_a_leader_that_removes_itself_transfers_leadership_and_stops() -> None:
    async with NodeGroup(3) as group:
        leader = await group.leader()
        others = await group.followers()
        writes = [asyncio.create_task(leader.put(b"%d" % number)) for number in range(20)]
        await leader.node.replica.member_changes.remove(leader.id)
        assert isinstance(await leader.failure(), RemovedFromCluster)
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        written = [one for one in outcomes if isinstance(one, int)]
        assert all(isinstance(one, int | KvorumError) for one in outcomes)
        await eventually(lambda: any(one.leads for one in others))
        successor = next(one for one in others if one.leads)
        await successor.put(b"k")
        await group.same(*(one.id for one in others))
        assert successor.node.replica.group.machine.revision >= max(written, default=0) + 1


async def test_a_member_id_is_never_used_again() -> None:
    async with NodeGroup(3) as group:
        [gone, _] = await group.followers()
        leader = await group.leader()
        await leader.node.replica.member_changes.remove(gone.id)
        with pytest.raises(MembershipChangeRefused, match=f"n{gone.id} cannot be added"):
            await leader.node.replica.member_changes.add(gone.address, gone.id, learner=False)
        n4 = await group.make(4)
        assert await leader.node.replica.member_changes.add(n4.address, None, learner=False) == 4


# Refused changes.


@pytest.mark.slow
async def test_a_change_that_endangers_the_quorum_is_refused_unless_it_is_forced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with NodeGroup(3) as group:
        [gone, stays] = await group.followers()
        leader = await group.leader()
        await gone.stop()
        role = leader.node.replica.group.raft.role
        progress = getattr(role, "progress", {})[gone.id]
        await eventually(lambda: not progress.recently_active)
        with pytest.raises(MembershipChangeRefused) as caught:
            await leader.node.replica.member_changes.remove(stays.id)
        assert caught.value.endangers_quorum
        assert leader.members == {1, 2, 3}
        monkeypatch.setattr("kvorum_node.group.member_changes.CHANGE_TIMEOUT_SECONDS", 0.3)
        with pytest.raises(DeadlineExceeded) as late:
            # One of the two remaining voters is down, so the change cannot complete.
            await leader.node.replica.member_changes.remove(stays.id, force=True)
        assert late.value.maybe_applied
        await gone.start(None)
        await eventually(lambda: leader.members == {leader.id, gone.id})


async def test_an_invalid_change_is_refused() -> None:
    async with NodeGroup(1) as group:
        leader = await group.leader()
        with pytest.raises(MembershipChangeRefused, match="no voter would be left") as caught:
            await leader.node.replica.member_changes.remove(NodeId(1))
        assert not caught.value.endangers_quorum
        with pytest.raises(MembershipChangeRefused, match="n7 is not a member"):
            await leader.node.replica.member_changes.remove(NodeId(7))


async def test_only_the_leader_changes_members() -> None:
    async with NodeGroup(3) as group:
        [one, _] = await group.followers()
        leader = await group.leader()
        await eventually(lambda: one.node.replica.group.raft.leader == leader.id)
        with pytest.raises(NotLeader) as caught:
            await one.node.replica.member_changes.remove(NodeId(3))
        assert caught.value.metadata["address"] == leader.address


async def test_a_change_waits_until_a_new_leader_can_start_it() -> None:
    async with NodeGroup(1) as group:
        await eventually(lambda: group[1].leads)
        assert (
            await group[1].node.replica.member_changes.add("127.0.0.1:1", None, learner=True) == 2
        )


async def test_concurrent_changes_are_applied_one_after_the_other() -> None:
    """The core refuses a second change during the first. The caller must not notice that."""
    async with NodeGroup(3) as group:
        node = (await group.leader()).node
        async with asyncio.timeout(DEADLINE_SECONDS), asyncio.TaskGroup() as tasks:
            added = [
                tasks.create_task(
                    node.replica.member_changes.add(f"127.0.0.1:{port}", None, learner=True)
                )
                for port in range(1, 6)
            ]
        assert sorted(one.result() for one in added) == [4, 5, 6, 7, 8]
        assert node.replica.group.raft.committed_configuration.learners == {4, 5, 6, 7, 8}


async def test_the_id_of_a_new_member_is_chosen_when_it_is_added() -> None:
    """Another member may have been added since the request."""
    async with NodeGroup(1) as group:
        node = (await group.leader()).node
        confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(node.replica.group, "read", lambda **_: confirmed)
            slow = asyncio.create_task(
                node.replica.member_changes.add("127.0.0.1:1", None, learner=True)
            )
            named = asyncio.create_task(
                node.replica.member_changes.add("127.0.0.1:3", NodeId(2), learner=True)
            )
            await asyncio.sleep(0)
        assert await node.replica.member_changes.add("127.0.0.1:2", None, learner=True) == 2
        confirmed.set_result(None)
        assert await slow == 3
        with pytest.raises(MembershipChangeRefused, match="n2 is a member already"):
            await named


# Removal of a silent member: a node that has lost its disk requests to replace its old entry.


@pytest.mark.slow
async def test_a_silent_member_is_removed_only_at_the_given_address() -> None:
    async with NodeGroup(3) as group:
        leader = await group.leader()
        [gone, stays] = await group.followers()
        await eventually(lambda: len(leader.members) == 3)
        remove = leader.node.replica.member_changes.remove
        for alive in (leader, gone, stays):
            with pytest.raises(MembershipChangeRefused, match=f"n{alive.id} was active recently"):
                await remove(alive.id, if_silent_at=alive.address)
        await gone.stop()
        with pytest.raises(MembershipChangeRefused, match="active recently"):  # a moment ago
            await remove(gone.id, if_silent_at=gone.address)
        role = leader.node.replica.group.raft.role
        progress = getattr(role, "progress", {})[gone.id]
        await eventually(lambda: not progress.recently_active)
        with pytest.raises(MembershipChangeRefused, match=f"no member n{gone.id} at h:1"):
            await remove(gone.id, if_silent_at="h:1")
        with pytest.raises(MembershipChangeRefused, match="no member n9 at h:1"):
            await remove(NodeId(9), if_silent_at="h:1")
        assert leader.members == {1, 2, 3}
        await remove(gone.id, if_silent_at=gone.address)
        assert leader.members == {leader.id, stays.id}


async def test_a_new_leader_considers_no_member_silent() -> None:
    """A new leader has not heard from any member yet, although they may be running."""
    async with NodeGroup(3) as group:
        [silent, _] = await group.followers()
        await silent.link.cut()
        _, successor = await handed_over(group, silent=silent)
        role = successor.node.replica.group.raft.role
        progress = getattr(role, "progress", {})[silent.id]
        assert not progress.is_alive
        with pytest.raises(MembershipChangeRefused, match="active recently"):
            await successor.node.replica.member_changes.remove(
                silent.id, if_silent_at=silent.address
            )
        silent.link.heal()


@pytest.mark.slow
async def test_a_disconnected_leader_removes_no_members() -> None:
    """All other members seem silent to it, but a majority must confirm its leadership first."""
    async with NodeGroup(3) as group:
        cut_off = await group.leader()
        others = await group.followers()
        for one in (cut_off, *others):
            await one.link.cut()
        with pytest.raises((NotLeader, NoLeader)):
            async with asyncio.timeout(DEADLINE_SECONDS):
                await cut_off.node.replica.member_changes.remove(
                    others[0].id, if_silent_at=others[0].address
                )
        for one in (cut_off, *others):
            one.link.heal()
        leader = await group.leader()
        await leader.put(b"k")
        assert leader.members == {1, 2, 3}


# A leader that was just elected.


async def handed_over(group: NodeGroup, *, silent: Member) -> tuple[Member, Member]:
    """Transfer leadership. Returns the old leader and the new one, which cannot hear `silent`."""
    before = await group.leader()
    [successor] = [one for one in group.members.values() if one not in (before, silent)]
    await before.node.replica.transfer_leadership(successor.id)
    return before, successor


async def test_a_new_leader_waits_for_contact_with_all_live_members() -> None:
    """For example, a leader transfers leadership so that its successor removes it."""
    patient = Timing(election_timeout_seconds=DEADLINE_SECONDS)  # the leader waits this long
    async with NodeGroup(3, timing=patient) as group:
        [silent, _] = await group.followers()
        await silent.link.cut()
        before, successor = await handed_over(group, silent=silent)
        removing = asyncio.create_task(successor.node.replica.member_changes.remove(before.id))
        await asyncio.sleep(2 * TIMING.tick_seconds)  # enough for several attempts
        assert not removing.done()
        silent.link.heal()
        await removing
        assert isinstance(await before.failure(), RemovedFromCluster)
        await successor.put(b"k")
        await group.same(successor.id, silent.id)


async def test_a_member_is_not_removed_if_the_others_have_no_quorum() -> None:
    async with NodeGroup(3) as group:
        [dead, _] = await group.followers()
        await dead.stop()
        before, successor = await handed_over(group, silent=dead)
        with pytest.raises(MembershipChangeRefused, match=f"n{dead.id} cannot be reached") as why:
            await successor.node.replica.member_changes.remove(before.id)
        assert why.value.endangers_quorum
        assert successor.members == {1, 2, 3}
        await successor.put(b"k", b"goes on")
        await group.same(before.id, successor.id)
