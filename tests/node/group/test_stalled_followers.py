"""Tests that followers are reported if they answer but store nothing."""

import pytest

from kvorum_node.group.catch_up import PATIENCE_SECONDS, CatchUps, Cause, Obstacle, Phase
from kvorum_node.group.stalled_followers import (
    STALLED_SECONDS,
    StalledFollowers,
)
from kvorum_node.raft.types import DEFAULT_GROUP, NodeId
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.storage.raft_log import RaftLogStore
from tests.support.raft.raft_group import Host
from tests.support.raft.raft_messages import accepted, heartbeat_reply, rejected

N3 = NodeId(3)
SOON = STALLED_SECONDS - 1


@pytest.fixture
def leader() -> Host:
    """n1 leads and has the entries 1 and 2; n2 has both, n3 has none."""
    host = Host(log="1@1", term=1, commit=1)
    host.lead()
    host.accept(2, by=[2])
    host.drain()
    return host


def catch_ups_of(leader: Host) -> CatchUps:
    return CatchUps(leader.raft, RaftLogStore(MemoryEngine(), DEFAULT_GROUP))


def observe(followers: StalledFollowers, host: Host, now: float) -> set[int]:
    """Let both followers answer a heartbeat, and check them."""
    for member in (2, 3):
        host.step(heartbeat_reply(host.raft.term, sender=member))
    followers.observe(now)
    return {int(node) for node in followers.members}


def test_a_follower_is_stalled_until_it_stores_entries_again(leader: Host) -> None:
    followers = StalledFollowers(leader.raft, catch_ups_of(leader))
    assert observe(followers, leader, 0) == set()
    assert observe(followers, leader, SOON) == set()
    assert observe(followers, leader, STALLED_SECONDS) == {3}
    leader.step(accepted(leader.raft.term, 1, sender=3))
    assert observe(followers, leader, STALLED_SECONDS + 1) == set()
    assert observe(followers, leader, 2 * STALLED_SECONDS) == set()


def test_an_idle_cluster_has_no_stalled_followers(leader: Host) -> None:
    leader.step(accepted(leader.raft.term, 2, sender=3))
    followers = StalledFollowers(leader.raft, catch_ups_of(leader))
    for now in range(0, 200, 10):
        assert observe(followers, leader, now) == set()


def test_an_unreachable_member_is_not_stalled(leader: Host) -> None:
    followers = StalledFollowers(leader.raft, catch_ups_of(leader))
    followers.observe(0)
    followers.observe(2 * STALLED_SECONDS)
    assert followers.members == set()


@pytest.mark.parametrize("phase", [Phase.SENDING, Phase.READING])
def test_a_snapshot_may_last_as_long_as_it_advances(leader: Host, phase: Phase) -> None:
    leader.disk.cut(2)
    leader.ask(rejected(leader.raft.term, 1, "0@0", sender=3))
    catch_ups = catch_ups_of(leader)
    followers, catch_up = StalledFollowers(leader.raft, catch_ups), catch_ups.begin(N3, 0)
    catch_up.begin(phase, 10**11, 0)
    now = 0.0
    for step in range(1000):
        catch_up.advance(step, now)
        now += SOON
        assert observe(followers, leader, now) == set()
    assert observe(followers, leader, now + 1) == {3}
    obstacle = followers.obstacle(N3)
    assert obstacle is not None
    assert obstacle.cause is Cause.STALLED


def test_a_replay_advances_while_the_follower_only_applies_entries() -> None:
    """The leader sends nothing to a follower that has stored much more than it has applied."""
    leader = Host(log="1@1 2@1 3@1 4@1 5@1 6@1", term=1, commit=6)
    leader.lead()
    leader.accept(7, by=[2])
    leader.accept(6, by=[3])
    catch_ups = catch_ups_of(leader)
    followers, catch_up = StalledFollowers(leader.raft, catch_ups), catch_ups.begin(N3, 0)
    catch_up.begin(Phase.REPLAYING, 0, 0)
    stalled = []
    for step, applied in enumerate([1, 2, 3, 4, 5, 5, 5]):
        leader.step(heartbeat_reply(leader.raft.term, applied=applied, sender=3))
        catch_ups.observe(step * SOON, 0)
        followers.observe(step * SOON)
        stalled.append(N3 in followers.members)
    assert stalled == [False] * 6 + [True]


def test_snapshots_that_are_refused_after_their_first_chunks_are_no_progress(leader: Host) -> None:
    catch_ups, refusal = catch_ups_of(leader), Obstacle(Cause.CANNOT_STORE, "no room", "Make room")
    followers = StalledFollowers(leader.raft, catch_ups)
    for now in range(0, 2 * int(PATIENCE_SECONDS), 10):
        catch_up = catch_ups.begin(N3, now)
        catch_up.begin(Phase.SENDING, 1000, now)
        catch_up.advance(10, now)
        assert observe(followers, leader, now) == ({3} if now >= STALLED_SECONDS else set())
        catch_up.fail(refusal, now)
    assert followers.obstacle(N3) is refusal
    assert followers.advice(N3) == "The cause: no room. Make room"


def test_a_former_leader_has_no_stalled_followers(leader: Host) -> None:
    followers = StalledFollowers(leader.raft, catch_ups_of(leader))
    observe(followers, leader, 0)
    assert observe(followers, leader, STALLED_SECONDS) == {3}
    leader.follow(2, term=leader.raft.term + 1)
    followers.observe(STALLED_SECONDS + 1)
    assert followers.members == set()
