"""How calls are collected into messages."""

import asyncio

import pytest

from kvorum import KV, limits
from kvorum._transport.session.batching import MAX_WAIT_SECONDS
from tests.support.client.backends import hold_batches, leader_session
from tests.support.client.fake_server import Nodes, silent, succeed
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow


async def test_calls_of_one_iteration_of_the_event_loop_share_a_message(
    nodes: Nodes, kv: KV
) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    await asyncio.gather(*(kv.put(f"k{i}", i) for i in range(100)))
    assert [len(message.calls) for message in n1.messages] == [1, 100]


async def test_calls_made_while_one_is_in_flight_share_the_next_message(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    hold_batches(monkeypatch)
    n1, _, _ = nodes
    n1.script = silent
    calls = [asyncio.create_task(kv.put("k0", 0))]
    await eventually(lambda: n1.calls)
    for index in range(1, 11):
        calls.append(asyncio.create_task(kv.put(f"k{index}", index)))
        await asyncio.sleep(0)
    assert len(n1.messages) == 1
    n1.script = succeed
    n1.answer(n1.calls[0])
    await asyncio.gather(*calls)
    assert [len(message.calls) for message in n1.messages] == [1, 10]


async def test_an_unanswered_call_does_not_delay_others(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Long enough for the second call to begin within this time.
    hold_batches(monkeypatch, 0.2)
    n1, _, _ = nodes
    n1.script = silent
    slow = asyncio.create_task(kv.put("slow", 1))
    await eventually(lambda: n1.calls)
    fast = asyncio.create_task(kv.put("fast", 1))
    await eventually(lambda: len(n1.messages) == 2)
    n1.answer(n1.calls[1])
    assert await fast == n1.calls[1].id
    assert not slow.done()
    n1.answer(n1.calls[0])
    await slow


async def test_the_calls_in_a_message_are_limited(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    await asyncio.gather(*(kv.put(f"k{i}", i) for i in range(3 * limits.MAX_MESSAGE_CALLS)))
    assert max(len(message.calls) for message in n1.messages) == limits.MAX_MESSAGE_CALLS


@pytest.mark.parametrize(
    ("method", "sizes"),
    [
        ("get", [63]),
        ("get", [32, 32]),
        ("get", [33, 32]),
        ("delete", [127]),
        ("delete", [64, 64]),
        ("delete", [301, 300]),
    ],
)
async def test_many_calls_are_sent_in_two_halves_without_waiting(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch, method: str, sizes: list[int]
) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    hold_batches(monkeypatch)
    n1.script = silent
    calls = asyncio.gather(*(getattr(kv, method)("k") for _ in range(sum(sizes))))
    await eventually(lambda: len(n1.calls) == 1 + sum(sizes))
    for call in n1.calls[1:]:
        n1.answer(call)
    await calls
    assert [len(message.calls) for message in n1.messages] == [1, *sizes]


async def test_calls_after_a_message_of_cancelled_calls_are_sent(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    calls = [asyncio.create_task(kv.delete("k")) for _ in range(300)]
    await asyncio.sleep(0)  # the calls are queued, and the writer runs next
    for call in calls[:299]:
        call.cancel()
    await calls[-1]
    assert len(n1.calls) == 2


async def test_the_size_of_a_message_is_limited(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    value = bytes(limits.MAX_BATCH_BYTES // 4)
    await asyncio.gather(*(kv.put(f"k{i}", value, type="bytes") for i in range(8)))
    assert [len(message.calls) for message in n1.messages] == [1, 3, 3, 2]


async def test_nothing_is_sent_to_a_node_that_does_not_read(nodes: Nodes, kv: KV) -> None:
    """gRPC's flow control stops the writer, and new calls wait in the client."""
    n1, _, _ = nodes
    await kv.put("warm", 1)
    n1.reading.clear()
    value = bytes(limits.MAX_BATCH_BYTES - 100)
    await kv.put("read before the pause", 1)
    writes = [asyncio.create_task(kv.put(f"k{i}", value, type="bytes")) for i in range(50)]
    calls = leader_session(kv).calls
    await eventually(lambda: calls.in_flight)
    await asyncio.sleep(MAX_WAIT_SECONDS)
    assert len(calls.unsent()) > 30
    n1.reading.set()
    await asyncio.gather(*writes)
    assert len(n1.calls) == 52
