"""Tests reads whose replies are created after more entries were applied."""

from collections.abc import Iterable

import pytest

from kvorum_node.group.housekeeping import compact
from kvorum_node.raft.messages import AppendEntries, Heartbeat
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.message import Answer
from kvorumpb.v1.kv_pb2 import Call, ListRequest, Reply
from tests.support.client.backends import long_reads_of
from tests.support.eventually import eventually
from tests.support.node.calls import ask, create_replies, get, put
from tests.support.node.driven_node import DrivenNode
from tests.support.raft.raft_messages import heartbeat_reply
from tools.support import commands


async def test_a_late_reply_has_no_record_that_had_expired_before() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        dispatcher = Dispatcher(n1.group)
        n1.submit(commands.put(b"k", ttl_ms=10))
        write = await n1.said(AppendEntries, lambda one: one.previous.index > 0)
        n1.clock_ms += 1_000
        waiting: list[Answer] = []
        dispatcher.dispatch([get(1, b"k")], waiting.extend)
        asked = await n1.said(Heartbeat, lambda one: one.read_round == 1)
        n1.hear(heartbeat_reply(1, read_round=asked.read_round))
        await eventually(lambda: waiting)
        await n1.accept(write.entries[-1].index)
        assert n1.group.machine.get(b"k") is not None  # log time is still behind

        assert create_replies(waiting[:1]) == []
        await eventually(lambda: n1.raft.log.last_index > write.entries[-1].index)
        await n1.accept()
        await eventually(lambda: len(waiting) == 2)
        [reply] = create_replies(waiting[1:])
        assert (reply.id, reply.get.HasField("record")) == (1, False)


async def test_a_list_starts_again_when_its_revision_is_compacted(
    n1: DrivenNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.pacing.SLICE_SECONDS", 0.0)
    dispatcher = Dispatcher(n1.group)
    await ask(dispatcher, *(put(number, b"k%d" % number) for number in range(10)))
    replies: list[Reply] = []

    def emit(answers: Iterable[Answer]) -> None:
        replies.extend(create_replies(answers))

    async with long_reads_of(dispatcher)._slices:  # the list is waiting
        dispatcher.dispatch([Call(id=1, list=ListRequest(count=True))], emit)
        await ask(dispatcher, put(2, b"new"))
        revision = n1.group.machine.revision
        await compact(n1.group, revision, deadline=n1.now + 60)
    await eventually(lambda: replies)
    [reply] = replies
    assert (reply.id, reply.list.count, reply.list.revision) == (1, 11, revision)
