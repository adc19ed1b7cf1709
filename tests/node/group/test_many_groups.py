"""Tests what the groups of a node share: turns, messages, time and the limits of the log."""

import asyncio
import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from kvorum_node import pacing
from kvorum_node.group import group as group_module
from kvorum_node.group import housekeeping
from kvorum_node.group.group import Group
from kvorum_node.group.newest_state import wait_for_newest_state
from kvorum_node.group.timing import Timing
from kvorum_node.peers import transport
from kvorum_node.raft.messages import AppendEntries, AppendEntriesReply, Heartbeat, HeartbeatReply
from kvorum_node.raft.types import Demand, Entry, EntryKind, GroupId, NodeId, Position
from kvorumpb.v1.kv_pb2 import Call, PutRequest
from kvorumpb.v1.raft_pb2 import PeerMessage
from tests.support.eventually import eventually
from tests.support.node.driven_node import DrivenNode
from tests.support.node.node_group import NEWEST, Member, NodeGroup
from tests.support.node.scripted_disk import ScriptedDisk
from tests.support.raft.raft_group import Host
from tools.support.commands import put

pytestmark = pytest.mark.slow


async def lead_alone(n1: DrivenNode, number: int) -> Group:
    group = n1.add_group(GroupId(number), [NodeId(1)])
    group.raft.campaign()
    n1.driver.wake()
    await eventually(lambda: group.machine.applied == 1)
    return group


async def test_the_heartbeats_replies_and_reports_for_a_peer_are_one_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    beats: list[int] = []

    def serialize(_: object, message: PeerMessage) -> bytes:
        beats.append(sum(one.HasField("heartbeat") for one in message.messages if one.group != 1))
        return message.SerializeToString()

    monkeypatch.setattr(transport, "_serialize", serialize)
    async with NodeGroup(2, report=NEWEST, timing=Timing()) as nodes:
        for number in range(8):  # one after the other, so that they are elected at different times
            await nodes.create(f"app{number}")
        await eventually(lambda: beats[-8:] == [4] * 8)  # long enough for a report


def test_only_the_reply_to_a_leader_that_waits_for_nothing_may_wait() -> None:
    host = Host(voters=3)
    host.raft.settings = replace(host.raft.settings, quiet_heartbeat_ticks=3)
    host.lead()
    last, term = host.raft.log.last_index, host.raft.term
    for member in host.others:
        host.step(HeartbeatReply(sender=member, recipient=1, term=term, accepts_batches=True))
    host.step(AppendEntriesReply(sender=2, recipient=1, term=term, index=last))
    host.drain()
    host.tick(3)
    beats = [one for one in host.drain() if isinstance(one, Heartbeat)]
    assert [one.is_quiet for one in beats] == [True, False]  # n3 lacks an entry

    follower = Host(node=2, voters=3)
    for demand in Demand:
        follower.raft.demand = demand
        [reply] = follower.ask(replace(beats[0], commit=0))
        assert reply.may_wait is (demand is Demand.NONE)


def test_a_follower_with_watches_may_hold_back_only_its_first_reply_to_a_commit() -> None:
    for demand in Demand:
        follower = Host(node=2, voters=3)
        follower.raft.demand = demand
        last = follower.raft.log.last_index
        entry = Entry(last + 1, 1, EntryKind.NOOP, b"")
        previous = Position(last, follower.raft.log.term(last))
        append = AppendEntries(
            sender=1, recipient=2, term=1, previous=previous, entries=(entry,), commit=last
        )
        probe = replace(append, previous=Position(entry.index, 1), entries=())
        commit = replace(probe, commit=entry.index)
        replies = [follower.ask(message)[0] for message in (append, probe, commit, commit)]
        assert [one.may_wait for one in replies] == [False, False, demand is Demand.WATCHES, False]


