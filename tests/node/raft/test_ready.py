"""The rules of raft/effects.py: the order of sending, writing and applying.

A host between the two steps `take` and `complete` has written the data, but not fsynced it. A crash
at that point must not revoke anything that was sent.
"""

from collections.abc import Callable

import pytest

from kvorum_node.raft.configuration import AddLearner
from kvorum_node.raft.messages import AppendEntries, Heartbeat, Message
from kvorum_node.raft.types import HardState, Index, NodeId, Settings, Term
from tests.support.raft.raft_group import (
    ELECTION_TICKS,
    NO_EFFECTS,
    Group,
    Host,
    is_follower,
    is_leader,
)
from tests.support.raft.raft_messages import (
    accepted,
    append,
    entries,
    heartbeat,
    heartbeat_reply,
    of_terms,
    rejected,
    request_vote,
    timeout_now,
    vote,
    whole,
    written,
)


def to_both(make: Callable[..., Message], *args: object, **named: object) -> tuple[Message, ...]:
    return tuple(make(*args, **named, sender=1, to=to) for to in (2, 3))


# The time at which messages are sent.


def test_a_leaders_appends_and_heartbeats_leave_at_once() -> None:
    """They do not depend on the leader's own fsync, which runs at the same time."""
    host = Host()
    host.stand()
    host.step(vote(1))

    assert host.take() == to_both(heartbeat, 1) + to_both(append, 1, "0@0", "1@1")
    assert host.pending.promises == ()
    assert written(host.pending.entries) == "1@1"


def test_timeout_now_is_sent_at_once() -> None:
    host = Host()
    host.lead_established()
    host.raft.transfer_leadership(NodeId(3))

    assert host.take() == (timeout_now(1, sender=1, to=3),)
    assert host.pending is None


@pytest.mark.parametrize(
    ("message", "answer", "must_sync"),
    [
        pytest.param(request_vote(5, "9@4"), vote(5, sender=1, to=2), True, id="vote"),
        pytest.param(
            request_vote(5), vote(5, granted=False, sender=1, to=2), True, id="refusal, new term"
        ),
        pytest.param(
            request_vote(4), vote(4, granted=False, sender=1, to=2), False, id="refusal, same term"
        ),
        pytest.param(
            request_vote(5, "9@4", pre=True),
            vote(5, pre=True, sender=1, to=2),
            False,
            id="pre-vote",
        ),
        pytest.param(
            append(4, "1@1", "2@4"), accepted(4, 2, sender=1, to=2), True, id="entries accepted"
        ),
        pytest.param(append(4, "1@1"), accepted(4, 1, sender=1, to=2), False, id="nothing new"),
        pytest.param(
            append(4, "8@4"), rejected(4, 8, "1@1", sender=1, to=2), False, id="rejection"
        ),
        pytest.param(
            append(5, "1@1"), accepted(5, 1, sender=1, to=2), True, id="acceptance, new term"
        ),
        pytest.param(
            heartbeat(4, read_round=3),
            heartbeat_reply(4, read_round=3, applied=0, sender=1, to=2),
            False,
            id="heartbeat",
        ),
        pytest.param(
            heartbeat(5),
            heartbeat_reply(5, applied=0, sender=1, to=2),
            True,
            id="heartbeat, new term",
        ),
        pytest.param(
            heartbeat(3), heartbeat_reply(4, sender=1, to=2), False, id="heartbeat of an old term"
        ),
    ],
)
def test_every_answer_waits_for_the_disk(
    message: Message, answer: Message, must_sync: bool
) -> None:
    """The reply only waits for the disk if it depends on new data."""
    host = Host(log="1@1", term=4)

    host.step(message)

    assert host.take() == (() if must_sync else (answer,))
    assert (host.pending is not None) is must_sync
    assert [*host.complete(), *host.drain()] == ([answer] if must_sync else [])


def test_a_single_voter_sends_its_term_after_it_is_on_disk() -> None:
    """The only voter starts and wins an election immediately.

    If its learner learned the new term and a crash then deleted that term, the voter could lead the
    same term again, with a different entry at the same position.
    """
    host = Host(voters=1)
    host.lead_established()
    host.raft.change_members([AddLearner(NodeId(2))])
    host.drain()
    host.crash()
    host.restart()

    while not host.leads:
        host.tick()
    host.raft.propose(b"x")

    assert host.take() == ()
    host.complete()
    assert {type(message) for message in host.take()} == {AppendEntries, Heartbeat}


