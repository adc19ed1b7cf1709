"""Bulk writes wait for each other only while clients also make single calls."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvorum import limits
from kvorum.errors import NotLeader
from kvorum_node.requests import bulk
from kvorum_node.requests.admission import Admission
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.translation import PendingWrite
from kvorumpb.v1.kv_pb2 import Call, Reply, TxnRequest
from tests.support.eventually import eventually
from tests.support.node.calls import add, create_replies, error_of, execute, get, put
from tests.support.node.driven_node import NEVER_SECONDS, DrivenNode
from tests.support.node.node_group import NEWEST, NodeGroup
from tests.support.raft.raft_messages import heartbeat
from tools.support import commands

WEIGHT = bulk.MIN_WEIGHT
BULK_WRITE = PendingWrite(1, "txn", reading=False, changes=WEIGHT, weight=WEIGHT)


def chunk(call: int, items: int = WEIGHT, value: bytes = b"") -> Call:
    puts = (commands.put(b"%d" % number, value) for number in range(items))
    return Call(id=call, txn=TxnRequest(transaction=commands.transaction(*puts)))


class Leader(DrivenNode):
    async def serve(self) -> None:
        await self.lead()
        self.admission = Admission()
        self.dispatcher = Dispatcher(self.group, self.admission)
        self.replies: list[Reply] = []
        await self.ask(chunk(0))  # The load begins.
        await self.commit()
        self.replies.clear()

    async def ask(self, *calls: Call) -> None:
        self.dispatcher.dispatch(calls, lambda some: self.replies.extend(create_replies(some)))
        await self.settle()

    async def commit(self) -> list[int]:
        """Commit the present log, and return the IDs of the calls that this answers."""
        await self.settle()
        self.replies.clear()
        await self.accept()
        await self.settle()
        assert not any(reply.HasField("error") for reply in self.replies)
        return sorted(reply.id for reply in self.replies)


@pytest.fixture
async def leader(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Leader]:
    monkeypatch.setattr(bulk, "MAX_RUNNING_WEIGHT", WEIGHT)
    monkeypatch.setattr(bulk, "RUNNING_SECONDS", NEVER_SECONDS)
    monkeypatch.setattr(bulk, "RECENT_SECONDS", NEVER_SECONDS)
    monkeypatch.setattr(bulk, "PAUSE_FACTOR", 0)
    async with Leader() as leader:
        await leader.serve()
        yield leader


@pytest.mark.parametrize("single", [put(1, b"k"), add(1, b"k")], ids=["put", "transaction"])
async def test_single_calls_overtake_waiting_chunks(leader: Leader, single: Call) -> None:
    large_values = chunk(4, 2, bytes(WEIGHT * limits.KIB))
    await leader.ask(single)
    await leader.ask(chunk(2), chunk(3), chunk(5, items=1), large_values, chunk(6, items=2))
    assert [await leader.commit() for _ in range(3)] == [[1, 2, 5, 6], [3], [4]]


async def test_one_large_value_with_small_changes_does_not_wait(leader: Leader) -> None:
    cache_set = chunk(4, items=3)
    cache_set.txn.transaction.operations[1].put.value = bytes(400 * limits.KIB)
    await leader.ask(put(1, b"k"), chunk(2), chunk(3), cache_set)
    assert await leader.commit() == [1, 2, 4]


@pytest.mark.parametrize("has_id", [True, False], ids=["another client", "another size"])
async def test_a_lone_bulk_write_waits_for_one_chunk_of_a_load(
    leader: Leader, has_id: bool
) -> None:
    lone = chunk(5, 4 * WEIGHT if has_id else WEIGHT)
    if has_id:
        lone.txn.origin.client_id = lone.txn.origin.sequence = 1
    await leader.ask(Call(register_client={"client_id": 1}), put(1, b"k"))
    await leader.ask(*(chunk(call, 4 * WEIGHT) for call in (2, 3, 4)), lone)
    assert [await leader.commit() for _ in range(4)] == [[0, 1, 2], [5], [3], [4]]


async def test_a_pause_follows_a_chunk(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "PAUSE_FACTOR", 1000 * NEVER_SECONDS)
    await leader.ask(put(1, b"k"), chunk(2), chunk(3))
    began = leader.now
    await eventually(lambda: leader.now > began)
    assert await leader.commit() == [1, 2]
    await leader.ask(put(4, b"k"))
    assert await leader.commit() == [4]


async def test_a_load_that_runs_alone_does_not_wait(leader: Leader) -> None:
    leader.admission.bulk.note_single_call(leader.now - 2 * NEVER_SECONDS)
    await leader.ask(chunk(1, items=1), chunk(2), chunk(3))
    assert await leader.commit() == [1, 2, 3]


async def test_a_group_without_a_majority_does_not_stop_the_load_of_another(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "RUNNING_SECONDS", 0.01)
    await leader.ask(put(1, b"k"), chunk(2), chunk(3))
    async with DrivenNode(voters=1) as other:
        loading = asyncio.create_task(
            execute(Dispatcher(other.group, leader.admission), [chunk(4)])
        )
        await eventually(loading.done)
        assert loading.result()[0].txn.result.succeeded


async def test_the_queue_is_limited(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "MAX_WAITING_WEIGHT", WEIGHT)
    await leader.ask(put(1, b"k"), chunk(2), chunk(3), chunk(4))
    assert await leader.commit() == [1, 2, 3]


async def test_a_shutdown_starts_the_waiting_chunks(leader: Leader) -> None:
    await leader.ask(put(1, b"k"), chunk(2), chunk(3))
    leader.dispatcher.drain()
    assert await leader.commit() == [1, 2, 3]


async def test_waiting_chunks_are_sent_to_a_new_leader(leader: Leader) -> None:
    await leader.ask(put(1, b"k"), chunk(2), chunk(3), chunk(4))
    leader.hear(heartbeat(2, commit=leader.raft.log.last_index))
    await eventually(lambda: len(leader.replies) == 4)
    assert [type(error_of(reply)) for reply in leader.replies if reply.id > 2] == [NotLeader] * 2


def test_only_calls_during_a_load_count() -> None:
    queue = bulk.BulkQueue()
    queue.note_single_call(10.0)
    assert not queue.select([BULK_WRITE], 10.1)
    queue.note_single_call(10.2)
    assert queue.select([BULK_WRITE], 10.3)


@pytest.mark.slow
async def test_a_read_on_another_node_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "RECENT_SECONDS", NEVER_SECONDS)
    now = asyncio.get_running_loop().time
    async with NodeGroup(2, report=NEWEST) as nodes:
        [follower] = await nodes.followers()
        queue = follower.node.admission.bulk
        assert not queue.select([BULK_WRITE], now())
        await (await nodes.leader()).call(get(1, b"k"))
        await eventually(lambda: queue.select([BULK_WRITE], now()))
        assert not queue.has_single_calls(now()), "it must not report the calls of its peer"
