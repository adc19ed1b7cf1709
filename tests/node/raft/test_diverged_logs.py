"""Members whose log contradicts the leader's, because fsynced entries were lost.

Raft cannot repair such a log. The member must report the error, and not look like a slow follower.
"""

import pytest

from kvorum_node.raft.types import LogDiverged
from tests.support.raft.raft_group import Host
from tests.support.raft.raft_messages import accepted, append, heartbeat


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
