"""The age of a follower's state, measured from the follower's request to the leader's reply."""

from dataclasses import replace

from kvorum_node.raft.freshness import MAX_PROMISES, Freshness
from kvorum_node.raft.messages import Heartbeat, HeartbeatReply
from kvorum_node.raft.types import Index, NodeId
from tests.support.raft.raft_group import HEARTBEAT_TICKS, Group, Host
from tests.support.raft.raft_messages import append, heartbeat


def follower(*, clock: int) -> Host:
    host = Host()
    host.raft.set_clock(clock)
    return host


def test_the_leader_returns_the_time_of_the_followers_clock() -> None:
    group = Group.of(3)
    group.elect(1)
    group[2].raft.set_clock(700)
    group.tick(2 * HEARTBEAT_TICKS)
    assert group[2].raft.freshness.as_of == 700
    group[2].raft.set_clock(900)
    group.tick(2 * HEARTBEAT_TICKS)
    assert group[2].raft.freshness.as_of == 900


def test_heartbeats_contain_the_leaders_commit_index() -> None:
    host = Host()
    host.lead_established()
    host.raft.propose(b"x")
    host.drain()
    host.accept(by=[2])
    host.drain()
    host.tick(HEARTBEAT_TICKS)
    said = {one.recipient: one for one in host.drain() if isinstance(one, Heartbeat)}
    assert (said[NodeId(3)].commit, said[NodeId(3)].committed) == (1, 2)


def test_a_leader_returns_no_time_before_it_knows_what_is_committed() -> None:
    host = Host()
    host.lead()
    reply = HeartbeatReply(sender=NodeId(2), recipient=NodeId(1), term=host.raft.term, clock=700)
    host.ask(reply)

    def echoes() -> set[int]:
        host.tick(HEARTBEAT_TICKS)
        return {one.echo for one in host.drain() if isinstance(one, Heartbeat)}

    assert echoes() == {0}
    host.accept(by=[2])
    assert echoes() == {0, 700}
    host.ask(replace(reply, clock=30))  # The follower has moved to another machine.
    assert echoes() == {0, 30}


def test_the_clock_of_a_previous_machine_does_not_keep_the_state_fresh() -> None:
    host = follower(clock=30)
    host.ask(append(1, log="1@1", commit=1))
    host.ask(replace(heartbeat(1), committed=Index(1), echo=700))
    assert host.raft.freshness.as_of == 30


def test_the_reply_carries_the_clock() -> None:
    host = follower(clock=500)
    replies = [one for one in host.ask(heartbeat(1)) if isinstance(one, HeartbeatReply)]
    assert [one.clock for one in replies] == [500]


def test_the_age_is_measured_from_the_followers_request() -> None:
    """The reply or the process may have been delayed in between."""
    host = follower(clock=500)
    host.ask(append(1, log="1@1", commit=1))
    host.raft.set_clock(10_000)
    host.ask(replace(heartbeat(1), committed=Index(1), echo=500))
    assert host.raft.freshness.as_of == 500


def test_the_age_depends_on_the_applied_index() -> None:
    """The leader's commit index counts, not the part that has reached the follower."""
    host = follower(clock=500)
    host.ask(append(1, log="1@1", commit=1))
    host.ask(replace(heartbeat(1, commit=1), committed=Index(3), echo=400))
    assert host.raft.freshness.as_of is None
    host.ask(append(1, "1@1", "2@1 3@1", commit=2))
    assert host.raft.freshness.as_of is None
    host.ask(heartbeat(1, commit=3))
    assert host.raft.freshness.as_of == 400


def test_a_heartbeat_without_commit_index_or_echo_changes_nothing() -> None:
    host = follower(clock=500)
    host.ask(replace(heartbeat(1), committed=Index(0), echo=500))
    host.ask(replace(heartbeat(1), committed=Index(1), echo=0))
    assert host.raft.freshness.as_of is None


def test_the_number_of_stored_pairs_is_limited() -> None:
    freshness = Freshness()
    for number in range(1, 10 * MAX_PROMISES):
        freshness.learn(Index(number), number)
    assert len(freshness._news) == MAX_PROMISES
    freshness.applied(Index(10 * MAX_PROMISES))
    assert freshness.as_of == MAX_PROMISES
    freshness.learn(Index(1), 10 * MAX_PROMISES)
    freshness.applied(Index(10 * MAX_PROMISES))
    assert freshness.as_of == 10 * MAX_PROMISES


def test_an_old_reply_does_not_increase_the_age() -> None:
    freshness = Freshness()
    freshness.learn(Index(5), 50)
    freshness.learn(Index(4), 40)
    freshness.applied(Index(5))
    assert freshness.as_of == 50
    freshness.learn(Index(4), 40)
    freshness.applied(Index(5))
    assert freshness.as_of == 50
