"""Tests reads of expiring records, on nodes whose clock only the test moves."""

import asyncio

import pytest

from kvorum.errors import DeadlineExceeded, NotLeader
from kvorum_node.raft.messages import AppendEntries, Heartbeat
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.command_pb2 import (
    Command,
    CommandBatch,
    Operation,
    PutOperation,
    Sweep,
    TouchOperation,
    Transaction,
)
from kvorumpb.v1.kv_pb2 import LEASE, Call, GetRequest, Reply
from tests.support.eventually import eventually
from tests.support.node.calls import ask_one, error_of, get
from tests.support.node.driven_node import DrivenNode
from tests.support.raft.raft_messages import append, entries, heartbeat, heartbeat_reply
from tools.support.commands import put

MINUTE = 60_000


def put_for(key: bytes, ttl_ms: int) -> Operation:
    return Operation(put=PutOperation(key=key, value=b"value", ttl_ms=ttl_ms))


def batch(log_time_ms: int, *operations: Operation) -> bytes:
    commands = [Command(transaction=Transaction(operations=[one])) for one in operations]
    return CommandBatch(format=2, log_time_ms=log_time_ms, commands=commands).SerializeToString()


async def is_present(node: DrivenNode, key: bytes) -> bool:
    reply = await ask_one(Dispatcher(node.group), get(1, key))
    assert reply.HasField("get")
    return reply.get.HasField("record")


async def confirmed_get(node: DrivenNode, key: bytes) -> asyncio.Task[Reply]:
    node.sent.clear()
    reading = asyncio.create_task(ask_one(Dispatcher(node.group), get(1, key)))
    node.hear(heartbeat_reply(1, read_round=(await node.said(Heartbeat)).read_round))
    return reading


async def lead_until_an_expiry(node: DrivenNode) -> None:
    await node.lead()
    node.submit(put_for(b"t", 100), put(b"k"))
    await node.settle()
    await node.accept()
    node.clock_ms += 100


async def test_a_read_after_an_expiry_advances_log_time() -> None:
    async with DrivenNode(voters=1) as n1:
        await n1.submit(put_for(b"t", 100))
        last = n1.group.log.last_index()
        n1.clock_ms += 99
        assert await is_present(n1, b"t")
        n1.clock_ms += 1
        assert not await is_present(n1, b"t")
        assert n1.group.machine.log_time_ms == n1.clock_ms
        n1.clock_ms += 1
        assert not await is_present(n1, b"t")
        assert n1.group.log.last_index() == last + 1, "once is enough"


async def test_only_the_read_of_the_expired_record_waits_for_the_commit() -> None:
    async with DrivenNode() as n1:
        await lead_until_an_expiry(n1)
        reading = await confirmed_get(n1, b"t")
        sent = await n1.said(AppendEntries, lambda one: bool(one.entries))
        assert CommandBatch.FromString(sent.entries[0].data).log_time_ms == n1.clock_ms
        other = await confirmed_get(n1, b"k")
        await eventually(other.done)
        assert other.result().get.HasField("record")
        cached = Call(id=1, get=GetRequest(key=b"k", consistency=LEASE))
        assert (await ask_one(Dispatcher(n1.group), cached)).get.HasField("record")
        assert not reading.done()
        await n1.accept()
        assert (await reading).get.log_time_ms == n1.clock_ms
        assert not (await reading).get.HasField("record")


async def test_a_queued_write_advances_log_time() -> None:
    async with DrivenNode(voters=1) as n1:
        await n1.submit(put_for(b"t", 100))
        last = n1.group.log.last_index()
        n1.clock_ms += 100
        await asyncio.gather(n1.group.advance_time(deadline=n1.now + 60), n1.submit(put(b"k")))
        assert n1.group.log.last_index() == last + 1
        assert n1.group.machine.get(b"t") is None


async def test_the_wait_for_log_time_ends_at_the_deadline() -> None:
    async with DrivenNode() as n1:
        await lead_until_an_expiry(n1)
        read = n1.group.advance_time(deadline=n1.now)
        await n1.tick()
        assert isinstance(read.exception(), DeadlineExceeded)