async def test_a_turn_costs_nothing_for_groups_without_input(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with NodeGroup(1, report=NEWEST) as nodes:
        await nodes.create("quiet")
        node, staged = nodes[1].node, []
        node.driver._timer.cancel()  # a tick is input for all groups
        await nodes.call(Call(put=PutRequest(key=b"k")))
        monkeypatch.setattr(node.replicas[GroupId(2)].group, "stage", lambda: staged.append(1))
        await nodes.call(Call(put=PutRequest(key=b"k")))
        assert not staged


async def test_a_quiet_leader_sends_heartbeats_during_the_sync_of_another_group() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        await n1.lead()
        busy = await lead_alone(n1, 2)
        disk.hold()
        begun = disk.syncs_begun
        n1.submit(put(b"k"), group=busy)
        await eventually(lambda: disk.syncs_begun > begun)
        n1.sent.clear()
        await n1.tick(n1.raft.settings.heartbeat_ticks)
        disk.release()
        assert n1.has_said(Heartbeat)


async def test_busy_groups_share_the_time_for_applying(monkeypatch: pytest.MonkeyPatch) -> None:
    async with DrivenNode(voters=1) as n1:
        groups = [await lead_alone(n1, number) for number in (2, 3, 4)]
        slices: list[float] = []
        monkeypatch.setattr(group_module, "begin_slice", lambda n: slices.append(n) or bool)
        await n1.submit(put(b"k"), group=groups[0])
        [alone] = slices
        assert alone < group_module._APPLY_SLICES  # others have been busy
        await asyncio.gather(*(n1.submit(put(b"k"), group=group) for group in groups))
        assert slices[1:] == pytest.approx([alone / 3] * 3)


async def test_many_pacers_share_the_time_of_an_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0.01)
    steps = [0] * 40  # each takes 1/1024 s on the clock of the pacers
    monkeypatch.setattr(pacing.Pacer, "_now", staticmethod(lambda: sum(steps) / 1024))

    def job(number: int) -> Iterator[Any]:
        while steps[number] < 30:
            steps[number] += 1
            yield

    for number in range(len(steps)):
        pacing.Pacer().run(job(number))
    before = list(steps)
    await asyncio.sleep(0)
    assert {now - then for now, then in zip(steps, before, strict=True)} == {2}  # instead of 11
    await eventually(lambda: min(steps) == 30)


async def test_the_limit_of_the_log_applies_to_all_groups_together() -> None:
    async with DrivenNode(voters=1, log_max_entries=40, tick_seconds=0.005) as n1:
        groups = [n1.group, *[await lead_alone(n1, number) for number in (2, 3, 4)]]
        for _ in range(30):
            await n1.submit(put(b"k"))
        await n1.tick()
        assert n1.group.log.first_index() == 1  # it uses the room that the others leave

        for group in groups[1:] * 30:
            await n1.submit(put(b"k"), group=group)
        await eventually(lambda: sum(group.log.entry_count() for group in groups) <= 40)
        assert min(group.log.entry_count() for group in groups) >= 40 // 4 // 2


async def test_a_write_ends_the_long_pause_of_a_quiet_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(housekeeping, "CLOCK_SECONDS", 1e9)
    async with NodeGroup(1, report=NEWEST) as nodes:
        shop = GroupId((await nodes.create("shop")).id)
        replica = nodes[1].node.replicas[shop]
        replica.housekeeper._next_compaction = math.inf
        await eventually(lambda: replica.housekeeper.events._functions)
        await nodes.call(Call(put=PutRequest(namespace="shop", key=b"k", ttl_ms=1)))
        await eventually(lambda: replica.group.machine.swept)


async def test_a_follower_with_writes_takes_no_long_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would flush too late, and have the work of the whole pause to repeat after a crash."""
    monkeypatch.setattr(housekeeping, "CLOCK_SECONDS", 1e9)
    async with NodeGroup(3, report=NEWEST) as nodes:
        shop = GroupId((await nodes.create("shop")).id)
        await nodes.call(Call(put=PutRequest(namespace="shop", key=b"a")))
        await eventually(lambda: all(shop in one.node.replicas for one in nodes.members.values()))
        replicas = (one.node.replicas[shop] for one in nodes.members.values())
        follower = next(replica for replica in replicas if not replica.group.leads)
        await eventually(lambda: follower.housekeeper.events._functions)
        await nodes.call(Call(put=PutRequest(namespace="shop", key=b"b")))
        await eventually(lambda: follower.group.machine.get(b"b"))
        await eventually(lambda: follower.group.work_seconds == 0)


async def test_looking_up_a_namespace_does_not_make_heartbeats_frequent() -> None:
    async with NodeGroup(2, report=NEWEST) as nodes:
        await nodes.create("shop")
        [node] = [one.node for one in nodes.members.values() if not one.node.replica.group.leads]
        await eventually(lambda: node.replica.group.raft.can_ask_leader)
        await wait_for_newest_state(node.replica.group)
        assert node.replica.group.raft.demand is Demand.NONE


async def test_resting_followers_replace_a_leader_that_stops() -> None:
    async with NodeGroup(3, report=NEWEST) as nodes:
        shop = GroupId((await nodes.create("shop")).id)

        def rests(member: Member) -> bool:
            replica, driver = member.node.replicas.get(shop), member.node.driver
            return replica is not None and driver._rests_until.get(replica.group, 0) > 0

        await eventually(lambda: all(map(rests, nodes.members.values())))
        [leader] = [one for one in nodes.members.values() if one.node.replicas[shop].group.leads]
        await leader.stop()
        await nodes.call(Call(put=PutRequest(namespace="shop", key=b"k", ttl_ms=1)))
        machines = [
            one.node.replicas[shop].group.machine for one in nodes.members.values() if one.is_up
        ]
        await eventually(lambda: all(machine.swept for machine in machines))
