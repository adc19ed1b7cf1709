"""Known bugs of other systems in storing, acknowledging and committing entries.

Each test describes the bug, names its source and the guard in kvorum, and states what happens
without that guard. This was checked once for each test by removing the guard. See also
test_known_bugs_elections.py and test_known_bugs_members.py. One bug needs more than the core:

    An fsync error is ignored, and lost entries are acknowledged    PostgreSQL, 2018 ("fsyncgate");
        Rebello et al., "Can Applications Recover from fsync Failures?", 2020. The driver prevents
        it:
        tests/node/group/test_driver.py, test_nothing_is_acknowledged_after_a_failed_sync
"""

import pytest

from kvorum_node.raft.progress import ProgressState
from kvorum_node.raft.types import Index, NodeId
from tests.support.raft.raft_group import ELECTION_TICKS, Host, as_leader
from tests.support.raft.raft_messages import (
    accepted,
    append,
    install_snapshot,
    rejected,
    request_vote,
    vote,
    whole,
    written,
)


def test_an_entry_of_an_older_term_is_not_committed_by_counting() -> None:
    """An older term's entry is committed by counting copies, and a later leader replaces it.

    Known from: Raft, figure 8; test_paper_5_4.py has the whole scenario.
    Guard: leader.advance_commit only commits entries together with one of its own term.
    Without it: 2@2 is committed as soon as two members have it.
    """
    host = Host(log="1@1 2@2", term=3)
    host.lead()

    host.accept(2)
    host.drain()
    assert host.raft.log.committed == 0

    host.accept(3)
    host.drain()
    assert written(host.applied) == "1@1 2@2 3@4"


def test_a_vote_is_not_sent_before_it_is_on_disk() -> None:
    """A vote is sent before it is on disk. After a crash, the member votes again in the same term.

    Known from: Raft, figure 2 ("updated on stable storage before responding"). PySyncObj keeps term
    and vote only in memory.
    Guard: votes are promises, which wait for the fsync (core.Raft.promise, LogWrite.promises).
    Without it: the vote for n2 is among the messages that are sent immediately.
    """
    host = Host()
    host.step(request_vote(1, sender=2))
    assert host.take() == ()

    host.crash()
    host.restart()
    assert host.ask(request_vote(1, sender=3)) == [vote(1, sender=1, to=3)]
    host.crash()
    host.restart()
    host.tick(ELECTION_TICKS)  # Until then, the member does not vote.
    assert host.ask(request_vote(1, sender=2)) == [vote(1, granted=False, sender=1, to=2)]


def test_an_entry_is_not_acknowledged_before_it_is_on_disk() -> None:
    """An entry is acknowledged before it is on disk, counts towards a majority, and is lost.

    Known from: Raft, figure 2; the same kind of bug as above.
    Guard: acknowledgements are promises (core.Raft.promise).
    Without it: the acknowledgement is among the messages that are sent immediately.
    """
    host = Host()
    host.step(append(1, "0@0", "1@1 2@1"))
    assert host.take() == ()

    host.crash()
    host.restart()
    assert host.raft.log.last_index == 0
    assert host.ask(append(1, "0@0", "1@1")) == [accepted(1, 1, sender=1, to=2)]
    host.crash()
    host.restart()
    assert whole(host.raft.log) == "1@1"


def test_term_and_vote_are_never_on_the_disk_without_each_other() -> None:
    """After a crash between the writes of term and vote, only one of them is stored.

    Known from: implementations that store them in separate files or records. The member votes
    twice.
    Guard: both are one value, written by one LogWrite (types.HardState, core.Raft.take_write).
    Without it: term 5 is stored without the vote.
    """
    left = set()
    for surviving in range(3):
        host = Host(term=4, vote=3)
        host.step(request_vote(5, sender=2))
        host.take()
        host.crash(surviving=surviving)
        left.add((host.disk.hard_state.term, host.disk.hard_state.vote))

    assert left == {(4, 3), (5, 2)}


def test_an_append_that_comes_late_and_matches_removes_nothing() -> None:
    """A delayed append that ends before the end of the log truncates acknowledged entries.

    Known from: the Students' Guide to Raft (Gjengset, 2016): truncate only on a conflict.
    Guard: log.RaftLog.append_missing appends from the first missing entry on.
    Without it: 3@1 and 4@1 are deleted.
    """
    host = Host()
    host.ask(append(1, "0@0", "1@1 2@1 3@1 4@1"))

    assert host.ask(append(1, "1@1", "2@1")) == [accepted(1, 2, sender=1, to=2)]
    assert host.ask(append(1, "0@0")) == [accepted(1, 0, sender=1, to=2)]

    assert whole(host.raft.log) == "1@1 2@1 3@1 4@1"
    assert host.raft.log.stable_index == 4


