"""When a node is alive, and when it is ready, with every possible reason."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from kvorum_node.group.timing import Timing
from kvorum_node.node import Node
from kvorum_node.observability import metrics, readiness
from kvorum_node.observability import probes as module
from kvorum_node.observability.probes import (
    CHECK_SECONDS,
    STUCK_SECONDS,
    Probes,
    Unanswered,
)
from kvorum_node.observability.readiness import Readiness
from kvorum_node.raft.types import Index, NodeId
from kvorum_node.storage.data_directory import Identity, Storage
from kvorumpb.v1.command_pb2 import Command, CommandBatch, Transaction
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import NodeGroup
from tests.support.node.scripted_disk import ScriptedDisk
from tools.support.commands import put

pytestmark = pytest.mark.slow

ENOUGH_CHECKS = round(STUCK_SECONDS / CHECK_SECONDS)


def why_not_ready(node: Node, behind_seconds: float) -> list[str]:
    return Readiness(behind_seconds).why_not(node)


@pytest.fixture
def disk() -> ScriptedDisk:
    return ScriptedDisk()


@pytest.fixture
async def n1(disk: ScriptedDisk) -> AsyncIterator[Node]:
    """A single-member group on a disk that the test can block."""
    storage = replace(Storage.memory(Identity("test", NodeId(1))), log=disk)
    timing = Timing(tick_seconds=0.01, election_timeout_seconds=0.1)
    node = Node(storage, {NodeId(1): "h1:7100"}, timing=timing, log_max_bytes=1 << 20)
    node.start()
    await eventually(lambda: not why_not_ready(node, 5.0))
    yield node
    disk.release()
    await node.stop()


def write(node: Node) -> asyncio.Future[Any]:
    commands = CommandBatch(commands=[Command(transaction=Transaction(operations=[put(b"k")]))])
    deadline = asyncio.get_running_loop().time() + 3600
    return node.replica.group.submit(commands.SerializeToString(), 1, deadline=deadline)


# Alive.


async def test_a_node_without_peers_is_alive() -> None:
    timing = Timing(tick_seconds=0.01, election_timeout_seconds=0.1)
    storage = Storage.memory(Identity("test", NodeId(1)))
    addresses = {NodeId(number): f"127.0.0.1:{number}" for number in (1, 2, 3)}
    node = Node(storage, addresses, timing=timing, log_max_bytes=1 << 20)
    node.start()
    probes = Probes("n1")
    probes.serving(node)
    for _ in range(ENOUGH_CHECKS + 2):
        counted = node.replica.group.ticked_at
        await eventually(lambda: node.replica.group.ticked_at != counted)  # noqa: B023 - it is awaited here
        probes.check()
    assert probes.why_not_alive() == []
    assert probes.why_not_ready() == [
        "a new cluster needs all its members, and n2, n3 must start",
        "n1 hears no leader",
    ]
    await node.stop()


async def test_a_slow_disk_is_alive_and_a_hanging_one_is_not(n1: Node, disk: ScriptedDisk) -> None:
    probes = Probes("n1")
    probes.serving(n1)
    assert probes.why_not_ready() == []
    disk.hold()
    writing = write(n1)
    begun = disk.syncs_done + 1
    await eventually(lambda: disk.syncs_begun == begun)
    probes.check()
    # An earlier check may have seen the tick already.
    for _ in range(ENOUGH_CHECKS - probes._checks_without_progress):
        probes.check()
        assert probes.why_not_alive() == []
    probes.check()
    assert probes.why_not_alive() == [
        "the Raft driver has made no progress for 121 s: its disk hangs"
    ]
    disk.release()
    await writing
    ticked = n1.replica.group.ticked_at
    await eventually(lambda: n1.replica.group.ticked_at != ticked)
    probes.check()
    assert probes.why_not_alive() == []


async def test_a_process_that_starts_or_shuts_down_is_alive(n1: Node, disk: ScriptedDisk) -> None:
    probes = Probes("n1")
    for _ in range(2 * ENOUGH_CHECKS):
        probes.check()
    assert probes.why_not_alive() == []
    probes.serving(n1)
    disk.hold()
    writing = write(n1)
    probes.ending()
    for _ in range(2 * ENOUGH_CHECKS):
        probes.check()
    assert probes.why_not_alive() == []
    disk.release()
    await writing


async def test_a_blocked_event_loop_is_not_alive() -> None:
    probes = Probes("n1", stuck_seconds=0.05)
    found: list[str] = []
    condemned = threading.Event()

    def ask() -> None:
        end = time.monotonic() + DEADLINE_SECONDS
        while not found and time.monotonic() < end:
            found.extend(probes.why_not_alive())
        condemned.set()

    asking = asyncio.create_task(asyncio.to_thread(ask))
    await asyncio.sleep(0)
    condemned.wait(30)  # this blocks the event loop
    await asking
    assert len(found) == 1
    assert found[0].startswith("the event loop has made no progress for ")
    probes.check()
    assert await asyncio.to_thread(probes.why_not_alive) == []


async def test_a_process_that_was_suspended_is_alive() -> None:
    """For example after SIGCONT: time has passed, but there was no check."""
    probes = Probes("n1")
    probes._checked_at -= 2 * STUCK_SECONDS
    assert await asyncio.to_thread(probes.why_not_alive) == []
    [silent] = await asyncio.to_thread(lambda: probes.why_not_ready()[1:])
    assert silent == "the event loop has made no progress for 240 s"


# Ready.


async def test_a_starting_process_reports_its_current_step() -> None:
    probes = Probes("n1")
    assert probes.why_not_ready() == ["n1 is starting"]
    probes.starting("it opens d")
    assert probes.why_not_ready() == ["n1 is starting: it opens d"]
    assert not probes.is_ready


async def test_a_process_that_shuts_down_is_not_ready(n1: Node) -> None:
    probes = Probes("n1")
    probes.serving(n1)
    assert probes.is_ready
    change = probes.change
    probes.ending()
    assert probes.why_not_ready() == ["n1 is shutting down"]
    assert change.is_set()
    probes.check()
    assert probes.why_not_ready() == ["n1 is shutting down"]


async def test_a_process_that_is_stopped_during_its_start_is_never_ready(n1: Node) -> None:
    probes = Probes("n1")
    probes.ending()
    probes.serving(n1)
    assert probes.why_not_ready() == ["n1 is shutting down"]


async def test_members_are_ready_while_a_majority_is_there() -> None:
    async with NodeGroup(3) as group:
        leader = await group.leader()
        nodes = [member.node for member in group.members.values()]
        await eventually(lambda: not any(why_not_ready(node, 5.0) for node in nodes))
        probes = Probes("n")
        probes.serving(leader.node)
        for member in group.members.values():
            if member is not leader:
                await member.stop()
        # The node notifies the probes. This test runs no checks, which may be among the reasons.
        lost = f"n{leader.id} hears no leader"
        await eventually(lambda: lost in probes.why_not_ready())
        assert probes.why_not_alive() == []
        probes.close()


async def test_a_node_that_joins_is_ready_once_it_is_a_voter() -> None:
    async with NodeGroup(2) as group:
        leader = await group.leader()
        added = await group.make(3)
        await added.start(None)
        whys: set[str] = {*why_not_ready(added.node, 5.0)}
        assert whys == {"n3 does not know yet that it is a member", "n3 hears no leader"}
        forget = added.node.replica.listen(lambda: whys.update(why_not_ready(added.node, 5.0)))
        await leader.node.replica.member_changes.add(added.address, NodeId(3), learner=False)
        await eventually(lambda: not why_not_ready(added.node, 5.0))
        forget()
        assert "n3 is joining: it is not a voter yet" in whys
        assert NodeId(3) in added.node.replica.group.raft.configuration.voters


async def test_a_permanent_learner_is_ready() -> None:
    async with NodeGroup(1) as group:
        leader = await group.leader()
        added = await group.make(2)
        await added.start(None)
        await leader.node.replica.member_changes.add(added.address, NodeId(2), learner=True)
        await eventually(lambda: not why_not_ready(added.node, 5.0))
        assert added.node.replica.group.raft.configuration.joining == frozenset()


async def test_a_follower_that_is_behind_is_not_ready() -> None:
    async with NodeGroup(3) as group:
        leader = await group.leader()
        follower = next(one for one in group.members.values() if one is not leader)
        await eventually(lambda: not why_not_ready(follower.node, 5.0))
        freshness = follower.node.replica.group.raft.freshness
        [why] = why_not_ready(follower.node, -1.0)
        assert f"n{follower.id} may be " in why
        freshness.as_of = None
        assert why_not_ready(follower.node, 5.0) == [
            f"n{follower.id} has not caught up with a leader since it was started"
        ]


async def test_a_node_with_many_unapplied_entries_is_not_ready(n1: Node) -> None:
    log = n1.replica.group.raft.log
    committed = log.committed
    try:
        log.committed = Index(n1.replica.group.machine.applied + 1_001)
        assert why_not_ready(n1, 5.0) == ["n1 has not applied 1,001 committed entries yet"]
        log.committed = Index(n1.replica.group.machine.applied + 1_000)
        assert why_not_ready(n1, 5.0) == []
    finally:
        log.committed = committed


async def test_a_leader_is_ready_once_a_majority_has_confirmed_it(
    n1: Node, disk: ScriptedDisk
) -> None:
    role: Any = n1.replica.group.raft.role
    role.established = False
    assert why_not_ready(n1, 5.0) == ["n1 leads, but no majority has confirmed it yet"]
    role.established = True


# Metrics.


async def test_metrics_are_created_on_the_event_loop(
    n1: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = threading.get_ident()
    rendered: list[tuple[Node | None, int]] = []

    def render(node: Node | None, _: object) -> bytes:
        rendered.append((node, threading.get_ident()))
        return b"metrics"

    monkeypatch.setattr(metrics, "render", render)
    probes = Probes("n1")
    assert await asyncio.to_thread(probes.metrics) == b"metrics"
    probes.serving(n1)
    assert await asyncio.to_thread(probes.metrics) == b"metrics"
    assert rendered == [(None, loop), (n1, loop)]
    monkeypatch.setattr(module, "METRICS_SECONDS", 0.1)
    refused = threading.Event()

    def ask() -> None:
        with pytest.raises(Unanswered, match="the event loop did not respond within 0 s"):
            probes.metrics()
        refused.set()

    asking = asyncio.create_task(asyncio.to_thread(ask))
    await asyncio.sleep(0)
    refused.wait(30)
    await asking
    assert rendered[2:] == []  # the late metrics are not created any more


@pytest.mark.slow
@pytest.mark.parametrize("end", ["it connects", "it stops", "the time is over"])
async def test_a_restarted_node_waits_for_a_follower_that_cannot_reach_it(
    monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(readiness, "CONNECT_SECONDS", 10 * DEADLINE_SECONDS)
    async with NodeGroup(3) as group:
        moved, other = await group.followers()
        addresses = other.node.replica.group.addresses
        await moved.stop()
        other.node._transport.set_members({**addresses, moved.id: other.address})
        await moved.start(None)
        ready = Readiness(5.0)
        await eventually(lambda: not moved.node.missing_members)
        why = f"{moved.node} is not connected to {other.node} in both directions yet"
        await eventually(lambda: ready.why_not(moved.node) == [why])
        if end == "it connects":
            other.node._transport.set_members(addresses)
        elif end == "it stops":
            await other.stop()
        else:
            monkeypatch.setattr(readiness, "CONNECT_SECONDS", 0.0)
        await eventually(lambda: not ready.why_not(moved.node))
