"""Transactions that read before they write: the revision at which they read."""

import asyncio

import pytest

from kvorum import KV, Transaction
from kvorum._calls.optimistic import RetryLoop
from kvorum.codecs import JSON
from kvorum.transaction import Attempts
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.client.transactions import Counted, value_of


@pytest.fixture
def kv(store: KV) -> KV:
    return store


async def test_a_write_to_an_empty_store_is_a_conflict(kv: KV) -> None:
    """Revision 0, the empty store, works like every other revision."""

    async def body(txn: Transaction) -> None:
        assert await txn.get("a") is None
        if counted.runs == 1:
            await asyncio.create_task(kv.put("b", 1))
        found = await txn.get("b")
        assert (found is None) == (counted.runs == 1)
        txn.put("a", 1)

    counted = Counted(body)
    await kv.transaction().run(counted)
    assert counted.runs == 2


async def test_concurrent_reads_are_of_one_revision(kv: KV) -> None:
    names = [f"k{number}" for number in range(20)]
    stop = asyncio.Event()
    begun = asyncio.Event()

    async def write() -> None:
        value = 0
        while not stop.is_set():
            value += 1
            built = kv.atomic()
            for name in names:
                built.put(name, value)
            await built.commit()
            begun.set()

    async def body(txn: Transaction) -> set[object]:
        return set(await asyncio.gather(*(value_of(txn, name) for name in names)))

    writer = asyncio.create_task(write())
    await begun.wait()
    for _ in range(20):
        assert len(await kv.transaction().run(body)) == 1
    stop.set()
    await writer


async def test_the_first_of_several_concurrent_reads_determines_the_revision() -> None:
    asked: list[int] = []

    async def carry(call: Call, _seconds: float) -> Reply:
        asked.append(call.get.revision)
        reply = Reply()
        # Other clients write between the two reads.
        reply.get.revision = call.get.revision or 6 + len(asked)
        await asyncio.sleep(0)
        return reply

    async def body(txn: Transaction) -> None:
        await asyncio.gather(*(txn.get(f"k{number}") for number in range(4)))

    await Attempts(RetryLoop(carry, attempts=1, timeout_seconds=10), JSON).run(body)
    assert asked == [0, 7, 7, 7]
