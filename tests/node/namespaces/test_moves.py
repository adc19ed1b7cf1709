"""Tests that replicas and leaders move between nodes in one process, while clients write."""

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from functools import partial
from itertools import product
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvorum._calls.namespace_info import decode_overview
from kvorum.errors import StorageError
from kvorum_node.group.driver import Driver
from kvorum_node.group.group import Group
from kvorum_node.group.snapshots.stream import CannotStore, Chunk, Header, Incomplete
from kvorum_node.group.timing import Timing
from kvorum_node.namespaces import balancer, mover, reports
from kvorum_node.namespaces.nodes import PlacementSettings
from kvorum_node.namespaces.placement import nodes_of
from kvorum_node.process import server
from kvorum_node.raft.messages import Message
from kvorum_node.raft.types import GroupId, Index, NodeId, member_id
from kvorumpb.v1.kv_pb2 import Call, PutRequest
from kvorumpb.v1.namespace_pb2 import Catalogue, GetNamespacesRequest
from tests.support.eventually import eventually
from tests.support.node.moves import (
    holders,
    join,
    leader_of,
    namespace_map_of,
    pause_moves,
    result_of,
    running,
    set_draining,
    set_replicas,
    writing,
)
from tests.support.node.node_group import NEWEST, Member, NodeGroup

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

QUICK = Timing(tick_seconds=0.025, election_timeout_seconds=0.3)
STEPS = ("listed", "learner", "voter", "leaving", "removed")
ROLES = ("source", "target", "leader", "leader of default")


async def test_no_write_fails_while_a_group_grows_shrinks_and_returns_to_a_node() -> None:
    async with NodeGroup(3, report=NEWEST) as nodes:
        shop = GroupId((await nodes.create("shop", replicas=1)).id)
        async with writing(nodes, shop) as writes:
            await set_replicas(nodes, "shop", 3)
            await eventually(lambda: holders(nodes, shop) == [1, 2, 3])
            await set_draining(nodes, 1)  # the leader
            await set_replicas(nodes, "shop", 1)
            await eventually(lambda: holders(nodes, shop) in ([2], [3]))
            await set_draining(nodes, 2, 3)
            await eventually(lambda: holders(nodes, shop) == [1])
        assert writes.unknown == {}
        assert nodes[1].node.replicas[shop].group.raft.node == member_id(nodes[1].id, 3)


async def test_a_member_that_leaves_before_it_was_added_can_never_be_added() -> None:
    abandoned = member_id(NodeId(2), 1)

    def abandon(namespace_map: Catalogue) -> None:
        namespace_map.namespaces[0].groups[0].leaving.append(abandoned)

    async with NodeGroup(1, report=NEWEST) as nodes:
        shop, node = GroupId((await nodes.create("shop")).id), nodes[1].node
        await node.namespace_map.update(abandon, deadline=math.inf)
        await eventually(lambda: holders(nodes, shop))
        assert node.replicas[shop].group.raft.committed_configuration.has_removed(abandoned)


@pytest.mark.parametrize("kind", ["files", "rows"])
async def test_a_new_node_gets_its_share_as_snapshots_unless_moves_are_paused(
    kind: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "kvorum.node")
    directory = tmp_path if kind == "files" else None
    async with NodeGroup(1, directory, log_max_bytes=1 << 16, report=NEWEST) as nodes:
        cache = await nodes.create("cache", partitions=2, replicas=1)
        groups = [GroupId(group.id) for group in cache.groups]
        for group, key in product(groups, range(10)):
            put = PutRequest(namespace=f"@{group}", key=b"%d" % key, value=bytes(20_000))
            await nodes.call(Call(put=put))
        logs = [nodes[1].node.replicas[group].group.log for group in groups]
        await eventually(lambda: all(log.first_index() > 1 for log in logs))
        await pause_moves(nodes, paused=True)

        async with writing(nodes, groups[0]), writing(nodes, groups[1]) as writes:
            new = await join(nodes, 2)
            await eventually(lambda: new.id in new.node.replica.group.raft.configuration.voters)
            await writes.more()
            assert len(new.node.replicas) == 1
            await pause_moves(nodes, paused=False)
            await eventually(lambda: sorted(holders(nodes, one) for one in groups) == [[1], [2]])

        [moved] = [new.node.replicas[group] for group in groups if group in new.node.replicas]
        assert all(moved.group.machine.get(b"%d" % key) for key in range(10))
        assert "has switched to the snapshot" in caplog.text
        assert ("bytes of files" in caplog.text) == (kind == "files")


