"""Streams."""

from typing import Any

import pytest

from kvorum import KV, Conflict, StreamEnded, StreamFailed, StreamGap
from kvorum.patterns import Stream, stream_names
from tests.conformance.helpers import A, T
from tests.conformance.with_tasks import concurrently, meanwhile


async def test_a_stream_keeps_its_newest_entries_in_one_order(kv: KV) -> None:
    chat = Stream(kv, "chat:7", ttl=3600, max_length=4)
    ids = await concurrently(chat.append, range(6))
    order = sorted(range(6), key=lambda value: int(ids[value].rpartition("-")[2]))
    assert [(one.id, one.value) for one in await chat.last(9)] == [(ids[n], n) for n in order[2:]]
    async for entry in chat.read(after=ids[order[1]]):
        assert entry.value == order[2]
        break
    with pytest.raises(StreamGap, match="max_length"):
        async for _ in chat.read(after=ids[order[0]]):
            pass
    assert await stream_names(kv) == ["chat:7"]
    await chat.delete()
    assert (await chat.last(1), await chat.info()) == ([], None)


async def test_a_stream_in_transactions(kv: KV) -> None:
    async def body(txn: Any) -> None:
        await txn.get(A)
        orders.append_to(txn, "paid")
        orders.append_to(txn, "sent")

    orders = Stream(kv, f"{T}orders")
    change = kv.atomic().check(A, exists=True)
    orders.append_to(change, "refused")
    with pytest.raises(Conflict):
        await change.commit()
    await kv.transaction().run(body)
    assert [entry.value for entry in await orders.last(9)] == ["paid", "sent"]


async def test_the_readers_of_a_stream_finish_with_its_writer(kv: KV) -> None:
    async def read() -> list[str]:
        return [entry.value async for entry in answer.read()]

    answer = Stream(kv, "answer", type="text")
    async with meanwhile(read) as reading, answer.writer() as out:
        for token in "abc":
            await out.append(token)
    assert reading.result() == await read() == ["a", "b", "c"]
    with pytest.raises(StreamEnded):
        await answer.append("d")


async def test_the_readers_of_a_stream_fail_with_its_writer(kv: KV) -> None:
    async def write() -> None:
        async with answer.writer() as out:
            await out.append(1)
            raise KeyError

    async def read() -> None:
        async for entry in answer.read():
            found.append(entry.value)

    answer, found = Stream(kv, "answer"), list[int]()
    with pytest.raises(KeyError):
        await write()
    with pytest.raises(StreamFailed):
        await read()
    assert found == [1]
