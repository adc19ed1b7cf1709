"""Elections: pre-vote, election, and the answer to a vote request (sections 5.2 and 5.4.1).

Before an election, a member asks the voters whether they would vote for it (`pre`, dissertation,
section 9.6). It does not enter the new term for this. A member that returns after a network
partition therefore has no higher term and does not depose the leader. Only the real election
changes the term and the vote.

A vote must be synced, so it can arrive after the candidate has begun its next pre-vote. The vote
still counts, because the term and the log of the candidate have not changed.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvorum_node.raft import leader
from kvorum_node.raft.messages import (
    AppendEntries,
    Heartbeat,
    InstallSnapshot,
    RequestVote,
    RequestVoteReply,
)
from kvorum_node.raft.quorum import VoteResult, vote_result
from kvorum_node.raft.types import NodeId, Term

if TYPE_CHECKING:
    from kvorum_node.raft.core import Raft
    from kvorum_node.raft.follower import Follower
    from kvorum_node.raft.leader import Leader


@dataclass(slots=True)
class Candidate:
    pre: bool
    missed: int = 0
    """How many real elections of this candidate have ended by their timeout."""

    elapsed: int = 0
    pre_votes: dict[NodeId, bool] = field(default_factory=dict)
    """The answers for the next term."""

    votes: dict[NodeId, bool] = field(default_factory=dict)
    """The answers for the current term. Empty unless the member has been a candidate since this
    term began. Repeated votes could otherwise elect a former leader of the term again, which may
    have lost entries in a crash after it had sent them."""


def start_election(raft: Raft, *, pre: bool, transfer: bool = False) -> None:
    """Start an election: ask all voters for their votes.

    A member that is not a voter only forgets its leader. A voter whose removal is not committed yet
    also starts an election, but does not count its own vote. It may be the only member whose log
    has entries that the others need (dissertation, section 4.2.2).
    """
    voters = raft.configuration.all_voters
    if raft.node not in voters | raft.committed_configuration.all_voters:
        raft.become_follower(raft.term, None)
        return
    raft.role = role = _next_candidate(raft, pre=pre)
    raft.ticks_since_leader = raft.settings.election_ticks
    raft.reset_election_timeout()
    term = Term(raft.term + 1)
    if not pre:
        raft.term, raft.vote = term, raft.node
    if _decide(raft, role):
        return
    last = raft.log.last
    for voter in sorted(voters - {raft.node}):
        raft.promise(
            RequestVote(
                sender=raft.node,
                recipient=voter,
                term=term,
                last=last,
                pre=pre,
                transfer=transfer,
            )
        )


def tick(raft: Raft, role: Candidate) -> None:
    role.elapsed += 1
    if role.elapsed >= raft.election_timeout:
        start_election(raft, pre=True)


def on_request_vote_reply(raft: Raft, role: Candidate, message: RequestVoteReply) -> None:
    if message.pre:
        if role.pre and (message.term == raft.term + 1 or not message.granted):
            role.pre_votes.setdefault(message.sender, message.granted)
    elif role.votes:
        role.votes.setdefault(message.sender, message.granted)
    _decide(raft, role)


def on_leader_appeared(
    raft: Raft, role: Candidate, message: AppendEntries | Heartbeat | InstallSnapshot
) -> None:
    """Follow the member that has won the election of this term."""
    del role
    raft.become_follower(message.term, message.sender)
    raft.step(message)


def answer_request(raft: Raft, role: Follower | Candidate | Leader, message: RequestVote) -> None:
    """Grant at most one vote per term, and only if the candidate's log is up to date.

    A learner also votes. The candidate has the configuration in which this node is a voter, and the
    log of this node may not contain that configuration yet.
    """
    free = raft.vote in (None, message.sender) and raft.leader in (None, message.sender)
    granted = (free or (message.pre and message.term > raft.term)) and raft.log.is_up_to_date(
        message.last
    )
    raft.promise(
        RequestVoteReply(
            sender=raft.node,
            recipient=message.sender,
            # A granted vote has the candidate's term. A refusal has the current term.
            term=message.term if granted else raft.term,
            granted=granted,
            pre=message.pre,
        )
    )
    if granted and not message.pre:
        raft.vote = message.sender
        role.elapsed = 0


def _next_candidate(raft: Raft, *, pre: bool) -> Candidate:
    """The role for a new pre-vote or election, with the member's own answer."""
    before = raft.role if isinstance(raft.role, Candidate) else Candidate(pre=True)
    missed, own = before.missed + (not before.pre), {raft.node: True}
    if pre:
        return Candidate(pre, missed, pre_votes=own, votes=before.votes)
    return Candidate(pre, missed, votes=own)


def _decide(raft: Raft, role: Candidate) -> bool:
    """Act on the votes received so far. Returns whether the election is over."""
    election = vote_result(raft.configuration, role.votes)
    if election is VoteResult.WON:
        leader.become_leader(raft)
        return True
    match vote_result(raft.configuration, role.pre_votes) if role.pre else election:
        case VoteResult.WON:
            start_election(raft, pre=False)
        case VoteResult.LOST:
            raft.become_follower(raft.term, None)
        case VoteResult.PENDING:
            return False
    return True
