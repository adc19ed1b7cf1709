"""Fixtures: three scripted nodes with a connected client, and an empty store of each kind.

Programs should see the same behavior with every target. Tests for this use `store` (for threads:
`blocking`), and run in memory, in a directory and on a cluster. The cluster is shared, so its
revisions do not begin at 1.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

import kvorum
from kvorum import KV
from tests.support.client import stalls, targets
from tests.support.client.fake_server import FakeNode, Nodes, target_of

target = targets.target
store = targets.kv
blocking = targets.sync_kv
clock_without_stalls = stalls.clock_without_stalls


@pytest.fixture
async def nodes(clock_without_stalls: None) -> AsyncIterator[Nodes]:
    """n1 is the leader of term 1, and the other nodes know it."""
    async with FakeNode("n1") as n1, FakeNode("n2") as n2, FakeNode("n3") as n3:
        for node in (n1, n2, n3):
            node.follow(n1, term=1)
        yield n1, n2, n3


@pytest.fixture
async def kv(nodes: Nodes) -> AsyncIterator[KV]:
    """The fixture closes the store, and checks that none of its tasks is left."""
    before = asyncio.all_tasks()
    store = await kvorum.open(target_of(*nodes))
    yield store
    await store.close()
    left = {task for task in asyncio.all_tasks() - before if task.get_name().startswith("kvorum")}
    assert left == set()
