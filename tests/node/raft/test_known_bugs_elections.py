"""Known bugs of other systems in elections: deposed leaders, and groups without a leader.

Each test describes the bug, names its source and the guard in kvorum, and states what happens
without that guard. This was checked once for each test by removing the guard.
"""

import pytest

from kvorum_node.raft import candidate
from kvorum_node.raft.configuration import Remove
from kvorum_node.raft.messages import TimeoutNow
from kvorum_node.raft.types import NodeId
from tests.support.raft.raft_group import (
    ELECTION_TICKS,
    HEARTBEAT_TICKS,
    Group,
    is_candidate,
    is_follower,
)
from tests.support.raft.raft_messages import heartbeat, timeout_now, whole


def test_a_member_that_was_cut_off_does_not_disrupt() -> None:
    """A member returns after a partition with a higher term, and deposes a healthy leader.

    Known from: Raft as in figure 2; dissertation, 9.6.
    Guard: a pre-vote, in a term that the member does not enter (follower.tick).
    Without it: n3 returns with a higher term, and the terms of all members increase.
    """
    group = Group.of(3)
    group.elect(1)
    term = group[1].raft.term
    group.isolate(3)
    group.tick(20 * ELECTION_TICKS)
    assert is_candidate(group[3].raft, pre=True)

    group.heal()
    group.tick(2 * ELECTION_TICKS)

    assert group.leaders == [1]
    assert group.terms == [term] * 3
    assert is_follower(group[3].raft, leader=1)


def test_a_removed_member_does_not_disrupt() -> None:
    """A removed member does not learn about its removal, and deposes one leader after the other.

    The test lets it skip the pre-vote, as in an implementation without one.

    Known from: Raft, section 6; dissertation, 4.2.3.
    Guard: a member that hears from a leader ignores vote requests (core.Raft._ignores).
    Without it: the terms of all other members increase, and n1 is not the leader any more.
    """
    group = Group.of(4)
    group.elect(1)
    term = group[1].raft.term
    group.isolate(4)
    group[1].raft.change_members([Remove(NodeId(4))])
    group.run()
    assert group[1].raft.configuration.voters == {1, 2, 3}
    group.heal()

    for _ in range(20):
        candidate.start_election(group[4].raft, pre=False)
        group.tick()

    assert group[4].raft.term == term + 20
    assert group.leaders == [1]
    assert group.terms[:3] == [term] * 3


def test_a_longer_log_at_a_lower_term_is_not_blocked_by_the_pre_vote() -> None:
    """A short log prevents n1 from winning, and an older term prevents replies to n2.

    Known from: etcd, the case of MsgPreVote with a lower term in Step.
    Guard: a pre-candidate of an older term receives the newer one (core.Raft._reply_to_older_term).
    Without it: neither of them is ever elected.
    """
    group = Group.of(3, logs={1: "1@1", 2: "1@1 2@1 3@1"})
    group[3].up = False
    group[1].ask(heartbeat(5, sender=3))
    group[2].ask(heartbeat(1, sender=3, to=2))
    assert group.terms[:2] == [5, 1]

    for _ in range(6 * ELECTION_TICKS):
        group.tick()
        if group.leaders:
            break

    assert group.leaders == [2]
    assert group[2].raft.term > 5
    assert whole(group[1].raft.log).startswith("1@1 2@1 3@1")


def test_a_candidate_in_a_higher_term_is_not_stuck() -> None:
    """The members ignore the candidate's requests, and the leader's messages are too old for it.

    Known from: etcd, TestFreeStuckCandidateWithCheckQuorum.
    Guard: a leader of an older term receives the newer one (core.Raft._reply_to_older_term).
    Without it: n3 stays a candidate in its term, and the others stay in theirs.
    """
    group = Group.of(3)
    group.elect(1)
    group.propose(1)
    group.isolate(3)
    group[3].ask(timeout_now(1, to=3))
    assert (is_candidate(group[3].raft), group[3].raft.term) == (True, 2)
    group.heal()

    for _ in range(6 * ELECTION_TICKS):
        group.tick()
        if len(set(group.terms)) == 1 and group.leaders:
            break

    assert len(group.leaders) == 1
    assert group.terms[0] >= 2
    assert {host.raft.leader for host in group.hosts.values()} == set(group.leaders)


