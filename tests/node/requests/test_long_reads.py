"""Lists that need several slices: others are served meanwhile, and their number is limited."""

import asyncio
from collections.abc import Iterable

import pytest

from kvorum import limits
from kvorum._base.protocol.status import from_status
from kvorum.errors import (
    DeadlineExceeded,
    Overloaded,
    ShuttingDown,
)
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.message import Answer
from kvorumpb.v1.command_pb2 import (
    Command,
    CommandBatch,
)
from kvorumpb.v1.kv_pb2 import (
    Call,
    IndexSelection,
    ListRequest,
    Reply,
    TxnRequest,
)
from tests.support.client.backends import long_reads_of
from tests.support.eventually import eventually
from tests.support.node.calls import ask, ask_one, create_replies, error_of, get, put
from tests.support.node.driven_node import DrivenNode
from tools.support import commands

pytestmark = pytest.mark.slow


def count(call: int, timeout_ms: int = 0) -> Call:
    request = ListRequest(page_size=1, count=True, index=IndexSelection(index="i"))
    return Call(id=call, timeout_ms=timeout_ms, list=request)


async def fill_index(dispatcher: Dispatcher, records: int) -> None:
    calls = [put(number, b"k%d" % number) for number in range(records)]
    for call in calls:
        call.put.index_entries.add(index="i")
    await ask(dispatcher, *calls)


@pytest.fixture
def slow_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes each slice of a list end after one record."""
    monkeypatch.setattr("kvorum_node.requests.reads.begin_slice", lambda *_: lambda: True)


@pytest.mark.usefixtures("slow_counts")
async def test_other_calls_are_served_during_a_long_count(dispatcher: Dispatcher) -> None:
    await fill_index(dispatcher, 500)
    answered: list[Reply] = []
    dispatcher.dispatch([count(1)], lambda some: answered.extend(create_replies(some)))
    assert (await ask_one(dispatcher, get(2, b"k0"))).get.revision == 500
    # The count is held, because a write waits for a thread, which can take any number of slices.
    async with long_reads_of(dispatcher)._slices:
        assert (await ask_one(dispatcher, put(3, b"new"))).put.revision == 501
    assert not answered
    await eventually(lambda: answered)
    [reply] = answered
    assert (reply.id, reply.list.count, reply.list.revision) == (1, 500, 500)
    assert [record.key for record in reply.list.records] == [b"k0"]


async def test_a_count_of_zero_is_returned(dispatcher: Dispatcher) -> None:
    replies = await ask(dispatcher, count(1), Call(id=2, list=ListRequest()))
    assert replies[1].list.HasField("count")
    assert replies[1].list.count == 0
    assert not replies[2].list.HasField("count")


@pytest.mark.usefixtures("slow_counts")
async def test_concurrent_long_lists_are_limited(dispatcher: Dispatcher) -> None:
    await fill_index(dispatcher, 50)
    most = limits.MAX_LONG_LISTS
    for _ in range(2):  # in the second round, the first lists are finished
        replies = await ask(dispatcher, *(count(number) for number in range(most + 1)))
        refused = [number for number, reply in replies.items() if reply.HasField("error")]
        assert len(refused) == 1
        assert isinstance(error_of(replies[refused[0]]), Overloaded)
    of_keys = [Call(id=number, list=ListRequest(count=True)) for number in range(3 * most)]
    assert {reply.list.count for reply in (await ask(dispatcher, *of_keys)).values()} == {50}


@pytest.mark.usefixtures("slow_counts")
async def test_lists_that_skip_expired_records_wait_for_each_other(
    n1: DrivenNode, dispatcher: Dispatcher
) -> None:
    expiring = [
        commands.transaction(commands.put(b"k%d" % number, ttl_ms=5)) for number in range(50)
    ]
    calls = [
        Call(id=number, txn=TxnRequest(transaction=one)) for number, one in enumerate(expiring)
    ]
    n1.clock_ms += 1
    await n1.group.submit(
        CommandBatch(
            commands=[Command(transaction=call.txn.transaction) for call in calls]
        ).SerializeToString(),
        len(calls),
        deadline=n1.now + 60,
    )
    n1.clock_ms += 10
    await ask(dispatcher, put(1, b"z"))
    most = limits.MAX_LONG_LISTS
    lists = [Call(id=number, list=ListRequest()) for number in range(most + 1)]
    asking, running = asyncio.create_task(ask(dispatcher, *lists)), []
    while not asking.done():
        running.append(len(long_reads_of(dispatcher)._others))
        await asyncio.sleep(0)
    assert max(running) == most
    for reply in asking.result().values():
        assert [record.key for record in reply.list.records] == [b"z"]


@pytest.mark.usefixtures("slow_counts")
async def test_a_long_list_ends_at_its_deadline(
    dispatcher: Dispatcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill_index(dispatcher, 20_000)
    monkeypatch.setattr(long_reads_of(dispatcher), "next_slice", lambda: asyncio.sleep(0.02))
    reply = await ask_one(dispatcher, count(1, timeout_ms=50))
    error = from_status(reply.error)
    assert isinstance(error, DeadlineExceeded)
    assert not error.maybe_applied


@pytest.mark.usefixtures("slow_counts")
async def test_closing_the_dispatcher_ends_long_lists(dispatcher: Dispatcher) -> None:
    await fill_index(dispatcher, 100)
    before = asyncio.all_tasks()
    answered: list[Reply] = []

    def emit(some: Iterable[Answer]) -> None:
        answered.extend(create_replies(some))

    dispatcher.dispatch([count(number) for number in range(limits.MAX_LONG_LISTS)], emit)
    await eventually(lambda: asyncio.all_tasks() > before)
    await dispatcher.close()
    assert asyncio.all_tasks() == before
    assert [type(error_of(reply)) for reply in answered] == [ShuttingDown] * limits.MAX_LONG_LISTS
