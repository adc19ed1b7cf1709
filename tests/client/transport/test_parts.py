"""Large calls and replies are sent in parts, so that small ones do not wait."""

import asyncio
from collections.abc import Sequence
from functools import partial

import pytest

from kvorum import KV, DeadlineExceeded, NoNodeReachable, Overloaded, limits
from kvorum._transport.cluster import leader_search
from kvorum._transport.session.outbox import Outbox, OutgoingCall
from kvorum.limits import MIB
from kvorumpb.v1.kv_pb2 import Call, CallPart, Reply, ReplyPart, SessionRequest, SessionResponse
from tests.support.client.backends import hold_batches
from tests.support.client.fake_server import FakeNode, Nodes, first, silent, succeed
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow

LARGE = 3 * MIB


def parts_of(node: FakeNode) -> list[CallPart]:
    return [message.part for message in node.messages if message.HasField("part")]


async def begin_large_put(node: FakeNode, kv: KV) -> asyncio.Task[int]:
    """Start a put of many parts. After the first one, the node reads nothing until `reading`."""
    node.refuse_part = lambda _: node.reading.clear() if len(parts_of(node)) == 1 else None
    write = asyncio.create_task(kv.put("large", bytes(25 * MIB), type="bytes", timeout=30))
    await eventually(lambda: parts_of(node))
    return write


def large_reply(call: Call) -> Reply:
    reply = succeed(call)
    reply.get.record.value = bytes(LARGE)
    reply.id = call.id
    return reply


def in_parts(reply: Reply) -> Sequence[SessionResponse]:
    data = reply.SerializeToString()
    size = limits.MAX_PART_BYTES
    return [
        SessionResponse(
            part=ReplyPart(
                id=reply.id,
                data=data[start : start + size],
                total_bytes=0 if start else len(data),
            )
        )
        for start in range(0, len(data), size)
    ]


