"""Tests that small writes do not wait behind many large ones."""

import asyncio

import pytest

from kvorum import limits
from kvorum.errors import NotLeader, Overloaded
from kvorum_node.raft.messages import AppendEntries
from tests.support.eventually import eventually
from tests.support.node.driven_node import DrivenNode
from tests.support.raft.raft_messages import heartbeat
from tools.support.commands import put

pytestmark = pytest.mark.slow

LARGE = bytes(limits.MAX_BATCH_BYTES + 1)


def proposed(n1: DrivenNode) -> int:
    return len(n1.group._proposals)


async def test_small_writes_overtake_queued_large_writes() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        large = [n1.submit(put(b"large %d" % number, LARGE)) for number in range(4)]
        await eventually(lambda: proposed(n1) == limits.MAX_LARGE_ENTRIES)
        small = n1.submit(put(b"small"))
        await eventually(lambda: proposed(n1) == limits.MAX_LARGE_ENTRIES + 1)
        await n1.accept()
        await small
        assert [one.done() for one in large] == [True, True, False, False]
        await eventually(lambda: proposed(n1) == limits.MAX_LARGE_ENTRIES)
        await n1.accept()
        await asyncio.gather(*large)


async def test_queued_writes_count_as_uncommitted() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        value = bytes(limits.MAX_VALUE_BYTES)
        for number in range(limits.MAX_LARGE_ENTRIES):
            n1.submit(put(b"%d" % number, value))
        await eventually(lambda: proposed(n1) == limits.MAX_LARGE_ENTRIES)
        for _ in range(limits.MAX_UNCOMMITTED_BYTES // len(value)):
            n1.submit(put(b"waits", value))
            await n1.settle()
        with pytest.raises(Overloaded):
            n1.submit(put(b"one too many", value))


async def test_a_queued_large_write_that_misses_its_deadline_was_not_applied() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        for number in range(limits.MAX_LARGE_ENTRIES):
            n1.submit(put(b"%d" % number, LARGE))
        late = n1.submit(put(b"late", LARGE), deadline=n1.now)
        await eventually(lambda: proposed(n1) == limits.MAX_LARGE_ENTRIES)
        await n1.tick()
        with pytest.raises(Overloaded):
            await late
        assert n1.group._queued_bytes == 0


async def test_queued_large_writes_are_refused_when_leadership_is_lost() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        for number in range(limits.MAX_LARGE_ENTRIES):
            n1.submit(put(b"%d" % number, LARGE))
        waiting = n1.submit(put(b"waiting", LARGE))
        await n1.said(AppendEntries, lambda one: bool(one.entries))
        n1.hear(heartbeat(2, sender=2))
        with pytest.raises(NotLeader):
            await waiting
