"""Tests followers that receive or apply the log slowly."""

from dataclasses import replace

from kvorum_node.raft.configuration import Remove
from kvorum_node.raft.messages import TimeoutNow
from kvorum_node.raft.types import NodeId
from tests.support.raft.raft_group import SETTINGS, Host
from tests.support.raft.raft_messages import (
    appends_to,
    heartbeat_reply,
    rejected,
)


def test_heartbeats_add_no_entries_to_a_full_window_but_reveal_its_loss() -> None:
    host = Host(settings=replace(SETTINGS, max_inflight_bytes=2, max_append_bytes=1))
    host.lead_established()
    for _ in range(9):
        host.raft.propose(b"x")
    assert appends_to(2, host.drain()) == ["1@1 | 2@1", "2@1 | 3@1"]
    for _ in range(9):
        host.tick(SETTINGS.heartbeat_ticks)
        assert appends_to(2, host.ask(heartbeat_reply(1))) == ["3@1 |"]
    assert appends_to(2, host.ask(rejected(1, 3, "1@1"))) == ["1@1 | 2@1"]


def test_a_removed_leader_chooses_the_voter_that_has_applied_its_log() -> None:
    host = Host()
    host.lead_established()
    host.ask(heartbeat_reply(1, sender=2, applied=1), heartbeat_reply(1, sender=3, applied=0))
    host.raft.change_members([Remove(NodeId(1))])
    for _ in ("joint configuration", "final configuration"):
        host.drain()
        host.accept()
    assert [one.recipient for one in host.drain() if isinstance(one, TimeoutNow)] == [2]
