"""Transactions that read before they write: the revision at which they read."""

import asyncio
from itertools import product
from operator import methodcaller

import pytest

import kvorum
from kvorum import KV, Transaction, outside_transaction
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
            with outside_transaction():
                await kv.put("b", 1)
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


@pytest.mark.parametrize("exists", [False, True])
async def test_keep_ttl_keeps_that_of_an_earlier_write(kv: KV, exists: bool) -> None:
    """The result is that of the same writes in two commits."""

    async def commit(*writes: methodcaller) -> None:
        async def body(txn: Transaction) -> None:
            for write in writes:
                write(txn)

        await kv.transaction().run(body)

    lease = await kv.leases.grant(4000)
    choices = [{}, {"ttl": 3000}, {"keep_ttl": True}, {"lease": lease}]
    earlier = [("put", (1,), options) for options in choices]
    earlier += [("delete", (), {}), ("add", (), {"ttl": 3000})]
    for (name, given, options), ttl in product(earlier, [None, 2000]):
        for key in "ab":
            await (kv.put(key, 0, ttl=1000) if exists else kv.delete(key))
            first = methodcaller(name, key, *given, **options)
            second = methodcaller("put", key, 2, keep_ttl=True, ttl=ttl)
            for writes in [[first, second]] if key == "a" else [[first], [second]]:
                await commit(*writes)
        assert await kv.ttl("a") == pytest.approx(await kv.ttl("b"), abs=400), (first, second)


async def test_a_failed_operation_names_its_key() -> None:
    async def sell(txn: kvorum.Transaction) -> None:
        for name in "apples", "pears", "plums":
            txn.add(name, -1, min=0)

    taken = [kvorum.IndexEntry("name", "a", unique=True)]
    async with kvorum.open("memory:") as kv:
        await kv.atomic().put("apples", 1).put("text", "a", index_entries=taken).commit()
        for key, failing in (
            ("pears", lambda: kv.transaction().run(sell)),
            ("text", lambda: kv.add("text")),
            ("other", lambda: kv.put("other", 1, index_entries=taken)),
            ("absent", lambda: kv.atomic().get("text").put("absent", keep_value=True).commit()),
        ):
            with pytest.raises(kvorum.OperationFailed, match=f"key '{key}'") as raised:
                await failing()
            assert raised.value.key == key
