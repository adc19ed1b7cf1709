"""The writes of a store keep their order when routes change, calls are retried or given up."""

import asyncio

import pytest

from kvorum import KV, DeadlineExceeded, OutcomeUnknown, Overloaded, limits
from kvorum._transport.cluster import advice, backend, follower_calls, patience
from kvorum._transport.session import outbox
from kvorumpb.v1.kv_pb2 import Call
from tests.support.client.backends import advise, follower_in_use
from tests.support.client.fake_server import FakeNode, Nodes, first, not_leader, silent, succeed
from tests.support.eventually import eventually


def keys(node: FakeNode) -> list[str]:
    """The first key of each write that the node has received."""

    def key_of(call: Call) -> bytes:
        operations = call.txn.transaction.operations
        return (operations[0].put.key or operations[0].touch.key) if operations else call.put.key

    return [key_of(call).decode() for call in node.calls if not call.HasField("get")]


async def begin(kv: KV, *writes) -> list[asyncio.Task]:
    """Start the writes, and return when a later read has been answered."""
    tasks = [asyncio.ensure_future(write) for write in writes]
    await asyncio.sleep(0)
    await kv.get("k")
    return tasks


def only_reads(call: Call):
    return succeed(call) if call.HasField("get") else None


@pytest.fixture
async def follower(nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch) -> FakeNode:
    """A follower that the store uses, and that answers only reads."""
    monkeypatch.setattr(advice, "ADVICE_SECONDS", 3600)
    monkeypatch.setattr(patience, "MIN_PATIENCE_SECONDS", 3600)
    n1, n2, _ = nodes
    await kv.put("registered", 1)
    advise(kv, n2.address)
    await kv.get("k")
    await eventually(lambda: follower_in_use(kv))
    n1.calls.clear()
    n2.script = only_reads
    return n2


async def test_writes_change_their_route_only_after_it_has_drained(
    nodes: Nodes, kv: KV, follower: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "STAY_SECONDS", 3600)
    leader = nodes[0]
    leader.script = silent
    for_the_leader = kv.atomic().put("second", 1).get("second").commit()
    writes = await begin(kv, kv.put("first", 1), for_the_leader, kv.put("third", 1))
    assert (keys(follower), keys(leader)) == (["first"], [])
    leader.script = succeed
    follower.answer(follower.calls[0])
    await asyncio.gather(*writes)
    assert (keys(follower), keys(leader)) == (["first"], ["second", "third"])


@pytest.mark.parametrize("end", ["is cancelled", "times out"])
async def test_a_write_carries_the_fence_against_an_abandoned_one(
    nodes: Nodes, kv: KV, end: str
) -> None:
    """It waits for an older write, because only all numbers up to one can be acknowledged."""
    leader = nodes[0]
    await kv.put("registered", 1)
    leader.calls.clear()
    leader.script = only_reads
    timeout = 60 if end == "is cancelled" else 1
    older, abandoned = await begin(kv, kv.put("other", 1), kv.put("k", 1, timeout=timeout))
    if end == "is cancelled":
        abandoned.cancel()
    await asyncio.gather(abandoned, return_exceptions=True)
    [later] = await begin(kv, kv.put("k", 2))
    leader.script = succeed
    leader.answer(leader.calls[0])
    await asyncio.gather(older, later)
    _, given_up, last = (call.put.origin for call in leader.calls if call.HasField("put"))
    assert last.acknowledged == given_up.sequence


@pytest.mark.parametrize(
    ("error", "doubt"),
    [
        (None, ""),
        (Overloaded("busy"), ""),
        (OutcomeUnknown("deposed"), "this attempt"),
        (Overloaded("busy"), "an earlier attempt"),
        (None, "another write"),
    ],
)
async def test_a_late_answer_replaces_the_fence_if_it_leaves_no_doubt(
    nodes: Nodes, kv: KV, error: Exception | None, doubt: str
) -> None:
    """Otherwise, later writes would wait for an older one, such as a long upload."""
    leader = nodes[0]
    await kv.put("registered", 1)
    leader.script = only_reads
    slow, other, cancelled = await begin(kv, *(kv.put(key, 1) for key in ("slow", "other", "k")))
    if doubt == "an earlier attempt":
        leader.break_streams()
        await eventually(lambda: keys(leader).count("k") == 2)
    sent = {call.put.key: call for call in leader.calls}
    if doubt == "another write":
        other.cancel()
    else:
        leader.answer(sent[b"other"])
    cancelled.cancel()
    await asyncio.wait([other, cancelled])
    leader.script = succeed
    [later] = await begin(kv, kv.put("later", 1))
    assert "later" not in keys(leader)
    leader.answer(sent[b"k"], lambda call: error or succeed(call))
    for _ in range(2):  # The first read follows the answer, and the second one its effect.
        await kv.get("k")
    assert ("later" in keys(leader)) == (not doubt)
    leader.answer(sent[b"slow"])
    await asyncio.gather(slow, later)


