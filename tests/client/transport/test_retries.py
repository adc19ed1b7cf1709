"""How often the client retries calls that a cluster refuses."""

import asyncio
from collections import Counter
from collections.abc import Sized

import pytest

import kvorum
from kvorum import KV, DeadlineExceeded, InvalidArgument, KvorumError, Overloaded, UniqueViolation
from kvorum._base.protocol import backoff
from kvorum._transport.cluster import backend
from kvorum._transport.cluster.retries import MAX_TOKENS, RETRIES_PER_SECOND, RetryBudget
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.watch_pb2 import BeginWatch, WatchUpdate
from tests.support.client.backends import is_idle
from tests.support.client.fake_server import FakeNode, Nodes, silent, succeed
from tests.support.client.fake_watches import WatchingNode, as_asked
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow


def overloaded(call: Call) -> Overloaded:
    del call
    return Overloaded("busy")


def has_used_the_budget(node: FakeNode, calls: Sized) -> bool:
    """Return whether the node has received more retries of the calls than a full budget allows."""
    return len(node.calls) > len(calls) + MAX_TOKENS + 1


def take_all(budget: RetryBudget, now: float) -> int:
    taken = 0
    while budget.take(now):
        taken += 1
    return taken


class TestBudget:
    def test_it_begins_full_and_is_emptied(self) -> None:
        assert take_all(RetryBudget(5.0), 5.0) == MAX_TOKENS

    def test_tokens_are_added_over_time_up_to_the_maximum(self) -> None:
        budget = RetryBudget(0.0)
        take_all(budget, 0.0)
        assert take_all(budget, 2.0) == 2 * RETRIES_PER_SECOND
        assert take_all(budget, 2.0 + 0.5 / RETRIES_PER_SECOND) == 0
        assert take_all(budget, 2.0 + 1.0 / RETRIES_PER_SECOND) == 1
        assert take_all(budget, 1e6) == MAX_TOKENS

    def test_an_answer_brings_one_token(self) -> None:
        budget = RetryBudget(0.0)
        take_all(budget, 0.0)
        budget.reward()
        assert take_all(budget, 0.0) == 1
        for _ in range(2 * MAX_TOKENS):
            budget.reward()
        assert budget.is_full
        assert take_all(budget, 0.0) == MAX_TOKENS

    def test_it_is_not_full_when_one_was_taken(self) -> None:
        budget = RetryBudget(0.0)
        assert budget.take(0.0)
        assert not budget.is_full

    def test_the_backoff_of_a_call_grows_to_its_maximum(self) -> None:
        for attempts in range(20):
            delay = backoff.backoff_seconds(attempts, None)
            assert delay <= 1.25 * backoff.MAX_BACKOFF_SECONDS
            assert delay >= 0.75 * min(0.01 * 2**attempts, backoff.MAX_BACKOFF_SECONDS)
        assert len({backoff.backoff_seconds(0, None) for _ in range(9)}) > 1

    def test_a_call_waits_at_least_as_long_as_a_node_asks(self) -> None:
        waits = [backoff.backoff_seconds(attempts, 3.0) for attempts in range(50)]
        assert min(waits) >= 3.0
        assert len(set(waits)) > 1


@pytest.mark.parametrize("what", ["get", "put"])
async def test_refused_calls_share_one_budget(nodes: Nodes, kv: KV, what: str) -> None:
    n1, _, _ = nodes
    await kv.put("warm", 1)
    n1.script = overloaded
    n1.calls.clear()
    loop = asyncio.get_running_loop()
    begun_at = loop.time()
    calls = [
        kv.get(f"k{i}", timeout=2) if what == "get" else kv.put(f"k{i}", 1, timeout=2)
        for i in range(300)
    ]
    ends = await asyncio.gather(*calls, return_exceptions=True)
    allowed = MAX_TOKENS + RETRIES_PER_SECOND * (loop.time() - begun_at) + 1
    assert {type(end) for end in ends} == {DeadlineExceeded}
    # Without the budget, each call would have been tried about ten times.
    assert 300 + MAX_TOKENS <= len(n1.calls) <= 300 + allowed
    # Only a retry can be in progress at the deadline, and is then in doubt.
    in_doubt = [end for end in ends if isinstance(end, DeadlineExceeded) and end.maybe_applied]
    assert len(in_doubt) <= allowed


async def test_refused_calls_are_sent_when_the_cluster_has_recovered(nodes: Nodes, kv: KV) -> None:
    """Each answer pays for the next retry. Otherwise this would take minutes."""
    n1, _, _ = nodes
    n1.script = overloaded
    tasks = [asyncio.create_task(kv.put(f"k{i}", i, timeout=60)) for i in range(1000)]
    await eventually(lambda: has_used_the_budget(n1, tasks))
    n1.script = succeed
    await asyncio.gather(*tasks)
    tries = Counter(call.put.origin.sequence for call in n1.calls)
    assert sorted(tries) == list(range(1, 1001))
    assert is_idle(kv)


