"""Known bugs of other systems in membership changes and reads: members that must not count.

Each test describes the bug, names its source and the guard in kvorum, and states what happens
without that guard. This was checked once for each test by removing the guard.
"""

import pytest

from kvorum_node.raft.configuration import AddLearner, Remove
from kvorum_node.raft.messages import RequestVote
from kvorum_node.raft.types import ChangeRefused, NodeId, NotLeading
from tests.support.raft.raft_group import (
    ELECTION_TICKS,
    Group,
    Host,
    is_follower,
    is_leader,
    rounds_asked,
)
from tests.support.raft.raft_messages import accepted, heartbeat_reply


def test_no_member_changes_before_an_entry_of_the_leaders_own_term_is_committed() -> None:
    """Two successive leaders each change the members without knowing the other's change.

    A minority has the first leader's change. The second leader does not know it. Both can then
    commit with majorities that do not overlap. scenarios/membership/two_leaders_change.txt has
    the whole scenario.

    Known from: Ongaro, "bug in single-server membership changes", raft-dev, 2015.
    Guard: membership.plan refuses changes until an entry of the leader's own term is committed.
    Without it: the change is accepted.
    """
    host = Host(log="1@1 2@1", term=1, commit=2)
    host.lead()
    with pytest.raises(ChangeRefused, match="own term"):
        host.raft.change_members([Remove(NodeId(3))])
    assert host.raft.log.last_index == 3

    host.accept()
    host.drain()
    assert host.raft.change_members([Remove(NodeId(3))]).index == 4


def test_a_learner_counts_for_no_majority() -> None:
    """The acknowledgement of a learner commits an entry, or its reply confirms a read.

    Known from: etcd, TestLearnerCannotVote and similar tests.
    Guard: quorum.py only counts voters.
    Without it: n1 and its learners commit 3@1 and confirm the read.
    """
    host = leader_with_learners()

    host.raft.propose(b"x")
    host.raft.read_index(7)
    for learner in (4, 5):
        host.ask(accepted(1, 3, sender=learner))
        host.ask(heartbeat_reply(1, read_round=1, sender=learner))
    assert host.raft.log.committed == 2
    assert host.reads == []

    host.ask(accepted(1, 3, sender=3), heartbeat_reply(1, read_round=1, sender=3))
    assert host.raft.log.committed == 3
    assert [read.requests for read in host.reads] == [(7,)]


def test_replies_of_learners_do_not_count_for_the_quorum_check() -> None:
    """A leader does not step down because its learners reply, although no voter does.

    Known from: the same kind of bug as above.
    Guard: the quorum check only counts voters (leader._hears_quorum).
    Without it: n1 stays the leader forever.
    """
    host = leader_with_learners()

    for _ in range(2 * ELECTION_TICKS):
        host.tick()
        host.ask(heartbeat_reply(1, sender=4), heartbeat_reply(1, sender=5))

    assert is_follower(host.raft)


def test_a_learner_takes_no_part_in_elections() -> None:
    """A learner without a leader becomes a candidate, or a candidate asks a learner for its vote.

    Known from: the same kind of bug as above.
    Guard: only voters start elections, and they only ask voters (candidate.start_election).
    Without it: n4 asks for votes, and n2 asks n4.
    """
    learner = Host(4, ())
    leader = leader_with_learners()
    for message in leader.ask(heartbeat_reply(1, sender=4)):
        if message.recipient == 4:
            leader.step(*learner.ask(message))
    for message in leader.drain():
        if message.recipient == 4:
            learner.ask(message)
    assert learner.raft.configuration.learners == {4, 5}

    learner.tick(10 * ELECTION_TICKS)
    assert learner.drain() == []

    leader.tick(10 * ELECTION_TICKS)
    asked = {one.recipient for one in leader.drain() if isinstance(one, RequestVote)}
    assert asked == {2, 3}


def leader_with_learners() -> Host:
    """n1 leads n2 and n3. 2@1 has added the learners n4 and n5."""
    host = Host()
    host.lead_established()
    host.raft.change_members([AddLearner(NodeId(4)), AddLearner(NodeId(5))])
    host.accept(2, by=[2, 3])
    host.drain()
    assert host.raft.committed_configuration.learners == {4, 5}
    return host


def test_a_suspended_leader_does_not_return_old_data() -> None:
    """A suspended leader resumes and reads old data, because there is a new leader.

    Known from: Kingsbury, "Jepsen: etcd and Consul" (2014).
    Guard: a majority must confirm the leader after the read has arrived (raft/read_index.py).
    Without it: n1 answers the read.
    """
    group = Group.of(3)
    group.elect(1)
    group.propose(1)
    group.isolate(1)
    group.tick(3 * ELECTION_TICKS, 2, 3)
    assert len(group.leaders) == 2
    successor = max(group.leaders)
    group.propose(successor)
    assert group[successor].raft.log.committed > group[1].raft.log.committed

    assert is_leader(group[1].raft)
    group[1].raft.read_index(1)
    group.run()
    assert group[1].reads == []

    group.heal()
    group[1].raft.read_index(2)
    group.tick(ELECTION_TICKS)
    assert group[1].reads == []
    assert is_follower(group[1].raft, leader=successor)
    with pytest.raises(NotLeading):
        group[1].raft.read_index(3)


def test_no_read_before_an_entry_of_the_leaders_own_term_is_committed() -> None:
    """A new leader reads at its own commit index, which is lower than that of the previous leader.

    A client may have received the result of 2@1, but the new leader does not know that it is
    committed.

    Known from: dissertation, 6.4, step 1; etcd, TestReadOnlyForNewLeader.
    Guard: no round starts before that (Leader.established in leader.send_due_messages).
    Without it: the read is answered at index 1.
    """
    host = Host(log="1@1 2@1", term=1, commit=1)
    host.lead()
    host.raft.read_index(1)
    assert rounds_asked(host) == []

    host.step(heartbeat_reply(2, read_round=0, sender=2), heartbeat_reply(2, sender=3))
    host.drain()
    assert host.reads == []

    host.accept()
    assert rounds_asked(host) == [1]
    host.ask(heartbeat_reply(2, read_round=1))
    assert [(read.requests, read.index) for read in host.reads] == [((1,), 3)]