@pytest.mark.parametrize("problem", ["overload", "broken stream", "new leader"])
async def test_retries_keep_their_order_and_precede_new_writes(
    nodes: Nodes, kv: KV, problem: str
) -> None:
    n1, n2, _ = nodes
    await kv.put("registered", 1)
    n1.calls.clear()
    n1.script = only_reads
    names = [f"k{number}" for number in range(20)]
    writes = await begin(kv, *(kv.put(name, 1) for name in names))
    *sent, _ = n1.calls
    n1.calls.clear()
    n1.script, refusal = succeed, lambda _: Overloaded("busy")
    if problem == "new leader":
        n2.lead(term=2)
        n1.follow(n2, term=2)
        refusal = not_leader(n2)
    if problem == "broken stream":
        n1.break_streams()
        await eventually(lambda: n1.calls)
    else:
        n1.answer(sent.pop(), refusal)
        await kv.get("k")  # The client has got the first refusal.
    writes += await begin(kv, kv.put("new", 1))
    for call in reversed(sent if problem != "broken stream" else []):
        n1.answer(call, refusal)
    await asyncio.gather(*writes)
    assert keys(n1) + keys(n2) == [*names, "new"]


@pytest.mark.slow
async def test_a_dropped_write_is_not_retried_and_holds_up_no_other(nodes: Nodes, kv: KV) -> None:
    leader = nodes[0]
    await kv.put("registered", 1)
    leader.calls.clear()
    dropped = Overloaded("too late")
    dropped.retry_delay_seconds = 3600
    leader.script = first(lambda _: dropped)
    [write] = await begin(kv, kv.put("dropped", 1, timeout=2))
    await kv.put("next", 1)
    with pytest.raises(DeadlineExceeded, match="too late") as caught:
        await write
    assert not caught.value.maybe_applied
    assert keys(leader) == ["dropped", "next"]


async def test_small_writes_do_not_wait_for_the_retry_of_a_large_one(nodes: Nodes, kv: KV) -> None:
    leader = nodes[0]
    leader.script = lambda call: Overloaded("full") if call.put.key == b"large" else succeed(call)
    large = asyncio.create_task(kv.put("large", "x" * limits.MAX_BATCH_BYTES, timeout=3600))
    await eventually(lambda: len(leader.calls) > 1)
    await kv.put("small", 1)
    leader.script = succeed
    await large


@pytest.mark.parametrize("cause", ["a full stream", "a retry", "the fence"])
async def test_a_renewal_overtakes_waiting_writes(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    leader = nodes[0]
    await kv.put("registered", 1)
    leader.script = only_reads
    writes = await begin(kv, kv.put("slow", 1), kv.put("refused", 1))
    if cause == "a retry":
        leader.answer(leader.calls[2], lambda _: Overloaded("busy"))
        await kv.get("k")
    elif cause == "the fence":
        cancelled = writes.pop()
        cancelled.cancel()
        await asyncio.wait([cancelled])
    else:
        monkeypatch.setattr(outbox, "MAX_CALLS_IN_FLIGHT", 2)
    leader.script = succeed
    writes.append(asyncio.create_task(kv.put("waiting", 1)))
    await asyncio.sleep(0)
    await kv.atomic().check("lock", revision=1).touch("lock", 5).commit()
    assert keys(leader) == ["registered", "slow", "refused", "lock"]
    for call in leader.calls[1:3]:
        leader.answer(call)
    await asyncio.gather(*writes)


async def test_a_store_that_always_has_unanswered_writes_follows_the_advice(
    nodes: Nodes, kv: KV, follower: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "STAY_SECONDS", 0)
    leader = nodes[0]
    leader.script, follower.script = silent, succeed
    writes = await begin(kv, kv.put("large", "x" * 100_000), kv.put("small", 1))
    await eventually(lambda: leader.calls)
    assert keys(follower) == []
    leader.answer(leader.calls[0])
    await asyncio.gather(*writes)
    assert (keys(leader), keys(follower)) == (["large"], ["small"])


async def test_a_change_of_the_route_does_not_wait_for_a_large_write(
    nodes: Nodes, kv: KV, follower: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "STAY_SECONDS", 0)
    leader = nodes[0]
    leader.script, follower.script = silent, succeed
    large = asyncio.create_task(kv.put("large", "x" * limits.MAX_BATCH_BYTES, timeout=3600))
    await eventually(lambda: leader.calls)
    await kv.put("small", 1)
    leader.answer(leader.calls[0])
    await large


async def test_a_write_that_a_former_leader_may_have_applied_goes_to_the_new_leader(
    nodes: Nodes, kv: KV, follower: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A refusal that a follower passes on would hide the doubt about the first attempt."""
    n1, _, n3 = nodes
    n1.script, follower.script = silent, succeed
    with monkeypatch.context() as patch:
        patch.setattr(follower_calls, "is_forwardable_write", lambda _: False)
        write = asyncio.create_task(kv.put("lost", 1))
        await eventually(lambda: n1.calls)
    n3.lead(term=2)
    n1.follow(n3, term=2)
    await write
    assert (keys(follower), keys(n3)) == ([], ["lost"])
