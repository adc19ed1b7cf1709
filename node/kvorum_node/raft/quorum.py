"""Majorities of voters.

Every decision that needs a majority uses this module: votes, replicated indexes and read rounds.
During a membership change (joint consensus), a quorum needs a majority of the voters and a majority
of the outgoing voters. Nodes in neither set are ignored. An empty set of voters agrees to
everything, because `outgoing` is empty outside a change.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum
from typing import Final

from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import NodeId

EVERYTHING: Final = 2**64 - 1
"""What an empty set of voters has reached: higher than every index and every round."""


class VoteResult(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(voters: AbstractSet[NodeId]) -> int:
    """The number of voters that form a majority."""
    return len(voters) // 2 + 1


def reached_by_quorum(configuration: Configuration, values: Mapping[NodeId, int]) -> int:
    """The largest number that a quorum has reached. A missing value counts as 0."""
    return min(
        _reached_by_majority(configuration.voters, values),
        _reached_by_majority(configuration.outgoing, values),
    )


def vote_result(configuration: Configuration, votes: Mapping[NodeId, bool]) -> VoteResult:
    """The result of an election after the votes received so far."""
    results = {
        _vote_result(configuration.voters, votes),
        _vote_result(configuration.outgoing, votes),
    }
    if VoteResult.LOST in results:
        return VoteResult.LOST
    if VoteResult.PENDING in results:
        return VoteResult.PENDING
    return VoteResult.WON


def is_quorum(configuration: Configuration, nodes: AbstractSet[NodeId]) -> bool:
    """Whether these nodes form a quorum."""
    return _is_majority(configuration.voters, nodes) and _is_majority(configuration.outgoing, nodes)


def _is_majority(voters: AbstractSet[NodeId], nodes: AbstractSet[NodeId]) -> bool:
    return not voters or len(voters & nodes) >= majority(voters)


def _reached_by_majority(voters: AbstractSet[NodeId], values: Mapping[NodeId, int]) -> int:
    if not voters:
        return EVERYTHING
    ranked = sorted([values.get(voter, 0) for voter in voters], reverse=True)
    return ranked[majority(voters) - 1]


def _vote_result(voters: AbstractSet[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    if not voters:
        return VoteResult.WON
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    if granted >= majority(voters):
        return VoteResult.WON
    if len(voters) - refused < majority(voters):
        return VoteResult.LOST
    return VoteResult.PENDING
