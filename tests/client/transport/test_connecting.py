"""A store waits for slow connections, and stops dialling nodes that it does not need."""

import asyncio

import pytest

import kvorum
from kvorum import KV
from kvorum._base.network import channels
from tests.support.client.backends import backend_of
from tests.support.client.fake_server import FakeNode, Nodes, silent
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually
from tools.support.port_forwards import Link, Streams, port_of


class SlowLink(Link):
    async def connect(self) -> Streams:
        await asyncio.sleep(2 * channels.CONNECT_SECONDS)
        return await super().connect()


@pytest.mark.slow
async def test_a_connection_may_take_longer_than_the_first_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(channels, "CONNECT_SECONDS", 0.2)
    async with FakeNode("n1") as node, SlowLink(0, port_of(node.address)) as link:
        node.lead(term=1, address=link.address)
        async with kvorum.open(f"kvorum://{link.address}", timeout=DEADLINE_SECONDS) as kv:
            assert await kv.put("a", 1) > 0


async def test_an_idle_store_keeps_no_channel_to_a_dead_leader(nodes: Nodes, kv: KV) -> None:
    n1, n2, n3 = nodes
    await kv.put("a", 1)
    n2.script = n3.script = silent  # The store may try its call on them.
    await n1.stop()
    backend = backend_of(kv)
    reading = asyncio.create_task(kv.get("a", timeout=3600))  # Without a call, it may not dial.
    await eventually(lambda: backend._search.nodes.direct[n1.address].problem)
    await cancel(reading)
    n2.lead(term=2)
    n3.follow(n2, term=2)
    await eventually(lambda: n1.address not in backend._connections.calls._attempts)
