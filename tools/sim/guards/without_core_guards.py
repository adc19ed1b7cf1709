"""Functions of the Raft core without their guards, for mutants.py."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from kvorum_node.raft import candidate, follower, leader, membership, quorum
from kvorum_node.raft.candidate import Candidate
from kvorum_node.raft.configuration import Change, Configuration, ImpossibleChange
from kvorum_node.raft.core import Raft
from kvorum_node.raft.follower import Follower
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.log import RaftLog, Snapshot
from kvorum_node.raft.messages import (
    AppendEntries,
    Heartbeat,
    InstallSnapshot,
    RequestVote,
    RequestVoteReply,
)
from kvorum_node.raft.quorum import VoteResult
from kvorum_node.raft.types import ChangeRefused, Entry, Index, NodeId


def commit_by_counting(raft: Raft, role: Leader) -> None:
    _advance(raft, role, raft.log.stable_index, older_terms=True)


def commit_without_own_sync(raft: Raft, role: Leader) -> None:
    _advance(raft, role, raft.log.last_index, older_terms=False)


def _advance(raft: Raft, role: Leader, own: Index, *, older_terms: bool) -> None:
    """Like leader.advance_commit, except for the arguments."""
    matched = {member: progress.match for member, progress in role.progress.items()}
    matched[raft.node] = own
    index = Index(min(own, quorum.reached_by_quorum(raft.configuration, matched)))
    if index <= raft.log.committed:
        return
    if raft.log.term(index) != raft.term and not older_terms:
        return
    raft.log.commit_to(index)
    role.established = role.established or raft.log.term(index) == raft.term
    while role.uncommitted and role.uncommitted[0][0] <= index:
        role.uncommitted_bytes -= role.uncommitted.popleft()[1]
    completed = membership.complete(raft)
    if completed is not None:
        leader._append_configuration(raft, role, completed)
    elif membership.leader_is_removed(raft):
        leader._step_down(raft, role)


def always_truncate(log: RaftLog, previous: Index, entries: Sequence[Entry]) -> Index:
    beyond = [entry for entry in entries if entry.index > log.committed]
    if beyond:
        log.append(beyond)
    return Index(previous + len(entries))


def vote_for_anybody(raft: Raft, role: Follower | Candidate | Leader, message: RequestVote) -> None:
    granted = raft.log.is_up_to_date(message.last)
    raft.promise(
        RequestVoteReply(
            sender=raft.node,
            recipient=message.sender,
            term=message.term if granted else raft.term,
            granted=granted,
            pre=message.pre,
        )
    )
    if granted and not message.pre:
        raft.vote = message.sender
        role.elapsed = 0


def mix_votes_and_pre_votes(raft: Raft, *, pre: bool) -> Candidate:
    role = _next_candidate(raft, pre=pre)
    return replace(role, pre_votes=role.votes) if pre and role.votes else role


def keep_votes_for_the_next_term(raft: Raft, *, pre: bool) -> Candidate:
    role = _next_candidate(raft, pre=pre)
    if isinstance(raft.role, Candidate):
        role.votes |= {voter: True for voter, granted in raft.role.votes.items() if granted}
    return role


def resume_an_ended_election(raft: Raft, *, pre: bool) -> Candidate:
    role = _next_candidate(raft, pre=pre)
    if raft.vote == raft.node:
        role.votes[raft.node] = True
    return role


_next_candidate = candidate._next_candidate


def heartbeats_commit_all(raft: Raft, *arguments: Any, **options: Any) -> list[Heartbeat]:
    heartbeats = _heartbeats(raft, *arguments, **options)
    return [replace(heartbeat, commit=raft.log.committed) for heartbeat in heartbeats]


_heartbeats = leader.heartbeats


def append_commits_all(raft: Raft, role: Follower, message: AppendEntries) -> None:
    _on_append_entries(raft, role, message)
    if raft.log.matches(message.previous):
        raft.log.commit_to(min(message.commit, raft.log.last_index))


_on_append_entries = follower.on_append_entries


def read_at_once(raft: Raft, role: Leader) -> None:
    raft.reads.extend(role.reads.confirmed(role.reads.newest))


def lead_established(raft: Raft) -> None:
    """Behave as if an entry of the new term was committed, so that reads and changes can begin."""
    _lead(raft)
    assert isinstance(raft.role, Leader)
    raft.role.established = True


_lead = leader.become_leader


def reached_by_voters_alone(configuration: Configuration, values: Mapping[NodeId, int]) -> int:
    return quorum._reached_by_majority(configuration.voters, values)


def elected_by_voters_alone(
    configuration: Configuration, votes: Mapping[NodeId, bool]
) -> VoteResult:
    return quorum._vote_result(configuration.voters, votes)


def reached_by_learners_too(configuration: Configuration, values: Mapping[NodeId, int]) -> int:
    members = replace(configuration, voters=configuration.voters | configuration.learners)
    return _reached(members, values)


_reached = quorum.reached_by_quorum


def plan_whatever_is_under_way(
    raft: Raft, role: Leader, changes: Sequence[Change], *, force: bool
) -> Configuration:
    configuration = raft.configuration
    if configuration.is_joint:
        configuration = configuration.leave_joint()
    del role, force
    try:
        return configuration.enter_joint(changes)
    except ImpossibleChange as error:
        raise ChangeRefused(str(error)) from None


def complete_at_once(raft: Raft) -> Configuration | None:
    return raft.configuration.leave_joint() if raft.configuration.is_joint else None


def install_whatever_comes(raft: Raft, role: Follower, message: InstallSnapshot) -> None:
    follower._record_contact(raft, role, message.sender)
    raft.log.restore(Snapshot(message.last, message.configuration))
    follower._accept(raft, message.sender, message.last.index)


def keep_truncated_configurations(log: RaftLog, entries: Sequence[Entry]) -> None:
    before = list(log._configurations)
    _append(log, entries)
    added = [item for item in log._configurations if item not in before]
    log._configurations = [*before, *added]


_append = RaftLog.append