async def test_a_stopping_node_hands_over_all_groups_and_gets_them_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(mover, "_BALANCING_PAUSE_SECONDS", 0.0)
    async with NodeGroup(3, report=NEWEST) as nodes:
        groups = [group.id for group in (await nodes.create("cache", partitions=6)).groups]
        stopping = await nodes.leader()

        def led_by(member: Member) -> list[int]:
            return [group for group in groups if leader_of(nodes, group) is member]

        await eventually(lambda: [len(led_by(one)) for one in running(nodes)] == [2, 2, 2])
        own = led_by(stopping)
        # A follower that has caught up is preferred to one that leads fewer groups.
        await eventually(
            lambda: all(
                mover.has_caught_up(group, member)
                for group in stopping.node.driver.groups.values()
                if group.id in own
                for member in group.raft.configuration.voters - {group.raft.node}
            )
        )
        async with writing(nodes, own[0]) as writes:
            await server._drain(stopping.node)  # pyright: ignore[reportPrivateUsage] - as on SIGTERM
            await writes.more()
            assert sorted(len(led_by(one)) for one in running(nodes)) == [0, 3, 3]
            assert not stopping.leads
            await stopping.stop()
            await stopping.start(None)
            await eventually(lambda: led_by(stopping) == own)
        assert writes.unknown == {}


@pytest.mark.slow
async def test_the_replicas_of_a_node_that_stays_down_are_rebuilt_on_another_host() -> None:
    hosts = {1: "a", 2: "b", 3: "c", 4: "a", 5: "c"}
    placement = {number: PlacementSettings(host, "z", 1.0) for number, host in hosts.items()}
    async with NodeGroup(5, report=NEWEST, timing=QUICK, placement=placement) as nodes:
        shop = (await nodes.create("shop")).id
        await eventually(lambda: holders(nodes, shop) == [1, 2, 3])
        await eventually(lambda: len(namespace_map_of(nodes).message.nodes) == 5)
        async with writing(nodes, shop):
            await nodes[3].stop()
            await eventually(lambda: holders(nodes, shop) == [1, 2, 5])

        await nodes[4].stop()
        await nodes[4].start(None)  # it has never heard from n3
        reply = await nodes[4].call(Call(get_namespaces=GetNamespacesRequest()))
        down = reply.get_namespaces.nodes[2]
        assert (down.name, down.host, down.zone, down.up) == ("n3", "c", "z", False)
        await nodes[3].start(None)
        await eventually(lambda: holders(nodes, shop) == [1, 2, 5])  # it has deleted its replica


@pytest.mark.slow
async def test_a_node_that_reports_but_does_not_answer_gets_no_replica() -> None:
    async with NodeGroup(5, report=NEWEST, timing=QUICK) as nodes:
        shop = (await nodes.create("shop")).id
        await nodes[4].link.cut()  # its own reports still arrive
        await eventually(lambda: not nodes[4].leads)
        await set_draining(nodes, 3)
        await eventually(lambda: holders(nodes, shop) == [1, 2, 5])


