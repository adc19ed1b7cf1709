"""Tests the removal of nodes that have replicas, through ClusterAdmin."""

import pytest

from kvorum._base.security.connection import Security
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum.errors import MembershipChangeRefused, RemovedFromCluster
from kvorum_node.group.timing import Timing
from kvorum_node.namespaces import removal, reports
from kvorum_node.namespaces.placement import nodes_of
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import GroupId
from tests.support.eventually import eventually
from tests.support.node.moves import (
    drop,
    holders,
    join,
    namespace_map_of,
    pause_moves,
    result_of,
    writing,
)
from tests.support.node.node_group import NEWEST, NodeGroup

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


class Interrupted(Exception):
    pass


def interrupt(_: int) -> None:
    raise Interrupted


def admin_of(nodes: NodeGroup) -> ClusterAdmin:
    return ClusterAdmin([one.address for one in nodes.members.values()], security=Security())


def draining(nodes: NodeGroup) -> list[int]:
    return [node.id for node in namespace_map_of(nodes).message.nodes if node.draining]


@pytest.fixture(autouse=True)
def _calls_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "_WAIT_SECONDS", 0.0)


async def test_a_node_leaves_after_its_replicas_and_the_removal_can_be_cancelled() -> None:
    async with NodeGroup(3, report=NEWEST) as nodes, admin_of(nodes) as admin:
        single, shop = (
            (await nodes.create("single", replicas=1)).id,
            (await nodes.create("shop")).id,
        )
        await pause_moves(nodes, paused=True)
        with pytest.raises(MembershipChangeRefused, match="moves are paused"):
            await admin.remove_member("n1")
        assert draining(nodes) == []
        await pause_moves(nodes, paused=False)

        async with writing(nodes, single) as writes:
            with pytest.raises(Interrupted):
                await admin.remove_member("n1", report=interrupt)
            await eventually(lambda: holders(nodes, shop) == [2, 3])
            assert (draining(nodes), nodes[1].members) == ([1], {1, 2, 3})
            await admin.promote_member("n1")
            await eventually(lambda: holders(nodes, shop) == [1, 2, 3])

            [only] = await result_of(lambda: holders(nodes, single))
            left: list[int] = []
            await admin.remove_member(f"n{only}", force=True, report=left.append)
            assert {*left} == {1}  # with force, it waits only for the group that needs the node
            assert isinstance(await nodes[only].failure(), RemovedFromCluster)
            await nodes[only].stop()
            await eventually(lambda: holders(nodes, shop) == sorted({1, 2, 3} - {only}))
        assert writes.unknown == {}
        await eventually(lambda: not draining(nodes))


@pytest.mark.slow
async def test_the_removal_of_dead_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reports, "REPORT_SECONDS", 0.2)
    monkeypatch.setattr(reports, "DOWN_SECONDS", 1.0)
    timing = Timing(tick_seconds=0.025, election_timeout_seconds=0.7)
    async with NodeGroup(3, report=NEWEST, timing=timing) as nodes, admin_of(nodes) as admin:
        single = (await nodes.create("single", replicas=1)).id
        shop = (await nodes.create("shop")).id
        pair = await nodes.create("pairs", partitions=3, replicas=2)
        await eventually(lambda: holders(nodes, single) == [1] and holders(nodes, pair.id))
        await nodes[1].stop()
        await eventually(lambda: not any(nodes[n].node.reports.is_up(nodes[1].id) for n in (2, 3)))
        leader = (await nodes.leader()).node.replica.group.raft.role
        assert isinstance(leader, Leader)
        await eventually(lambda: not leader.progress[nodes[1].id].recently_active)

        with pytest.raises(MembershipChangeRefused, match="n1 cannot be reached"):
            await admin.remove_member("n2")
        with pytest.raises(
            MembershipChangeRefused,
            match=r"only copy of single.*Make sure that the node runs",
        ):
            await admin.remove_member("n1", force=True)
        await drop(nodes, "single")
        with pytest.raises(MembershipChangeRefused, match=r"pairs/. has no majority") as refused:
            await admin.remove_member("n1")
        assert refused.value.endangers_quorum
        assert draining(nodes) == []

        async with writing(nodes, shop):
            await pause_moves(nodes, paused=True)
            await admin.remove_silent_member("n1", nodes[1].address)
            await join(nodes, 4)
            await pause_moves(nodes, paused=False)
            await eventually(lambda: holders(nodes, shop) == [2, 3, 4])

            await drop(nodes, "pairs")
            await join(nodes, 5)
            await eventually(lambda: 5 in nodes[5].node.replica.group.raft.configuration.voters)
            await nodes[4].stop()
            await admin.remove_member("n4")
            assert {*nodes_of(namespace_map_of(nodes).groups[GroupId(shop)].members)} == {2, 3, 5}


async def test_a_late_report_does_not_cost_the_only_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    async with NodeGroup(3, report=NEWEST) as nodes, admin_of(nodes) as admin:
        leader = await nodes.leader()
        created = await nodes.create("single", partitions=3, replicas=1)
        group = next(one for one in created.groups if one.replicas[0].node != f"n{leader.id}")
        name, seen = group.replicas[0].node, leader.node.reports
        is_up = seen.is_up
        monkeypatch.setattr(seen, "is_up", lambda node: f"n{node}" != name and is_up(node))
        monkeypatch.setattr(seen, "any_leader_of", seen.leader_of)
        with pytest.raises(MembershipChangeRefused, match="is running"):
            await admin.recover_group(group.id, empty=True)
        with pytest.raises(Interrupted):  # the replica is being moved
            await admin.remove_member(name, report=interrupt)


async def test_a_new_leader_does_not_take_a_lost_node_for_running(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reports, "REPORT_SECONDS", 0.2)
    monkeypatch.setattr(reports, "DOWN_SECONDS", 1.0)
    async with NodeGroup(3, report=NEWEST) as nodes, admin_of(nodes) as admin:
        leader, (lost, successor) = await nodes.leader(), await nodes.followers()
        created = await nodes.create("single", partitions=3, replicas=1)
        group = next(one for one in created.groups if one.replicas[0].node == f"n{lost.id}")
        await lost.stop()
        await eventually(lambda: not successor.node.reports.is_up(lost.id))
        await admin.transfer_leadership(leader.address, f"n{successor.id}")
        await admin.recover_group(group.id, empty=True)
        await eventually(lambda: holders(nodes, GroupId(group.id)) in ([leader.id], [successor.id]))