@pytest.mark.parametrize(
    "broken",
    [
        [(1, 3), (2, 3)],  # n3 can send, but not receive.
        [(1, 3)],  # n3 cannot receive from the leader.
        [(1, 3), (3, 1)],  # n1 and n3 are only connected through n2.
        [(3, 1), (3, 2)],  # n3 can receive, but not send.
    ],
)
def test_an_asymmetric_partition_brings_no_endless_elections(broken: list[tuple[int, int]]) -> None:
    """A member that cannot receive from the leader starts one election after the other.

    Known from: Cloudflare, "A Byzantine failure in the real world" (2020), in etcd; Howard and
    Abraham, "Raft does not Guarantee Liveness in the face of Network Faults" (2020).
    Guard: pre-votes, and leases that refuse them (core.Raft._ignores).
    Without it: terms increase if n3 cannot receive from the leader, but others receive from n3.
    """
    group = Group.of(3)
    group.elect(1)
    term = group[1].raft.term
    for sender, recipient in broken:
        group.block(sender, recipient)

    group.tick(20 * ELECTION_TICKS)

    assert group.leaders == [1]
    assert group.terms == [term] * 3
    group.propose(1)
    assert group[1].raft.log.committed == group[1].raft.log.last_index


def test_a_leader_without_replies_steps_down() -> None:
    """The leader's heartbeats prevent elections, but the leader receives nothing and cannot commit.

    Known from: the same two sources as above.
    Guard: a leader that does not hear from a majority steps down (check-quorum, leader.tick).
    Without it: n1 stays the leader forever.
    """
    group = Group.of(3)
    group.elect(1)
    group.block(2, 1)
    group.block(3, 1)

    group.tick(6 * ELECTION_TICKS)

    assert group.leaders in ([2], [3])
    where = group.propose(group.leaders[0])
    assert group[group.leaders[0]].raft.log.committed == where.index


def test_leadership_is_not_transferred_to_a_member_that_lags() -> None:
    """The target of a transfer lacks entries and loses, so there is no leader for a while.

    Known from: dissertation, 3.10; etcd, TestLeaderTransferToSlowFollower.
    Guard: the target is only asked when it has the whole log (leader._may_transfer).
    Without it: TimeoutNow is sent immediately.
    """
    group = Group.of(3)
    group.elect(1)
    group.isolate(3)
    for _ in range(5):
        group.propose(1)
    group.heal()

    group[1].raft.transfer_leadership(NodeId(3))
    assert not any(isinstance(message, TimeoutNow) for message in group[1].drain())
    group.tick(HEARTBEAT_TICKS + 1)

    assert group.leaders == [3]
    assert group[3].raft.log.committed == group[3].raft.log.last_index == 7


def test_a_leader_that_has_removed_itself_starts_an_election_while_it_is_needed() -> None:
    """A leader removes itself and crashes. Only its log has the entry that completes this change.

    For n2, the configuration is still joint: it needs the vote of n1, which refuses because n2
    lacks an entry. In its own log, n1 is not a voter any more. If n1 did not start an election
    anyway, there would never be a leader again.

    Known from: dissertation, 4.2.2 and figure 4.6.
    Guard: a voter of the committed configuration also starts elections (candidate.start_election).
    Without it: there is no leader.
    """
    group = Group.of(2)
    group.elect(1)
    group[1].raft.change_members([Remove(NodeId(1))])
    for message in group[1].drain():
        group[2].step(message)
    acknowledged = group[2].drain()
    group[1].step(*acknowledged)
    group[1].drain()
    assert whole(group[1].raft.log) == "1@1 2@1 3@1"
    assert group[1].raft.configuration.voters == {2}
    assert group[2].raft.configuration.is_joint
    group[1].crash()
    group[1].restart()

    for _ in range(6 * ELECTION_TICKS):
        group.tick()

    assert group.leaders == [2]
    assert not group[2].raft.configuration.is_joint