@pytest.mark.slow
async def test_a_stuck_move_is_abandoned_and_repeated_after_longer_and_longer_pauses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    silent, step = [member_id(NodeId(2), generation) for generation in (1, 2)], Driver._step

    def step_unless_silent(driver: Driver, group: Group, message: Message) -> None:
        if message.recipient not in silent:
            step(driver, group, message)

    monkeypatch.setattr(Driver, "_step", step_unless_silent)
    monkeypatch.setattr(balancer, "STUCK_SECONDS", 0.5)
    monkeypatch.setattr(balancer, "REPORT_SECONDS", 0.1)
    monkeypatch.setattr(balancer, "RETRY_SECONDS", (1000.0, 1500.0))
    monkeypatch.setattr(reports, "REPORT_SECONDS", 0.2)
    monkeypatch.setattr(reports, "DOWN_SECONDS", math.inf)  # a node that was down has no pause
    async with NodeGroup(1, report=NEWEST) as nodes:
        shop, node = (await nodes.create("shop", replicas=2)).id, nodes[1].node
        new = await join(nodes, 2)

        def waits_after(generation: int) -> bool:
            [entry] = namespace_map_of(nodes).message.namespaces[0].groups
            is_idle = entry.generation == generation and not (entry.joining or entry.leaving)
            return is_idle and any(shop in one.groups for one in node.reports.waiting_moves())

        for generation, seconds in ((1, 1000), (2, 1500)):
            await eventually(partial(waits_after, generation))
            reply = await nodes[1].call(Call(get_namespaces=GetNamespacesRequest()))
            [waiting] = decode_overview(reply.get_namespaces).waiting_moves
            assert waiting.groups == ("shop",)
            assert waiting.reason.startswith("the last copy to n2 has failed")
            retries = node._balancer._retries
            assert retries[new.id].after_seconds == seconds
            if generation == len(silent):  # a busy machine must not make the last copy seem stuck
                monkeypatch.setattr(balancer, "STUCK_SECONDS", math.inf)
            retries[new.id] = retries[new.id]._replace(at=0)  # the pause ends
        await eventually(lambda: holders(nodes, shop) == [1, 2])
        await eventually(lambda: not node._balancer._retries)


@pytest.mark.slow
async def test_a_node_that_is_down_gets_no_replica_and_keeps_its_own() -> None:
    async with NodeGroup(5, report=NEWEST, timing=QUICK) as nodes:
        shop = GroupId((await nodes.create("shop")).id)
        vars(nodes[4].node)["open_replica"] = Mock()  # a move to it cannot end
        await set_draining(nodes, 3)
        await eventually(lambda: 4 in nodes_of(namespace_map_of(nodes).groups[shop].entry.joining))
        await nodes[4].stop()
        await eventually(lambda: holders(nodes, shop) == [1, 2, 5])

        # After a restart, no node has ever heard from n5. It must not count as lost for that.
        await set_draining(nodes)
        for number in (5, 1, 2, 3):
            await nodes[number].stop()
        for number in (1, 2, 3):
            await nodes[number].start(None)
        await eventually(lambda: holders(nodes, shop))
        await nodes.create("later", replicas=1)
        await set_replicas(nodes, "later", 2)
        await eventually(lambda: len(holders(nodes, shop + 1)) == 2)  # the balancer has planned
        assert namespace_map_of(nodes).groups[shop].entry.generation == 2


@pytest.mark.slow
@pytest.mark.parametrize("role", ROLES)
async def test_a_move_survives_the_crash_of_a_node_at_each_step(role: str, tmp_path: Path) -> None:
    async with NodeGroup(4, tmp_path, report=NEWEST, timing=QUICK) as nodes:
        shop = GroupId((await nodes.create("shop")).id)
        async with writing(nodes, shop) as writes:
            for step in STEPS:
                before = await result_of(lambda: holders(nodes, shop))
                leader = await result_of(lambda: leader_of(nodes, shop))
                source = next(nodes[number] for number in before if number != leader.id)
                [target] = [one for one in running(nodes) if one.id not in before]
                involved = (source, target, leader, await nodes.leader())
                victim = involved[ROLES.index(role)]

                crash_at(step, nodes, shop, source=source, target=target, victim=victim)
                await set_draining(nodes, source.id)
                await victim.failure()
                await victim.stop()
                await writes.more()
                await nodes.leader()
                await victim.start(None)

                after = sorted({*before, target.id} - {source.id})
                await eventually(partial(is_held_by, nodes, shop, after))


