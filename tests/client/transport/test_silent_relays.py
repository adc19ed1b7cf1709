"""A store leaves a relay that gives no sign of life, although its connection answers the pings."""

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest

import kvorum
from kvorum import KV
from kvorum._transport.session import stream
from kvorumpb.v1.kv_pb2 import SessionResponse
from tests.support.client.backends import leader_session
from tests.support.client.fake_server import FakeNode, Nodes, silent
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tools.support.port_forwards import forwarding

pytestmark = pytest.mark.slow


class Relayed(NamedTuple):
    kv: KV
    relay: FakeNode
    """The node that carries the calls, and now gives no answers."""
    other: FakeNode


@pytest.fixture
async def relayed(nodes: Nodes) -> AsyncIterator[Relayed]:
    """A store behind a load balancer for the followers. It cannot reach the leader itself."""
    n1, n2, n3 = nodes
    await n1.stop()
    n2.on_register = n3.on_register = n1.script
    async with (
        forwarding(n2.address, n3.address) as address,
        kvorum.open(f"kvorum://{address}", timeout=DEADLINE_SECONDS) as kv,
    ):
        await kv.put("a", 1)
        relay, other = (n2, n3) if n2.calls else (n3, n2)
        relay.script = silent
        yield Relayed(kv, relay, other)


@pytest.mark.parametrize("greets", [True, False], ids=["cut off", "frozen"])
async def test_a_write_leaves_a_relay_without_a_sign_of_life(
    relayed: Relayed, greets: bool
) -> None:
    kv, relay, other = relayed
    relay.shows_life, relay.greeting = False, greets
    await kv.put("b", 2)
    assert other.calls[-1].put == relay.calls[1].put


@pytest.mark.parametrize("reason", ["slow call", "slow download"])
async def test_a_call_that_is_only_slow_stays(
    relayed: Relayed, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv, relay, other = relayed
    session, owed, ask = leader_session(kv), [], stream.SessionStream.ask_for_sign_of_life

    def record(self: stream.SessionStream) -> float:
        owed.append(self._asked_at)
        return ask(self)

    monkeypatch.setattr(stream.SessionStream, "ask_for_sign_of_life", record)
    if reason == "slow download":
        relay.shows_life = False
        relay.say(SessionResponse(next_bytes=1_000_000))
    writing = asyncio.create_task(kv.put("b", 2))
    await eventually(lambda: len(set(owed)) > 4)
    relay.answer(relay.calls[-1])
    await writing
    assert (leader_session(kv), len(relay.calls), other.calls) == (session, 2, [])
