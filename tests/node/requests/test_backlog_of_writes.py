"""An overloaded group lets writes wait in their order, and drops calls that would end too late."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvorum.errors import Overloaded, ShuttingDown
from kvorum_node.requests import backlog, message
from kvorum_node.requests.dispatch import Dispatcher
from kvorumpb.v1.kv_pb2 import STALE, Call, Reply
from tests.support.node.calls import create_replies, error_of, get, put
from tests.support.node.driven_node import DrivenNode


class Leader(DrivenNode):
    """A leader with one unanswered write, which leaves no room for further ones."""

    async def serve(self) -> None:
        await self.lead()
        self.dispatcher = Dispatcher(self.group)
        self.replies: dict[int, Reply] = {}
        await self.ask(put(0, b"running"))

    async def ask(self, *calls: Call) -> None:
        self.dispatcher.dispatch(
            calls, lambda some: self.replies.update((one.id, one) for one in create_replies(some))
        )
        await self.settle()

    async def commit(self) -> list[int]:
        """Commit the present log, and return the IDs of the calls that this answers."""
        self.replies.clear()
        await self.accept()
        await self.settle()
        await self.settle()
        return list(self.replies)


@pytest.fixture
async def leader(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Leader]:
    monkeypatch.setattr(backlog, "MIN_RUNNING_WRITES", 1)
    monkeypatch.setattr(backlog, "TARGET_SECONDS", 0)
    async with Leader() as node:
        await node.serve()
        yield node


def stale_read(call: int, timeout_ms: int = 0) -> Call:
    read = get(call, b"k")
    read.get.consistency, read.timeout_ms = STALE, timeout_ms
    return read


async def test_writes_wait_in_their_order_and_reads_and_renewals_do_not(leader: Leader) -> None:
    renewal = {
        "checks": [{"key": b"lock", "exists": True}],
        "operations": [{"touch": {"key": b"lock", "ttl_ms": 5000}}],
    }
    await leader.ask(put(1, b"k"), put(2, b"k"))
    await leader.ask(put(3, b"k"), stale_read(4), Call(id=5, txn={"transaction": renewal}))
    assert leader.replies[4].HasField("get")
    assert [await leader.commit() for _ in range(3)] == [[0, 5], [1, 2], [3]]


async def test_a_write_that_has_waited_too_long_is_not_executed(leader: Leader) -> None:
    late = put(1, b"late")
    late.timeout_ms = 100
    await leader.ask(late, put(2, b"in time"))
    await asyncio.sleep(0.06)
    assert sorted(await leader.commit()) == [0, 1]
    error = error_of(leader.replies[1])
    assert type(error) is Overloaded
    assert error.retry_delay_seconds == message.RESERVE_SECONDS
    assert await leader.commit() == [2]
    assert leader.group.machine.get(b"late") is None


async def test_a_read_whose_reply_has_waited_too_long_is_not_executed(leader: Leader) -> None:
    answers = []
    leader.dispatcher.dispatch([stale_read(1, timeout_ms=100), stale_read(2)], answers.append)
    await asyncio.sleep(0.06)
    late, in_time = (reply for some in answers for reply in create_replies(some))
    assert type(error_of(late)) is Overloaded
    assert in_time.HasField("get")


async def test_a_node_that_stops_refuses_the_waiting_writes(leader: Leader) -> None:
    await leader.ask(put(1, b"k"))
    await leader.dispatcher.close()
    assert type(error_of(leader.replies[1])) is ShuttingDown
