"""All reads of a transaction happen at one instant, also while records expire and are renewed."""

import random
from collections.abc import AsyncIterator

import pytest

from kvorum import Transaction
from kvorum._calls.optimistic import RetryLoop
from kvorum.codecs import BYTES
from kvorum.transaction import Attempts
from kvorum_node.requests.dispatch import Dispatcher
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.node.calls import ask_one
from tests.support.node.driven_node import DrivenNode
from tools.support.commands import put

KEYS = "uvwxyz"


@pytest.fixture
async def node() -> AsyncIterator[DrivenNode]:
    async with DrivenNode(voters=1) as node:
        await node.submit(put(b"first"))
        yield node


def transaction(node: DrivenNode, first_now_ms: int | None = None) -> Attempts:
    """One attempt. `first_now_ms` replaces the time in the first response."""
    dispatcher = Dispatcher(node.group)

    async def send(call: Call, _: float) -> Reply:
        reply = await ask_one(dispatcher, call)
        if first_now_ms is not None and call.get.key == b"first":
            reply.get.now_ms = first_now_ms
        return reply

    return Attempts(RetryLoop(send, attempts=1, timeout_seconds=60), BYTES)


@pytest.mark.parametrize("seed", range(3))
async def test_a_transaction_finds_the_keys_that_existed_at_its_first_read(
    node: DrivenNode, seed: int
) -> None:
    source, expiries = random.Random(seed), dict[str, int]()

    async def change() -> None:
        for key in source.sample(KEYS, source.randrange(3)):
            ttl_ms = source.randint(1, 12)
            await node.submit(put(key.encode(), ttl_ms=ttl_ms))
            expiries[key] = node.clock_ms + ttl_ms
        node.clock_ms += source.randrange(5)

    async def body(txn: Transaction) -> None:
        existing = {key for key, expires_ms in expiries.items() if expires_ms > node.clock_ms}
        for key in source.sample(KEYS, len(KEYS)):
            found = await (txn.get(key) if source.random() < 0.5 else txn.list(key, limit=1))
            assert bool(found) == (key in existing)
            await change()

    for _ in range(30):
        await change()
        await transaction(node).run(body)


async def test_a_renewal_that_was_not_committed_at_the_first_read_counts(node: DrivenNode) -> None:
    """The renewal has a time before the expiry, and the first read has a time after it."""
    await node.submit(put(b"a", ttl_ms=10))

    async def body(txn: Transaction) -> None:
        await txn.get("first")
        await node.submit(put(b"a", ttl_ms=100))
        node.clock_ms += 20
        await node.submit(put(b"b"))
        assert await txn.get("a") is not None

    await transaction(node, first_now_ms=node.clock_ms + 15).run(body)


async def test_a_response_without_its_time_does_not_tear_a_write(node: DrivenNode) -> None:
    """Nodes of version 0.5.0, and the copies in a guest of a shared directory, give no time."""
    await node.submit(put(b"a", ttl_ms=10), put(b"b", ttl_ms=10), put(b"c", ttl_ms=1))
    node.clock_ms += 5

    async def body(txn: Transaction) -> list[bool]:
        found = [await txn.get(key) is not None for key in ("first", "c", "a")]
        node.clock_ms += 20
        return [*found, await txn.get("b") is not None]

    assert await transaction(node, first_now_ms=0).run(body) == [True, False, True, True]
