"""Lease reads that skip the queue of the group."""

import asyncio

import pytest

from kvorum_node.raft.messages import Heartbeat
from tests.support.node.driven_node import NEVER_SECONDS, DrivenNode, may_fail
from tests.support.raft.raft_messages import heartbeat_reply
from tools.support.commands import put


@pytest.mark.parametrize("obstacle", [None, "suspended", "not applied"])
async def test_a_lease_read_needs_no_turn_unless_the_state_may_be_old(
    obstacle: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        written = n1.submit(put(b"k"))
        await n1.settle()
        await n1.accept()
        await written
        may_fail(n1.submit(put(b"other")))
        first = n1.read()
        asked = await n1.said(Heartbeat, lambda one: one.read_round == 1)
        n1.hear(heartbeat_reply(1, read_round=asked.read_round))
        await first
        with monkeypatch.context() as patch:
            match obstacle:
                case "suspended":
                    later = n1.now + n1.raft.settings.lease_ticks * NEVER_SECONDS
                    patch.setattr(asyncio.get_running_loop(), "time", lambda: later)
                case "not applied":
                    n1.raft.log.commit_to(n1.raft.log.last_index)
            read = n1.group.read(deadline=n1.now + 60, lease=True)
        assert read.done() == (obstacle is None)
        may_fail(read)
