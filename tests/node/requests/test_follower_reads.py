"""A follower answers linearizable reads, or leaves them to the leader."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from kvorum._base.security.tokens import create_token
from kvorum.errors import NotLeader, PermissionDenied, TooStale
from kvorum_node.access.authorizer import Authorizer, Caller, Credentials
from kvorum_node.group import newest_state
from kvorum_node.raft.messages import ReadIndexReply, ReadIndexRequest
from kvorum_node.raft.types import Entry, Index, Term
from kvorum_node.requests.dispatch import Dispatcher
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.command_pb2 import Operation
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.eventually import eventually
from tests.support.node.calls import ask_one, error_of, execute, get
from tests.support.node.driven_node import DrivenNode
from tests.support.node.scripted_disk import ScriptedDisk
from tests.support.raft.raft_messages import append, heartbeat, read_index_reply, read_index_request
from tools.support import commands


def entry(index: int, *operations: Operation, log_time_ms: int = 1_000) -> Entry:
    transactions = [commands.transaction(operation) for operation in operations]
    return replace(commands.entry(index, *transactions, log_time_ms=log_time_ms), term=Term(1))


class Follower(DrivenNode):
    """n1, which follows n2 in term 1. It never gives up a read, unless the test allows it."""

    async def follow(self) -> None:
        self.group._reads._tick_seconds = 3600
        self.dispatcher = Dispatcher(self.group)
        self.hear(heartbeat(1))
        await self.settle()

    async def get(self, caller: Caller | None = None) -> asyncio.Task[list[Reply]]:
        reading = asyncio.create_task(execute(self.dispatcher, [get(1, b"k")], caller=caller))
        await self.settle()
        return reading

    @property
    def requests(self) -> list[ReadIndexRequest]:
        return [message for message in self.sent if isinstance(message, ReadIndexRequest)]

    async def reply(self, index: int, *, log_time_ms: int = 1_000) -> None:
        self.hear(read_index_reply(1, self.requests[-1].number, index, log_time_ms=log_time_ms))
        await self.settle()


@pytest.fixture
async def follower() -> AsyncIterator[Follower]:
    async with Follower() as follower:
        await follower.follow()
        yield follower


async def test_reads_share_the_next_request_and_wait_for_its_index(follower: Follower) -> None:
    follower.hear(append(1, "0@0", [entry(1, commands.put(b"k", b"old"))]))
    first = await follower.get()
    later = [await follower.get() for _ in range(3)]
    assert len(follower.requests) == 1

    await follower.reply(1)
    assert (await first)[0].get.record.value == b"old"
    await follower.reply(2)
    assert not any(reading.done() for reading in later)
    follower.hear(append(1, "1@1", [entry(2, commands.put(b"k", b"new"))]))
    assert [reply.get.record.value for [reply] in await asyncio.gather(*later)] == [b"new"] * 3
    assert len(follower.requests) == 2


async def test_the_leader_answers_at_once_and_advances_log_time_with_one_entry() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        n1.submit(commands.put(b"k", ttl_ms=10))
        await n1.settle()
        await n1.accept()
        n1.clock_ms += 1_000
        for number in (7, 8):
            n1.sent.clear()
            n1.hear(read_index_request(1, number))
            reply = await n1.said(ReadIndexReply)
            assert (reply.index, reply.log_time_ms) == (2, n1.clock_ms)
            await n1.settle()
            assert n1.raft.log.last_index == 3
        await n1.accept()
        assert n1.group.machine.log_time_ms == n1.clock_ms


async def test_the_ttl_of_a_replaced_version_needs_no_second_request(follower: Follower) -> None:
    """Nothing expires, so an idle leader would never advance log time."""
    versions = [entry(1, commands.put(b"k", ttl_ms=10)), entry(2, commands.put(b"k"))]
    follower.hear(append(1, "0@0", versions))
    call = Call(id=1, get={"key": b"k", "revision": 1})
    reading = asyncio.create_task(execute(follower.dispatcher, [call]))
    await follower.settle()
    await follower.reply(2, log_time_ms=2_000)
    assert len(follower.requests) == 1
    assert (await reading)[0].get.record.revision == 1


async def test_a_follower_stops_asking_if_log_time_does_not_advance(follower: Follower) -> None:
    follower.hear(append(1, "0@0", [entry(1, commands.put(b"k", ttl_ms=10))]))
    reading = await follower.get()
    for _ in range(30):
        await follower.reply(1, log_time_ms=2_000)
    assert reading.done()
    assert "is not the leader" in reading.result()[0].error.message


async def test_the_expiry_of_another_key_needs_no_second_request(follower: Follower) -> None:
    both = entry(1, commands.put(b"k"), commands.put(b"other", ttl_ms=10))
    follower.hear(append(1, "0@0", [both]))
    reading = await follower.get()
    await follower.reply(1, log_time_ms=2_000)
    assert len(follower.requests) == 1
    assert (await reading)[0].get.HasField("record")


async def test_the_clock_of_the_leader_decides_about_expiry(follower: Follower) -> None:
    """The leader has answered before it has applied the record, which has expired already."""
    expiring = entry(2, commands.put(b"k", ttl_ms=10))
    follower.hear(append(1, "0@0", [entry(1), expiring], commit=2))
    reading = await follower.get()
    await follower.reply(1, log_time_ms=2_000)
    await eventually(lambda: len(follower.requests) == 2)
    follower.hear(append(1, "2@1", [entry(3, log_time_ms=2_000)]))
    await follower.reply(3, log_time_ms=2_000)
    [reply] = await reading
    assert reply.HasField("get")
    assert not reply.get.HasField("record")


async def test_rules_that_arrive_with_the_read_index_apply(follower: Follower) -> None:
    token, stored = create_token()
    rules = AccessRules(enabled=True, users=[{"name": "web", "tokens": [stored]}])
    authorizer = Authorizer(
        lambda: rules.SerializeToString() if follower.group.machine.applied else b"",
        now_ms=lambda: 0,
        catch_up=follower.settle,
    )
    follower.on_applied = lambda _: authorizer.reload()  # type: ignore[method-assign,assignment]  # like Replica
    follower.hear(append(1, "0@0", [entry(1)]))
    reading = await follower.get(Caller(authorizer, Credentials(token)))
    await follower.reply(1)
    assert isinstance(error_of((await reading)[0]), PermissionDenied)


async def test_waiting_reads_are_sent_to_a_new_leader(follower: Follower) -> None:
    reading = await follower.get()
    follower.hear(heartbeat(2, sender=3))
    assert error_of((await reading)[0]).metadata["leader"] == "n3"


async def test_a_follower_that_lags_refuses_reads_until_it_has_caught_up() -> None:
    async with Follower() as follower:
        await follower.follow()
        tick_seconds = follower.group._reads._tick_seconds = 0.01
        reading = await follower.get()
        await follower.reply(1)
        assert isinstance(error_of((await reading)[0]), NotLeader)
        assert isinstance(error_of(await ask_one(follower.dispatcher, get(1, b"k"))), NotLeader)
        assert len(follower.requests) == 1

        echo = int(follower.now / tick_seconds) + 1
        follower.raft.set_clock(echo)
        follower.hear(append(1, "0@0", [entry(1)]))
        follower.hear(replace(heartbeat(1, commit=1), committed=Index(1), echo=echo))
        await eventually(lambda: follower.raft.freshness.as_of)
        reading = await follower.get()
        assert len(follower.requests) == 2
        await reading


@pytest.mark.parametrize(
    ("cause", "election_timeouts", "is_kept"),
    [
        ("leader", 4, True),
        ("leader", 6, False),
        ("lag", 0.5, True),
        ("lag", 1.5, False),
        ("not heard", 0.5, True),
        ("not heard", 1.5, False),
    ],
)
async def test_a_follower_keeps_the_reads_that_a_busy_leader_delays(
    follower: Follower, cause: str, election_timeouts: float, is_kept: bool
) -> None:
    queue = follower.group._reads
    queue._is_leader_busy = lambda: True
    reading = await follower.get()
    if cause == "lag":
        await follower.reply(1)
    ticks = election_timeouts * follower.raft.settings.election_ticks
    follower.raft.set_clock(follower.raft.clock + int(ticks))
    follower.hear(replace(heartbeat(1), echo=0 if cause == "not heard" else 1))
    await follower.settle()
    queue._check_waiting(follower.now + ticks * queue._tick_seconds)
    follower.hear(append(1, "0@0", [entry(1)]))
    await follower.reply(1)
    assert (await reading)[0].HasField("get") == is_kept


async def test_heartbeats_do_not_prove_the_newest_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(newest_state, "CATCH_UP_SECONDS", 0.05)
    async with Follower() as follower:
        await follower.follow()
        follower.group._reads._tick_seconds = 0.001
        follower.hear(append(1, "0@0", [entry(1)]))
        fresh = replace(heartbeat(1, commit=1), committed=Index(1), echo=2**60)
        follower.raft.set_clock(fresh.echo)
        follower.hear(fresh)
        await eventually(lambda: follower.raft.freshness.as_of)
        with pytest.raises(TooStale, match="no majority has confirmed the leader"):
            await newest_state.wait_for_newest_state(follower.group)


async def test_a_follower_whose_disk_hangs_refuses_reads() -> None:
    disk = ScriptedDisk()
    async with Follower(log=disk) as follower:
        await follower.follow()
        follower.group._reads._tick_seconds = 0.001
        disk.hold()
        try:
            follower.hear(append(1, "0@0", [entry(1)]))
            assert isinstance(error_of(await ask_one(follower.dispatcher, get(1, b"k"))), NotLeader)
        finally:
            disk.release()