async def test_a_large_call_travels_in_parts(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    value = bytes(range(256)) * (LARGE // 256)
    await kv.put("large", value, type="bytes")
    [call] = n1.calls
    assert call.put.value == value
    parts = parts_of(n1)
    assert {part.id for part in parts} == {call.id}
    assert len(parts[0].data) == limits.MAX_PART_BYTES
    assert all(len(part.data) <= limits.MAX_BATCH_BYTES for part in parts)
    assert [bool(part.total_bytes) for part in parts] == [True] + [False] * (len(parts) - 1)
    assert sum(len(message.calls) for message in n1.messages) == 0


async def test_parts_grow_on_a_long_link_and_stay_small_on_a_slow_one() -> None:
    def sizes(seconds_per_message: float) -> list[int]:
        outbox, found = Outbox(), []
        call = Call(put={"value": bytes(25 * MIB)})
        outbox.submit(OutgoingCall(call, 3600, asyncio.Future(), is_write=True))
        while message := outbox.next_message(len(found) * seconds_per_message):
            found.append(len(SessionRequest.FromString(message).part.data))
        return found

    assert len(sizes(0.12)) * 0.12 < limits.DEFAULT_TIMEOUT_SECONDS / 2
    assert max(sizes(0)) == limits.MAX_BATCH_BYTES
    assert max(sizes(1)) == limits.MAX_PART_BYTES


async def test_a_call_of_a_batch_travels_whole(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    await kv.put("k", bytes(limits.MAX_BATCH_BYTES - 100), type="bytes")
    assert parts_of(n1) == []


async def test_small_calls_do_not_wait_for_large_ones(nodes: Nodes, kv: KV) -> None:
    """They are sent together with the parts, or between them."""
    n1, _, _ = nodes
    await kv.put("warm", 1)
    large = await begin_large_put(n1, kv)
    small = asyncio.create_task(kv.put("small", 1))
    n1.reading.set()
    await small
    answered_with = len(parts_of(n1))
    await large
    assert answered_with < len(parts_of(n1))


def has_begun(node: FakeNode, count: int) -> bool:
    """Return whether the node has received this number of calls, and none of them is incomplete."""
    assert len({part.id for part in parts_of(node)}) <= count
    return len(node.calls) == count


async def test_small_calls_do_not_wait_for_the_answer_to_a_large_call(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, they would wait for the large call as for the last batch."""
    hold_batches(monkeypatch)
    n1, _, _ = nodes
    await kv.put("warm", 1)
    n1.script = lambda call: None if call.put.key == b"large" else succeed(call)
    large = asyncio.create_task(kv.put("large", bytes(LARGE), type="bytes"))
    await eventually(lambda: len(n1.calls) == 2)
    await kv.put("small", 1)
    n1.answer(n1.calls[1])
    await large


async def test_concurrent_large_calls_are_limited(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    n1.script = silent
    writes = [
        asyncio.create_task(kv.put(f"k{i}", bytes(2 * MIB), type="bytes", timeout=30))
        for i in range(5)
    ]
    for answered in range(5):
        await eventually(partial(has_begun, n1, min(answered + limits.MAX_LARGE_CALLS, 5)))
        n1.answer(n1.calls[answered])
    await asyncio.gather(*writes)


async def test_a_large_call_that_is_refused_early_is_tried_again(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    refused: list[int] = []

    def refuse(part: CallPart) -> Overloaded | None:
        if not part.total_bytes or len(refused) == 2:
            return None
        refused.append(part.id)
        return Overloaded("not now")

    n1.refuse_part = refuse
    await kv.put("large", bytes(25 * MIB), type="bytes", timeout=30)
    assert len(refused) == 2
    assert len(n1.calls) == 1
    sent = [sum(len(part.data) for part in parts_of(n1) if part.id == call) for call in refused]
    assert all(size < 25 * MIB for size in sent)  # stopped early
    assert [part.id for part in parts_of(n1) if part.abandoned] == refused


async def test_the_other_parts_are_not_sent_after_a_cancellation(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    write = await begin_large_put(n1, kv)
    write.cancel()
    await asyncio.wait([write])
    n1.reading.set()
    await eventually(lambda: any(part.abandoned for part in parts_of(n1)))
    await kv.put("other", bytes(LARGE), type="bytes")
    assert [call.put.key for call in n1.calls] == [b"warm", b"other"]


async def test_an_incomplete_large_call_is_sent_again_after_its_stream_broke(
    nodes: Nodes, kv: KV
) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    write = await begin_large_put(n1, kv)
    n1.break_streams()
    n1.reading.set()
    await write
    assert [call.put.key for call in n1.calls] == [b"warm", b"large"]


async def test_a_complete_large_write_keeps_its_number_after_its_stream_broke(
    nodes: Nodes, kv: KV
) -> None:
    n1, _, _ = nodes
    n1.script = silent
    write = asyncio.create_task(kv.put("large", bytes(LARGE), type="bytes"))
    await eventually(lambda: n1.calls)
    n1.script = succeed
    n1.break_streams()
    await write
    first, second = (call.put.origin for call in n1.calls)
    assert first == second
    assert first.sequence == 1


async def test_an_incomplete_large_write_is_certainly_not_applied(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    n1.reading.clear()
    with pytest.raises((DeadlineExceeded, NoNodeReachable)) as caught:
        await kv.put("large", bytes(25 * MIB), type="bytes", timeout=0.3)
    assert not caught.value.maybe_applied
    n1.reading.set()


async def test_a_leader_that_accepts_no_more_parts_counts_as_silent(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_search, "PATIENCE_SECONDS", 0.05)
    n1, n2, n3 = nodes
    await kv.put("warm", 1)
    write = await begin_large_put(n1, kv)
    for node in (n2, n3):
        node.follow(n2, term=2)
    await write
    assert [call.put.key for call in n2.calls] == [b"large"]
    n1.reading.set()


async def test_a_large_reply_is_put_together(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    n1.script = silent
    reads = [asyncio.create_task(kv.get(key, type="bytes")) for key in ("a", "b")]
    await eventually(lambda: len(n1.calls) == 2)
    n1.script = succeed
    for one, other in zip(*(in_parts(large_reply(call)) for call in n1.calls), strict=True):
        n1.say(one)
        n1.say(other)
    for read in reads:
        entry = await read
        assert entry is not None
        assert len(entry.value) == LARGE


async def test_small_replies_come_between_the_parts_of_a_large_one(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    n1.script = first(silent)
    large = asyncio.create_task(kv.get("large", type="bytes"))
    await eventually(lambda: n1.calls)
    parts = in_parts(large_reply(n1.calls[0]))
    for part in parts[:-1]:
        n1.say(part)
    await kv.get("small")
    assert not large.done()
    n1.say(parts[-1])
    await large


async def test_an_incomplete_reply_is_requested_again(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    n1.script = first(silent, then=large_reply)
    read = asyncio.create_task(kv.get("large", type="bytes"))
    await eventually(lambda: n1.calls)
    n1.say(in_parts(large_reply(n1.calls[0]))[0])
    n1.break_streams()
    entry = await read
    assert entry is not None
    assert len(entry.value) == LARGE