async def test_a_disconnected_leader_does_not_expire_a_renewed_record() -> None:
    """On a disconnected leader, a record expires, but it cannot commit this."""
    async with DrivenNode() as n1:
        await n1.lead()
        n1.submit(put_for(b"lease", 100))
        await n1.settle()
        await n1.accept()
        n1.clock_ms += 100
        sweep = CommandBatch(commands=[Command(sweep=Sweep(limit=10))]).SerializeToString()
        swept = n1.group.submit(sweep, 1, deadline=n1.now + 3600)
        read = n1.read()
        await n1.settle()
        assert n1.raft.log.last_index == 3
        assert not read.done()
        assert n1.group.machine.get(b"lease") is not None
        # n2 is the leader now, and n3 has accepted the renewal at log time 1050.
        renewal = batch(1_050, Operation(touch=TouchOperation(key=b"lease", ttl_ms=100)))
        n1.hear(append(2, "2@1", entries("3@2", data=renewal), commit=3))
        await eventually(lambda: n1.group.machine.applied == 3)
        for one in (read, swept):
            with pytest.raises(NotLeader):
                await one
        record = n1.group.machine.get(b"lease")
        assert record is not None
        assert record.expire_time_ms == 1_150


async def test_a_read_fails_when_leadership_is_lost_while_it_waits_for_the_time() -> None:
    async with DrivenNode() as n1:
        await lead_until_an_expiry(n1)
        reading = await confirmed_get(n1, b"t")
        await n1.said(AppendEntries, lambda one: bool(one.entries))
        n1.hear(heartbeat(2))
        assert isinstance(error_of(await reading), NotLeader)


@pytest.mark.parametrize("skew_ms", [-10 * MINUTE, 10 * MINUTE])
async def test_a_new_leader_continues_the_log_time_of_the_old_one(skew_ms: int) -> None:
    async with DrivenNode() as n1:
        n1.clock_ms = 20 * MINUTE + skew_ms
        log_time_ms = 20 * MINUTE
        log = entries("1@1", data=batch(log_time_ms, put_for(b"t", 5_000)))
        n1.hear(append(1, log=log, commit=1))
        await eventually(lambda: n1.group.machine.applied == 1)
        n1.clock_ms += 3_000
        await n1.lead()
        n1.submit(put(b"k"))
        await n1.settle()
        await n1.accept()
        assert abs(n1.group.machine.log_time_ms - (log_time_ms + 3_000)) <= 2
        assert n1.group.machine.get(b"t") is not None


@pytest.mark.parametrize("skew_ms", [-10 * MINUTE, 10 * MINUTE])
async def test_a_new_leader_continues_the_log_time_of_unapplied_entries(skew_ms: int) -> None:
    """The first leader has acknowledged a write, and fails before its next heartbeat."""
    async with DrivenNode() as n1:
        log_time_ms = 20 * MINUTE
        n1.clock_ms = log_time_ms + skew_ms
        n1.hear(append(1, log=entries("1@1", data=batch(log_time_ms, put_for(b"t", 5_000)))))
        await eventually(lambda: n1.raft.log.stable_index == 1)
        await n1.win_election()
        announced_ms = n1.group.now_ms()
        n1.clock_ms += 1_000
        n1.submit(put(b"k"))
        await n1.settle()
        await n1.accept()
        assert n1.group.machine.get(b"t") is not None
        assert abs(n1.group.machine.log_time_ms - (log_time_ms + 1_000)) <= 1
        assert announced_ms == log_time_ms, "heartbeats pass this time to the followers"


@pytest.mark.parametrize("state_is_lost", [False, True])
async def test_downtime_counts_without_a_stored_clock(state_is_lost: bool) -> None:
    """The node is killed right after its first write."""
    async with DrivenNode(voters=1) as n1:
        await n1.submit(put_for(b"t", MINUTE))
    state = MemoryEngine() if state_is_lost else None
    async with DrivenNode(voters=1, storage=n1.storage, state=state, clock_ms=5 * MINUTE) as n1:
        await n1.read()
        assert n1.group.now_ms() == 5 * MINUTE
        assert not await is_present(n1, b"t")


async def test_log_time_is_only_accepted_from_the_leader() -> None:
    async with DrivenNode() as n1:
        n1.hear(heartbeat(1))
        await eventually(lambda: n1.raft.leader == 2)
        n1.group.follow_clock(n1.raft.leader, 7 * MINUTE)  # type: ignore[arg-type]  # it is known
        assert n1.group.now_ms() == 7 * MINUTE
        n1.group.follow_clock(n1.raft.node, 8 * MINUTE)
        assert n1.group.now_ms() == 7 * MINUTE
