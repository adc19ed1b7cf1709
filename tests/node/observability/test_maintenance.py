"""A node that is ready or stoppable is right, also while replicas are being transferred.

The tests hold the transfers, so a write that waits for one of them never ends.
"""

import asyncio
import operator
from collections.abc import Callable
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from kvorum.errors import OutcomeUnknown
from kvorum_node.group import stalled_followers
from kvorum_node.namespaces import balancer
from kvorum_node.namespaces.room import Rooms
from kvorum_node.observability.readiness import Readiness, why_not_stoppable
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, node_of
from kvorum_node.storage.checkpoint import Throttle
from kvorumpb.v1.kv_pb2 import Call
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.moves import holders, leader_of, pause_moves, result_of, running
from tests.support.node.node_group import NEWEST, Member, NodeGroup, until_accepted
from tests.support.seeds import seeds

# grpc.aio has one poller per process, which does not work with a second event loop.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

SHOP = GroupId(2)
LOG_MAX_BYTES = 1 << 16


class Cluster:
    """Three nodes with the groups `default` and `shop`, and the actions of an operator."""

    def __init__(self, nodes: NodeGroup, monkeypatch: pytest.MonkeyPatch) -> None:
        self.nodes = nodes
        self.may_transfer = asyncio.Event()
        self.may_transfer.set()
        self._readiness: dict[object, Readiness] = {}

        async def wait(_throttle: Throttle, _size: int) -> None:
            await self.may_transfer.wait()

        monkeypatch.setattr(Throttle, "wait", wait)

    async def create_shop(self) -> None:
        assert (await self.nodes.create("shop")).id == SHOP
        await self.until_complete()

    def why_not_ready(self, member: Member) -> list[str]:
        """As in a process, each start has its own Readiness."""
        readiness = self._readiness.setdefault(member.node, Readiness(DEADLINE_SECONDS))
        return readiness.why_not(member.node)

    async def until_complete(self) -> None:
        def is_complete() -> bool:
            members = running(self.nodes)
            why = [self.why_not_ready(one) + why_not_stoppable(one.node) for one in members]
            return not any(why) and len(holders(self.nodes, SHOP)) == 3

        await eventually(is_complete, pause_seconds=0.02)

    async def write(self, group: GroupId, size_bytes: int = 0) -> None:
        try:
            put = {"namespace": f"@{group}", "key": b"k", "value": bytes(size_bytes)}
            await self.nodes.call(Call(put=put))
        except OutcomeUnknown:  # the leader has changed
            await self.write(group, size_bytes)

    async def outrun(self, group: GroupId) -> None:
        """Write until no running node has the log that an absent one needs."""
        logs = [one.node.replicas[group].group.log for one in running(self.nodes)]
        end = max(log.last_index() for log in logs)
        async with asyncio.timeout(DEADLINE_SECONDS):
            while sum(log.first_index() > end + 1 for log in logs) < 2:
                await self.write(group, LOG_MAX_BYTES // 4)

    async def until_missed(self, absent: Member) -> None:
        """No answer can be right before the other nodes have noticed a failure."""
        others = [one.node for one in running(self.nodes) if one is not absent]
        await eventually(lambda: not any(node.reports.is_up(absent.id) for node in others))

    async def until_reported(self, absent: Member) -> None:
        """Wait until the other nodes have each other's reports about the present state.

        A test outruns a log in milliseconds, before a leader has noticed the absent node. The next
        report may already be on its way, so only the one after it counts.
        """
        others = [one.node for one in running(self.nodes) if one is not absent]

        def times() -> list[float]:
            return [one.reports.heard[sender.id].at for one in others for sender in others]

        async def until_newer(last: list[float]) -> None:
            await eventually(
                lambda: all(map(operator.gt, times(), last, strict=False)), pause_seconds=0.01
            )

        await until_newer(times())
        await until_newer(times())

    async def pause(self, member: Member) -> Callable[[], None]:
        """Let the node seem frozen to its peers. Returns the function that ends this."""
        silence = mock.patch.object(member.node._transport, "_lanes", {})
        silence.start()
        await member.link.cut()

        def resume() -> None:
            silence.stop()
            member.link.heal()

        return resume

    async def replace(self, lost: Member) -> Member:
        """Remove a stopped node, and start a new one."""
        new = await self.nodes.make(max(self.nodes.members) + 1)
        leader = await self.nodes.leader()
        changes = leader.node.replica.member_changes
        await until_accepted(lambda: changes.remove(lost.id, force=True))
        await until_accepted(lambda: changes.add(new.address, new.id, learner=False))
        await new.start(None)
        return new

    async def until_transfer(self, receiver: Member) -> None:
        def is_sent(group: GroupId) -> bool:
            leader = leader_of(self.nodes, group)
            followers = leader.node.replicas[group].group.catch_ups.followers if leader else ()
            return receiver.id in map(node_of, followers)

        await eventually(lambda: is_sent(DEFAULT_GROUP) or is_sent(SHOP))

    async def watch(self, receiver: Member, condition: Callable[[], object]) -> object:
        """Return the first true result of the condition, or a false one after several reports."""
        reports = next(one for one in running(self.nodes) if one is not receiver).node.reports
        heard, result = set[float](), None

        def has_ended() -> bool:
            nonlocal result
            heard.update([reports.heard[receiver.id].at] if receiver.id in reports.heard else [])
            result = result or condition()
            return bool(result) or len(heard) > 3

        await eventually(has_ended, pause_seconds=0.01)
        return result

    async def becomes_ready(self, receiver: Member) -> object:
        return await self.watch(receiver, lambda: not self.why_not_ready(receiver))

    async def restart(self, member: Member, *, writes: bool = False) -> None:
        await member.stop()
        for group in (DEFAULT_GROUP, SHOP) if writes else ():
            await self.write(group)
        await member.start(None)


@pytest.fixture
def nodes(tmp_path: Path) -> NodeGroup:
    return NodeGroup(3, tmp_path, report=NEWEST, log_max_bytes=LOG_MAX_BYTES)


@seeds(2)
async def test_every_group_keeps_a_majority_that_stores_writes(
    nodes: NodeGroup, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random, cluster = Random(seed), Cluster(nodes, monkeypatch)

    async def stop_any_stoppable(receiver: Member) -> None:
        others = [one for one in running(nodes) if one is not receiver]
        random.shuffle(others)
        stoppable = await cluster.watch(
            receiver, lambda: next((one for one in others if not why_not_stoppable(one.node)), None)
        )
        if isinstance(stoppable, Member):
            await cluster.restart(stoppable, writes=True)

    async with nodes:
        await cluster.create_shop()
        for fault in random.sample(["restart", "replace", "pause"], 3):
            receiver = random.choice(running(nodes))
            resume = await (cluster.pause(receiver) if fault == "pause" else receiver.stop())
            await cluster.until_missed(receiver)
            cluster.may_transfer.clear()
            for group in random.choice([[DEFAULT_GROUP], [SHOP], [DEFAULT_GROUP, SHOP]]):
                await cluster.outrun(group)
            await cluster.until_reported(receiver)
            if resume is not None:
                resume()
            elif fault == "restart":
                await receiver.start(None)
            else:
                receiver = await cluster.replace(receiver)
            await cluster.until_transfer(receiver)
            await stop_any_stoppable(receiver)

            if random.random() < 0.3:
                resume = await cluster.pause(receiver)
                await cluster.until_missed(receiver)
                resume()
            else:
                await cluster.restart(receiver, writes=True)
                assert not await cluster.becomes_ready(receiver)
            await stop_any_stoppable(receiver)
            cluster.may_transfer.set()
            await cluster.until_complete()
        await cluster.restart(random.choice(running(nodes)), writes=True)


async def begin_rebuild(cluster: Cluster) -> Member:
    """Replace a node, and hold the transfer of `shop` to the new one."""
    await cluster.create_shop()
    lost = (await cluster.nodes.followers())[0]
    await lost.stop()
    await cluster.outrun(SHOP)
    cluster.may_transfer.clear()
    new = await cluster.replace(lost)
    await cluster.until_transfer(new)
    return new


def give_up_held_copies(monkeypatch: pytest.MonkeyPatch, first_pause_seconds: float) -> None:
    monkeypatch.setattr(stalled_followers, "PATIENCE_SECONDS", 0.5)
    monkeypatch.setattr(balancer, "STUCK_SECONDS", 0.5)
    monkeypatch.setattr(balancer, "RETRY_SECONDS", (first_pause_seconds, 600.0))


async def test_maintenance_waits_for_the_second_attempt_of_a_rebuild(
    nodes: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with nodes:
        new = await begin_rebuild(cluster := Cluster(nodes, monkeypatch))
        give_up_held_copies(monkeypatch, first_pause_seconds=300.0)
        await eventually(lambda: all(one.node.reports.waiting_moves() for one in running(nodes)))
        assert "the replicas of a removed node are not rebuilt in shop" in cluster.why_not_ready(
            new
        )
        assert all(why_not_stoppable(one.node) for one in running(nodes) if one is not new)


async def test_only_the_replacement_waits_after_a_restart_of_all_nodes(
    nodes: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with nodes:
        new = await begin_rebuild(cluster := Cluster(nodes, monkeypatch))
        members = running(nodes)
        await asyncio.gather(*(one.stop() for one in members))
        await asyncio.gather(*(one.start(None) for one in members))
        rebuilding = ["the replicas of a removed node are not rebuilt in shop"]
        expected = [rebuilding if one is new else [] for one in members]
        await eventually(lambda: [*map(cluster.why_not_ready, members)] == expected)
        needed = [f"shop needs {members[0].node} for its majority, without a third voter"]
        await eventually(lambda: why_not_stoppable(members[0].node) == needed)
        cluster.may_transfer.set()
        await cluster.until_complete()


@pytest.mark.parametrize("obstacle", ["no room", "paused moves", "failing copies"])
async def test_maintenance_does_not_wait_for_a_blocked_rebuild(
    nodes: NodeGroup, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    async with nodes:
        new = await begin_rebuild(cluster := Cluster(nodes, monkeypatch))
        await new.stop()
        await cluster.until_missed(new)
        leader = await result_of(lambda: leader_of(nodes, DEFAULT_GROUP))
        await eventually(lambda: not leader.node.namespace_map.current.groups[SHOP].entry.joining)
        if obstacle == "no room":
            monkeypatch.setattr(Rooms, "refusal", lambda *_, **__: "n4 has no room")
        elif obstacle == "paused moves":
            await pause_moves(nodes, paused=True)
        else:
            give_up_held_copies(monkeypatch, first_pause_seconds=2.0)
        await new.start(None)
        await eventually(lambda: not cluster.why_not_ready(new))
        await eventually(lambda: not any(why_not_stoppable(one.node) for one in running(nodes)))
        assert len(new.node.namespace_map.current.groups[SHOP].entry.active) == 2


async def test_only_a_long_lag_makes_a_voter_absent() -> None:
    async with NodeGroup(3, report=NEWEST) as nodes:
        leader, (slow, other) = await nodes.leader(), await nodes.followers()
        await eventually(lambda: not why_not_stoppable(other.node))
        raft = leader.node.replica.group.raft
        raft.hold_back(slow.id, is_held=True)
        with mock.patch("kvorum_node.raft.leader._ORDINARY_LAG_CHECKS", 1000):
            await leader.put(b"k")
            last, heard = raft.log.last_index, other.node.reports.heard
            await eventually(lambda: getattr(raft.role, "log_end_before", 0) == last)
            before = heard[leader.id].at
            await eventually(lambda: heard[leader.id].at > before)
            assert raft.followers[slow.id].match < last
            assert why_not_stoppable(other.node) == []
        needed = [f"default needs {other.node} for its majority, without {slow.node}"]
        await eventually(lambda: why_not_stoppable(other.node) == needed)
        assert why_not_stoppable(slow.node) == []
        raft.hold_back(slow.id, is_held=False)
        await eventually(lambda: not why_not_stoppable(other.node))


@pytest.mark.parametrize("is_one_absent", [False, True])
async def test_the_first_report_of_a_leader_continues_the_last_one(is_one_absent: bool) -> None:
    """Otherwise, each handover would make all nodes unstoppable for a second, or all stoppable."""
    async with NodeGroup(3, report=NEWEST) as nodes:
        leader, (successor, third) = await nodes.leader(), await nodes.followers()
        reports, expected = successor.node.reports, [third.id] if is_one_absent else []
        if is_one_absent:
            await third.stop()

        def awaited(by: Member) -> list[int] | None:
            leading = reports.leader_of(DEFAULT_GROUP)
            return leading.report.awaited_members[:] if leading and leading.node == by.id else None

        await eventually(lambda: awaited(leader) == expected)
        seen: list[list[int] | None] = []
        reports.changes.add(lambda: seen.append(awaited(successor)))
        leader.node.replica.group.succession.begin([successor.id])
        await eventually(lambda: awaited(successor) is not None)
        assert next(one for one in seen if one is not None) == expected