def test_a_candidates_requests_wait_for_its_own_vote_to_be_on_the_disk() -> None:
    host = Host()
    host.step(timeout_now(0))

    assert host.take() == ()
    assert host.pending.hard_state == HardState(Term(1), NodeId(1), Index(0))
    assert host.complete() == to_both(request_vote, 1, transfer=True)


def test_a_commit_index_is_written_with_the_next_entries_and_not_before() -> None:
    host = Host(log="1@1 2@1", term=1)
    host.follow(leader=2, term=1)

    host.step(heartbeat(1, commit=2))
    assert host.write() is None

    host.step(append(1, "2@1", "3@1", commit=2))
    assert host.write().hard_state == HardState(Term(1), None, Index(2))


def test_a_hard_state_that_has_not_changed_is_not_written_again() -> None:
    host = Host(term=3, vote=2)

    host.step(heartbeat(3))
    assert host.write() is None
    host.step(append(3, "0@0", "1@3", commit=1))
    assert host.write().hard_state == HardState(Term(3), NodeId(2), Index(1))
    host.step(heartbeat(3, commit=1))
    assert host.write() is None


def test_a_new_term_is_written_even_without_a_reply() -> None:
    host = Host()
    host.lead_established()

    host.step(heartbeat_reply(5))

    assert host.drain() == []
    assert host.disk.synced_hard_state == HardState(Term(5), None, Index(1))


# Crashes between write and fsync.


def test_a_candidate_that_crashes_before_its_fsync_has_asked_nobody() -> None:
    host = Host()
    host.step(timeout_now(0))
    assert host.take() == ()

    host.crash()
    host.restart()

    assert host.raft.term == 0
    assert host.ask(request_vote(1, sender=3)) == [vote(1, sender=1, to=3)]


# The fsync of the leader.


def test_a_leader_counts_itself_only_after_its_own_fsync() -> None:
    """Before the leader's fsync, only one of three members has the entry on disk."""
    host = Host()
    host.lead_established()
    host.raft.propose(b"x")
    host.take()

    host.accept(2, by=[2])
    assert host.raft.log.committed == 1

    host.complete()
    assert host.raft.log.committed == 2


def test_the_reads_of_a_leader_do_not_wait_for_its_own_fsync() -> None:
    """They would have to if the two followers were enough to commit the entry."""
    host = Host()
    host.lead_established()
    host.raft.propose(b"x")
    host.take()
    host.accept(2)

    host.raft.read_index(7)
    host.take()
    host.step(heartbeat_reply(1, read_round=1))
    host.take()

    assert [read.index for read in host.reads] == [host.raft.log.applied] == [1]
    host.complete()
    assert written(host.cycle().committed) == "2@1"


def test_a_leader_alone_commits_by_its_own_fsync() -> None:
    host = Host(voters=1)
    host.lead()
    host.raft.propose(b"x")
    host.take()
    assert host.raft.log.committed == 1

    host.complete()

    assert host.raft.log.committed == 2


def test_entries_that_arrive_during_an_fsync_are_not_covered_by_it() -> None:
    host = Host()
    host.step(append(1, "0@0", "1@1"))
    host.take()
    host.step(append(1, "1@1", "2@1"))

    promises = host.complete()

    assert promises == (accepted(1, 1, sender=1, to=2),)
    assert host.raft.log.stable_index == 1
    assert written(host.write().entries) == "2@1"


def test_a_repeated_acknowledgement_waits_for_the_running_fsync() -> None:
    host = Host(term=1)
    host.step(append(1, "0@0", "1@1"))
    host.take()

    host.step(append(1, "0@0", "1@1"), heartbeat(1))

    assert host.take() == (heartbeat_reply(1, applied=0, sender=1, to=2),)
    assert [*host.complete(), *host.take()] == [accepted(1, 1, sender=1, to=2)] * 2
    assert host.pending is None


# Committed entries.


def test_committed_entries_are_handed_out_once_in_order_in_bounded_portions() -> None:
    log = tuple(entries("1@1 2@1 3@1 4@1 5@1", data=b"xxxx"))
    host = Host(
        log=log, term=1, settings=Settings(election_ticks=10, heartbeat_ticks=2, max_apply_bytes=9)
    )
    host.step(heartbeat(1, commit=5))

    portions = []
    while host.raft.has_ready():
        portions.append(written(host.cycle().committed))

    assert portions == ["1@1 2@1", "3@1 4@1", "5@1"]
    assert written(host.applied) == "1@1 2@1 3@1 4@1 5@1"


