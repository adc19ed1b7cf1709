"""The client sends calls to the follower that a busy leader names, and returns to the leader."""

import asyncio
from functools import partial

import pytest

from kvorum import KV, Closed, InvalidArgument, NoNodeReachable, OutcomeUnknown
from kvorum._base.network import endpoint
from kvorum._transport.cluster import advice, follower_calls, patience
from kvorum.errors import ClientForgotten, PermissionDenied
from kvorumpb.v1.kv_pb2 import Call, Leadership, SessionResponse
from tests.support.client.backends import backend_of
from tests.support.client.fake_server import FakeNode, Nodes, not_leader, silent
from tests.support.eventually import DEADLINE_SECONDS, eventually


async def advise(kv: KV, leader: FakeNode, follower: FakeNode) -> None:
    """Let the leader name the follower, and wait until the client has heard it."""
    await kv.get("k")
    leadership = Leadership(
        term=1, leader=leader.name, address=leader.address, read_from=follower.address
    )
    leader.say(SessionResponse(leadership=leadership))
    await kv.get("k", consistency="stale")


async def spread(kv: KV, leader: FakeNode, follower: FakeNode) -> None:
    """Read until the follower has answered."""
    await advise(kv, leader, follower)
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not follower.calls:
            await kv.get("k")
    leader.calls.clear()
    follower.calls.clear()


@pytest.fixture(autouse=True)
def lasting_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advice, "ADVICE_SECONDS", 3600)
    monkeypatch.setattr(endpoint, "FIRST_AVOID_SECONDS", endpoint.AVOID_SECONDS)


@pytest.mark.slow
async def test_a_follower_keeps_its_calls_if_the_leader_is_no_faster(nodes: Nodes, kv: KV) -> None:
    n1, n2, _ = nodes
    await kv.put("registered", 1)
    await spread(kv, n1, n2)
    for_the_leader = partial(kv.put, "k", "x" * follower_calls._MAX_WRITE_BYTES)
    for node, call in ((n1, for_the_leader), (n2, partial(kv.get, "k"))):
        node.script = silent
        calling = asyncio.create_task(call())
        await eventually(lambda node=node: node.calls)
        await asyncio.sleep(2 * patience.MIN_PATIENCE_SECONDS)  # a slow answer
        node.answer(node.calls[0])
        await calling
    assert (len(n1.calls), len(n2.calls)) == (1, 1)