def is_held_by(nodes: NodeGroup, group: GroupId, numbers: list[int]) -> bool:
    return holders(nodes, group) == numbers


def crash_at(
    step: str, nodes: NodeGroup, group: GroupId, *, source: Member, target: Member, victim: Member
) -> None:
    """End the victim in the turn in which any node sees the move at this step."""
    failing = victim.node.driver

    def check() -> None:
        entry = namespace_map_of(nodes).groups[group].entry
        replicas = [one.node.replicas.get(group) for one in running(nodes)]
        known = [one.group.raft.configuration for one in replicas if one is not None]
        joining, is_leaving = {*entry.joining}, source.id in nodes_of(entry.leaving)
        reached = {
            "listed": target.id in nodes_of(entry.joining),
            "learner": any(joining & one.members for one in known),
            "voter": any(joining & one.voters for one in known),
            "leaving": is_leaving,
            "removed": is_leaving
            and any(one.has_removed(NodeId(entry.leaving[0])) for one in known),
        }
        if reached[step]:
            failing.fail(StorageError("the test has ended the node"))
            for remove in removers:
                remove()

    removers = [one.node.routes.add(check) for one in running(nodes)]


@pytest.mark.parametrize("end", ["success", "failure", "stall"])
async def test_the_preferred_leader_gets_a_group_back_only_after_its_transfer(
    monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    async def stream(peer: NodeId, header: Header, chunks: AsyncIterator[Chunk]) -> Index:
        began.set()
        await may_end.wait()
        if end == "failure":
            raise CannotStore("no room")
        answer = await send(peer, header, chunks)
        assert not isinstance(answer, Incomplete)
        return answer

    began, may_end = asyncio.Event(), asyncio.Event()
    monkeypatch.setattr(mover, "_BALANCING_PAUSE_SECONDS", 0.0)
    async with NodeGroup(3, report=NEWEST, log_max_bytes=1 << 16) as nodes:
        shop = GroupId((await nodes.create("shop")).id)
        await pause_moves(nodes, paused=True)
        preferred = nodes[namespace_map_of(nodes).groups[shop].entry.preferred_leader]
        leader, away = (one for one in running(nodes) if one is not preferred)
        await eventually(
            lambda: all(
                one.node.namespace_map.current.message.moves_paused for one in running(nodes)
            )
        )
        if (first := await result_of(lambda: leader_of(nodes, shop))) is not leader:
            await first.node.replicas[shop].transfer_leadership(leader.id)
        await eventually(lambda: leader_of(nodes, shop) is leader)
        await away.stop()
        group, snapshots = leader.node.replicas[shop].group, leader.node.driver.snapshots
        applied = group.machine.applied
        while group.log.first_index() <= applied + 1:
            call = Call(put=PutRequest(namespace="shop", key=b"key", value=bytes(30_000)))
            await nodes.call(call)
        send, snapshots._stream = snapshots._stream, stream
        await away.start(None)
        await eventually(began.is_set)
        await pause_moves(nodes, paused=False)
        await eventually(lambda: not leader.node.namespace_map.current.message.moves_paused)
        with patch.object(leader.node.mover, "_pass_on", wraps=leader.node.mover._pass_on) as looks:
            await eventually(lambda: looks.call_count >= 5 or not group.leads)
        assert group.leads
        assert not group.succession.is_active
        if end == "stall":
            monkeypatch.setattr("kvorum_node.group.catch_up.PATIENCE_SECONDS", 0.0)
        else:
            may_end.set()
        await eventually(lambda: leader_of(nodes, shop) is preferred)