def test_one_entry_larger_than_the_portion_is_handed_out_alone() -> None:
    log = (*entries("1@1", data=b"x"), *entries("2@1", data=b"x" * 50), *entries("3@1", data=b"x"))
    host = Host(
        log=log, term=1, settings=Settings(election_ticks=10, heartbeat_ticks=2, max_apply_bytes=9)
    )
    host.step(heartbeat(1, commit=3))

    assert [written(host.cycle().committed) for _ in range(3)] == ["1@1", "2@1", "3@1"]


def test_a_committed_entry_is_applied_only_after_its_fsync() -> None:
    """One message can contain an entry and the news that it is committed."""
    host = Host(log="1@1", term=1)
    host.step(append(1, "1@1", "2@1", commit=2))

    assert host.write().hard_state == HardState(Term(1), None, Index(2))
    assert written(host.applied) == "1@1"
    assert written(host.cycle().committed) == "2@1"


def test_nothing_is_ready_when_nothing_has_happened() -> None:
    host = Host()
    host.lead_established()
    assert not host.raft.has_ready()

    host.tick()
    assert not host.raft.has_ready()

    assert host.raft.ready() == NO_EFFECTS
    assert host.raft.is_stable


def test_a_ready_must_be_carried_out_before_the_next_one() -> None:
    host = Host()
    ready = host.raft.ready()
    with pytest.raises(AssertionError):
        host.raft.ready()
    host.raft.advance(ready)
    with pytest.raises(AssertionError):
        host.raft.advance(ready)


def test_a_message_for_another_member_is_a_bug() -> None:
    with pytest.raises(AssertionError, match="has reached n1"):
        Host().step(heartbeat(1, to=3))


# Restarts.


def test_a_member_starts_again_from_its_hard_state_and_its_log() -> None:
    host = Host(log="1@1 2@2 3@2", term=4, vote=3, commit=2)

    raft = host.raft
    assert is_follower(raft)
    assert (raft.term, raft.vote, raft.leader) == (4, 3, None)
    assert (raft.log.committed, raft.log.applied, whole(raft.log)) == (2, 0, "1@1 2@2 3@2")
    assert host.write() is None
    assert written(host.applied) == "1@1 2@2"


def test_entries_that_the_state_holds_are_not_handed_out_again() -> None:
    """Not even if the stored commit index, which is not fsynced, is older than the state."""
    host = Host(log="1@1 2@2 3@2", term=4, commit=1, applied=2)

    assert host.raft.log.committed == 2
    assert host.drain() == []
    assert host.applied == []
    host.ask(heartbeat(4, commit=3))
    assert written(host.applied) == "3@2"


def test_a_log_of_which_the_beginning_was_cut_starts_again() -> None:
    host = Host(log="8@2 9@3", start="7@2", term=3, commit=8, applied=7)

    assert written(host.cycle().committed) == "8@2"
    assert host.ask(append(3, "9@3", "10@3", commit=10)) == [accepted(3, 10, sender=1, to=2)]
    assert written(host.applied) == "8@2 9@3 10@3"


def test_a_leader_that_restarts_is_a_follower_and_keeps_its_vote() -> None:
    group = Group.of(3)
    group.elect(1)
    group.propose(1)
    term = group[1].raft.term

    group[1].crash()
    group[1].restart()

    assert is_follower(group[1].raft)
    group[1].tick(ELECTION_TICKS)  # Until then, the member does not vote.
    assert (group[1].raft.term, group[1].raft.vote) == (term, 1)
    assert group[1].ask(request_vote(term, "9@9", sender=2)) == [
        vote(term, granted=False, sender=1, to=2)
    ]


def test_a_whole_group_that_restarts_loses_nothing() -> None:
    group = Group.of(3)
    group.elect(1)
    where = group.propose(1, b"kept")
    for host in group.hosts.values():
        host.crash()
        host.restart()

    group.elect(3)
    group.tick(2)

    assert is_leader(group[3].raft)
    for host in group.hosts.values():
        assert [entry.data for entry in host.applied if entry.index == where.index] == [b"kept"]


def test_a_single_member_elects_itself_and_writes_down_that_it_did() -> None:
    host = Host(voters=1, log=of_terms(1), term=1)
    host.tick(host.raft.election_timeout)

    write = host.write()

    assert is_leader(host.raft)
    assert write.hard_state == HardState(Term(2), NodeId(1), Index(0))
    assert written(write.entries) == "2@2"
    assert (write.promises, host.drain()) == ((), [])
    assert written(host.applied) == "1@1 2@2"