@pytest.mark.parametrize("problem", ["refuses", "is silent", "stops"])
async def test_the_leader_answers_for_a_follower_that_fails(
    nodes: Nodes, kv: KV, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, _ = nodes
    if problem == "is silent":
        monkeypatch.setattr(patience, "MIN_PATIENCE_SECONDS", 0.1)
    await spread(kv, n1, n2)
    n2.script = not_leader(n1) if problem == "refuses" else silent
    reading = asyncio.create_task(kv.get("lost"))
    await eventually(lambda: n2.calls)
    if problem == "stops":
        await n2.stop()
    assert await reading is not None
    assert n1.calls[-1].get.key == b"lost"

    await advise(kv, n1, n2)
    assert backend_of(kv).advice.address() == ""


@pytest.mark.slow
async def test_a_read_that_a_follower_has_lost_finds_no_node(nodes: Nodes, kv: KV) -> None:
    n1, n2, n3 = nodes
    await spread(kv, n1, n2)
    n2.script, n2.greeting = silent, False
    await n3.stop()
    await n1.stop()
    reading = asyncio.create_task(kv.get("lost", timeout=2))
    await eventually(lambda: n2.calls)
    await n2.stop()
    with pytest.raises(NoNodeReachable):
        await reading


async def test_the_leader_answers_a_read_with_a_field_that_the_follower_does_not_know(
    nodes: Nodes, kv: KV
) -> None:
    n1, n2, _ = nodes
    await spread(kv, n1, n2)
    n2.script = lambda _: InvalidArgument("the call has a field that this version does not know")
    call = Call(txn={"use_headroom": True, "transaction": {"operations": [{"get": {"key": b"k"}}]}})
    await backend_of(kv).call(call, timeout_seconds=DEADLINE_SECONDS)
    assert (len(n2.calls), len(n1.calls)) == (1, 1)


async def test_the_leader_is_checked_only_while_a_call_needs_it(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, n3 = nodes
    monkeypatch.setattr(patience, "MIN_PATIENCE_SECONDS", 3600)
    await spread(kv, n1, n2)
    n1.script = n2.script = silent
    reading = asyncio.create_task(kv.get("k", timeout=3600))
    await eventually(lambda: n2.calls and not n3.open_streams and backend_of(kv)._pace is None)
    await n2.stop()
    await eventually(lambda: n1.calls and n3.open_streams)  # The silence of n1 was noticed.
    n1.answer(n1.calls[0])
    assert await reading is not None


async def test_a_pause_of_the_client_is_no_failure_of_the_follower(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, _ = nodes
    monkeypatch.setattr(patience, "MIN_PATIENCE_SECONDS", 20)
    await spread(kv, n1, n2)
    n2.script = silent
    reading = asyncio.create_task(kv.get("k", timeout=120))
    await eventually(lambda: n2.calls)
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "time", lambda real=loop.time: real() + 25)
    n2.answer(n2.calls[0])
    assert await reading is not None
    assert not n1.calls


async def test_only_writes_with_large_requests_or_results_stay_with_the_leader(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, _ = nodes
    monkeypatch.setattr(patience, "MIN_PATIENCE_SECONDS", 3600)
    await kv.put("registered", 1)
    await spread(kv, n1, n2)
    await kv.put("k", 1)
    await kv.add("k")
    await kv.get("k", consistency="lease")
    assert (len(n1.calls), len(n2.calls)) == (0, 3)
    await kv.put("k", "x" * 100_000)
    await kv.atomic().get("a").put("k", 1).commit()
    assert (len(n1.calls), len(n2.calls)) == (2, 3)


@pytest.mark.parametrize("problem", ["loses the leader", "is silent", "stops"])
async def test_a_forwarded_write_keeps_its_number_and_its_doubt(
    nodes: Nodes, kv: KV, problem: str
) -> None:
    n1, n2, _ = nodes
    await kv.put("registered", 1)
    await spread(kv, n1, n2)
    n1.script = lambda _: (PermissionDenied if problem == "stops" else ClientForgotten)("forgotten")
    n2.script = (lambda _: OutcomeUnknown("lost")) if problem == "loses the leader" else silent
    writing = asyncio.create_task(kv.put("k", 1))
    await eventually(lambda: n2.calls)
    if problem == "stops":
        await n2.stop()
    with pytest.raises(OutcomeUnknown, match="forgotten"):
        await writing
    assert [call.put for call in n1.calls] == [call.put for call in n2.calls]


async def test_no_read_waits_for_an_unreachable_follower(nodes: Nodes, kv: KV) -> None:
    n1, n2, _ = nodes
    await advise(kv, n1, n2)
    n2.greeting = False
    for _ in range(3):
        await kv.get("k")
    assert not n2.calls


async def test_reads_on_a_follower_survive_a_fork_and_end_with_the_store(
    nodes: Nodes, kv: KV
) -> None:
    n1, n2, _ = nodes
    await spread(kv, n1, n2)
    n2.script = silent
    reading = asyncio.create_task(kv.get("k"))
    await eventually(lambda: n2.calls)
    await backend_of(kv).disconnect()
    await eventually(lambda: not n2.open_streams)
    backend_of(kv).reconnect()
    assert await reading is not None

    n1.script = silent
    reading = asyncio.create_task(kv.get("k"))
    await eventually(lambda: n2.open_streams)
    await kv.close()
    with pytest.raises(Closed):
        await reading


async def test_a_follower_renews_the_advice(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, _ = nodes
    now = 0
    monkeypatch.setattr(advice, "monotonic", lambda: now)
    monkeypatch.setattr(patience, "MIN_PATIENCE_SECONDS", 3600)
    await spread(kv, n1, n2)
    now += advice.ADVICE_SECONDS - 1
    n2.say(SessionResponse(leadership=Leadership(address=n1.address, read_from=n2.address)))
    await kv.get("k")
    now += 2
    await kv.get("k")
    assert (len(n1.calls), len(n2.calls)) == (0, 2)
