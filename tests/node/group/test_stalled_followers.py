"""Tests that followers are reported if they answer but store nothing."""

import pytest

from kvorum_node.group.catch_up import CatchUps
from kvorum_node.group.stalled_followers import (
    SNAPSHOT_SECONDS,
    STALLED_SECONDS,
    StalledFollowers,
)
from tests.support.raft.raft_group import Host
from tests.support.raft.raft_messages import accepted, heartbeat_reply, rejected

SOON = STALLED_SECONDS - 1


@pytest.fixture
def leader() -> Host:
    """n1 leads and has the entries 1 and 2; n2 has both, n3 has none."""
    host = Host(log="1@1", term=1, commit=1)
    host.lead()
    host.accept(2, by=[2])
    host.drain()
    return host


def observe(followers: StalledFollowers, host: Host, now: float) -> set[int]:
    """Let both followers answer a heartbeat, and check them."""
    for member in (2, 3):
        host.step(heartbeat_reply(host.raft.term, sender=member))
    followers.observe(now)
    return {int(node) for node in followers.members}


def test_a_follower_is_stalled_until_it_stores_entries_again(leader: Host) -> None:
    followers = StalledFollowers(leader.raft, CatchUps(leader.raft, leader.raft.log))
    assert observe(followers, leader, 0) == set()
    assert observe(followers, leader, SOON) == set()
    assert observe(followers, leader, STALLED_SECONDS) == {3}
    leader.step(accepted(leader.raft.term, 1, sender=3))
    assert observe(followers, leader, STALLED_SECONDS + 1) == set()
    assert observe(followers, leader, 2 * STALLED_SECONDS) == set()


def test_an_idle_cluster_has_no_stalled_followers(leader: Host) -> None:
    leader.step(accepted(leader.raft.term, 2, sender=3))
    followers = StalledFollowers(leader.raft, CatchUps(leader.raft, leader.raft.log))
    for now in range(0, 200, 10):
        assert observe(followers, leader, now) == set()


def test_an_unreachable_member_is_not_stalled(leader: Host) -> None:
    followers = StalledFollowers(leader.raft, CatchUps(leader.raft, leader.raft.log))
    followers.observe(0)
    followers.observe(2 * STALLED_SECONDS)
    assert followers.members == set()


def test_a_follower_may_take_long_to_receive_a_snapshot(leader: Host) -> None:
    leader.disk.cut(2)
    leader.ask(rejected(leader.raft.term, 1, "0@0", sender=3))
    followers = StalledFollowers(leader.raft, CatchUps(leader.raft, leader.raft.log))
    assert observe(followers, leader, 0) == set()
    assert observe(followers, leader, SNAPSHOT_SECONDS - 1) == set()
    assert observe(followers, leader, SNAPSHOT_SECONDS) == {3}


def test_a_former_leader_has_no_stalled_followers(leader: Host) -> None:
    followers = StalledFollowers(leader.raft, CatchUps(leader.raft, leader.raft.log))
    observe(followers, leader, 0)
    assert observe(followers, leader, STALLED_SECONDS) == {3}
    leader.follow(2, term=leader.raft.term + 1)
    followers.observe(STALLED_SECONDS + 1)
    assert followers.members == set()
