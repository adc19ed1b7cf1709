"""Members whose log contradicts the leader's, because fsynced entries were lost.

Raft cannot repair such a log. The member must report the error, and not look like a slow follower.
"""

from collections.abc import Callable

import pytest

from kvorum_node.raft.configuration import AddLearner, Remove
from kvorum_node.raft.messages import Message
from kvorum_node.raft.types import LogDiverged, NodeId
from tests.support.raft.raft_group import Host
from tests.support.raft.raft_messages import (
    accepted,
    append,
    heartbeat,
    install_snapshot,
    request_vote,
)


def test_a_member_that_has_lost_acknowledged_entries_stops() -> None:
    host = Host(log="1@1 2@1 3@1", term=1, commit=3, applied=3)
    with pytest.raises(LogDiverged, match="n1 has acknowledged entries through 9"):
        host.step(heartbeat(1, commit=9))


@pytest.mark.parametrize(
    ("previous", "entries"),
    [
        ("3@2", ""),
        ("3@2", "4@2"),
        ("2@1", "3@2"),
        ("1@1", "2@1 3@2 4@2"),
        ("2@2", ""),
    ],
)
def test_a_member_does_not_follow_a_leader_with_other_committed_entries(
    previous: str, entries: str
) -> None:
    host = Host(log="1@1 2@1 3@1", term=1, commit=3, applied=3)
    with pytest.raises(LogDiverged, match="n1 has committed the entry"):
        host.step(append(2, previous, entries))


@pytest.mark.parametrize(
    ("previous", "entries"),
    [("0@0", "1@1 2@1 3@1 4@2"), ("1@1", "2@1"), ("2@1", ""), ("3@1", "")],
)
def test_old_messages_with_the_same_entries_are_acknowledged(previous: str, entries: str) -> None:
    host = Host(log="1@1 2@1 3@1", term=1, commit=3, applied=3)
    assert host.ask(append(2, previous, entries)) == [accepted(2, 3, sender=1, to=2)]


def test_uncommitted_entries_are_replaced_as_before() -> None:
    host = Host(log="1@1 2@1 3@1", term=1, commit=2, applied=2)
    assert host.ask(append(2, "2@1", "3@2")) == [accepted(2, 3, sender=1, to=2)]


def only_voter() -> Host:
    """n1 leads the term 5 alone. n2 is a learner, n3 was removed, and n4 is unknown."""
    host = Host(voters=1, term=4)
    host.raft.campaign()
    host.drain()
    for change in (AddLearner(NodeId(2)), AddLearner(NodeId(3)), Remove(NodeId(3))):
        host.raft.change_members([change])
        host.drain()
    return host


@pytest.mark.parametrize(("sender", "term"), [(4, 4), (4, 5), (4, 6), (2, 5), (2, 6)])
@pytest.mark.parametrize(
    "message",
    [heartbeat, append, lambda term, sender: install_snapshot(term, "99@4", sender=sender)],
)
def test_an_old_copy_of_the_only_voter_stops_when_it_hears_a_leader(
    message: Callable[..., Message], sender: int, term: int
) -> None:
    with pytest.raises(LogDiverged, match=f"n1 is the only voter .* but n{sender} has become"):
        only_voter().step(message(term, sender=sender))


@pytest.mark.parametrize("term", [4, 5, 6])
def test_it_also_stops_if_the_real_group_has_no_leader(term: int) -> None:
    with pytest.raises(LogDiverged, match="n1 is the only voter"):
        only_voter().step(request_vote(term, sender=4, pre=True))


@pytest.mark.parametrize(
    "message",
    [
        heartbeat(4, sender=2),  # it has led before its demotion
        heartbeat(5, sender=3),  # it is an old copy itself
        request_vote(6, sender=3, pre=True),  # it does not know of its removal
        request_vote(6, sender=2, pre=True),  # n1 has lost its promotion in a crash
        accepted(4, 9, sender=4),  # n1 has lost its addition in a crash
    ],
)
def test_the_real_only_voter_continues_after_old_messages(message: Message) -> None:
    host = only_voter()
    host.ask(message)
    assert host.leads