async def test_first_attempts_are_not_delayed(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes

    def script(call: Call) -> Reply | KvorumError:
        return overloaded(call) if call.get.key.startswith(b"refused") else succeed(call)

    n1.script = script
    refused = [asyncio.create_task(kv.get(f"refused{i}", timeout=60)) for i in range(500)]
    await eventually(lambda: has_used_the_budget(n1, refused))
    assert await kv.get("served", timeout=5) is not None
    for task in refused:
        task.cancel()
    await asyncio.wait(refused)
    assert is_idle(kv)


async def test_a_cancelled_call_is_not_retried(nodes: Nodes, kv: KV) -> None:
    nodes[0].script = overloaded
    tasks = [asyncio.create_task(kv.put(f"k{i}", i)) for i in range(300)]
    await eventually(lambda: has_used_the_budget(nodes[0], tasks))
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert is_idle(kv)


async def test_retries_of_a_call_whose_streams_always_break_are_delayed(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first retry is sent at once, because of failovers. Later retries wait."""
    delays: list[int] = []

    def short_backoff(attempts: int, asked_seconds: float | None) -> float:
        delays.append(attempts)
        return backoff.jitter(0.01)

    monkeypatch.setattr(backend, "backoff_seconds", short_backoff)
    n1, _, _ = nodes
    n1.script = silent
    writing = asyncio.create_task(kv.put("a", 1))
    await eventually(lambda: len(n1.calls) == 1)
    n1.break_streams()
    await eventually(lambda: len(n1.calls) == 2)
    assert delays == []
    n1.break_streams()
    await eventually(lambda: len(n1.calls) == 3)
    assert delays == [0]
    n1.answer(n1.calls[-1])
    await writing


async def test_a_client_that_cannot_be_registered_fails_the_writes_that_wait(
    nodes: Nodes, kv: KV
) -> None:
    nodes[0].on_register = lambda _: InvalidArgument("no such request")
    ends = await asyncio.gather(*(kv.put(f"k{i}", i) for i in range(3)), return_exceptions=True)
    assert [type(end) for end in ends] == [InvalidArgument] * 3
    assert nodes[0].calls == []


async def test_an_error_does_not_contain_data_of_another_call(nodes: Nodes, kv: KV) -> None:
    """For example the owner and the value of a unique index entry."""
    n1, _, _ = nodes
    n1.script = lambda _: UniqueViolation("bob@example.com belongs to user:7")
    with pytest.raises(UniqueViolation):
        await kv.put("user:8", 1)
    n1.script = silent
    with pytest.raises(DeadlineExceeded) as caught:
        await kv.get("a", timeout=0.05)
    assert "user:7" not in str(caught.value)
    assert caught.value.__cause__ is None


@pytest.mark.parametrize("nobody_leads", [False, True])
async def test_a_write_is_never_at_two_nodes_at_the_same_time(
    nodes: Nodes, kv: KV, nobody_leads: bool
) -> None:
    """However long the leader is silent, its writes are not sent to other nodes."""
    n1, n2, n3 = nodes
    await kv.put("warm", 1)
    n1.script = silent
    if nobody_leads:
        n2.follow(None, term=1)
        n3.follow(None, term=1)
    writing = asyncio.create_task(kv.put("a", 1))
    stale = asyncio.create_task(kv.get("b", consistency="stale"))
    # Its stale read moves to another node, so the client has noticed that the leader is silent.
    assert await stale is not None
    await eventually(lambda: n2.open_streams and n3.open_streams)
    assert [call.WhichOneof("request") for call in (*n2.calls, *n3.calls)] == ["get"]
    assert not writing.done()
    n1.answer(next(call for call in n1.calls if call.put.key == b"a"))
    await writing


async def test_a_refused_watch_waits_as_long_as_the_node_asks() -> None:
    refusal = Overloaded("too many watches")
    refusal.retry_delay_seconds = 0.3
    loop, asked_at = asyncio.get_running_loop(), list[float]()

    def refuse_once(begin: BeginWatch) -> list[WatchUpdate | KvorumError]:
        asked_at.append(loop.time())
        return as_asked(begin) if len(asked_at) > 1 else [refusal]

    async with WatchingNode("n1") as node:
        node.watch_script = refuse_once
        async with kvorum.open(f"kvorum://{node.address}") as kv:
            await kv.watch(since=5).begin()
    assert asked_at[1] - asked_at[0] >= 0.3