def test_a_follower_only_commits_entries_that_match_the_leaders_log() -> None:
    """A follower applies the leader's commit index to entries that differ from the leader's.

    3@1 is from an earlier leader. The new leader commits 3@2, but has only sent 2@1 to this
    follower.

    Known from: the Students' Guide to Raft: "the index of the last new entry".
    Guard: follower.on_append_entries commits up to the last entry that the message covers.
    Without it: 3@1 is committed and applied.
    """
    host = Host(log="1@1 2@1 3@1", term=2)

    host.ask(append(2, "1@1", "2@1", commit=3))
    assert host.raft.log.committed == 2

    host.ask(append(2, "2@1", "3@2", commit=3))
    assert host.raft.log.committed == 3
    assert written(host.applied) == "1@1 2@1 3@2"


def test_a_late_fsync_counts_for_nothing_once_the_entries_were_replaced() -> None:
    """The fsync of replaced entries counts for the new entries at the same indexes.

    2@1 is on disk, but the log now has 2@2, which must still be written.

    Known from: etcd, async_storage_writes_append_aba_race.txt.
    Guard: log.RaftLog.stable compares the term of the last fsynced entry.
    Without it: 2@2 counts as stored, and is never written.
    """
    host = Host()
    host.lead_established()
    host.raft.propose(b"x")
    host.take()

    host.step(append(2, "1@1", "2@2", sender=2))
    host.complete()
    assert whole(host.raft.log) == "1@1 2@2"
    assert host.raft.log.stable_index == 1

    write = host.write()
    assert written(write.entries) == "2@2"
    assert write.promises == (accepted(2, 2, sender=1, to=2),)
    assert written(host.disk.synced_log) == "1@1 2@2"


def test_a_snapshot_that_is_older_than_the_state_is_ignored() -> None:
    """A delayed snapshot resets the state to an earlier index.

    Known from: etcd, TestRestoreIgnoreSnapshot.
    Guard: follower.on_install_snapshot ignores snapshots up to the commit index.
    Without it: the core stops with an assertion (log.RaftLog.restore).
    """
    host = Host(log="8@2 9@2", start="7@2", term=2, commit=8, applied=8)

    said = host.ask(install_snapshot(2, "5@1"))

    assert said == [accepted(2, 8, sender=1, to=2)]
    assert host.installed == []
    assert (host.raft.log.applied, whole(host.raft.log)) == (8, "8@2 9@2")


def test_an_append_for_entries_that_were_cut_is_answered() -> None:
    """An append refers to entries before the start of the follower's log.

    The follower would reject the message or stop, and the leader would search further back forever.

    Known from: etcd, the first lines of handleAppendEntries.
    Guard: follower.on_append_entries replies with its commit index to an append that starts before
    it.
    Without it: the follower rejects the message, with a useless hint.
    """
    host = Host(log="8@2 9@2", start="7@2", term=2, commit=8, applied=8)

    assert host.ask(append(2, "3@1", "4@1 5@2")) == [accepted(2, 8, sender=1, to=2)]


@pytest.mark.parametrize("answer_arrives", [True, False])
def test_a_follower_is_not_stuck_after_a_snapshot_at_the_leaders_last_index(
    answer_arrives: bool,
) -> None:
    """No entry follows the snapshot, so the leader does not learn that the follower has recovered.

    Known from: etcd, snapshot_succeed_via_app_resp.txt.
    Guards: an acceptance ends the state SNAPSHOT if the leader's log has the next entry
    (progress.Progress.accepted). The report of the host ends it too, and makes the leader probe the
    follower.
    Without one of them: the follower stays in SNAPSHOT in one of the two cases.
    """
    host = Host(log="1@1 2@1 3@1", term=1, commit=3)
    host.lead()
    host.accept(4, by=[2])
    host.drain()
    host.disk.cut(4)
    host.ask(rejected(2, 3, "0@0", sender=3))
    assert progress_of(host, 3) == (ProgressState.SNAPSHOT, 0)

    if answer_arrives:
        host.step(accepted(2, 4, sender=3))
    else:
        host.raft.report_snapshot(NodeId(3), Index(4))
        assert host.drain() == [append(2, "4@2", commit=4, sender=1, to=3)]
        host.step(accepted(2, 4, sender=3))
    assert progress_of(host, 3) == (ProgressState.REPLICATE, 4)


def progress_of(host: Host, node: int) -> tuple[ProgressState, Index]:
    progress = as_leader(host.raft).progress[NodeId(node)]
    return progress.state, progress.match
