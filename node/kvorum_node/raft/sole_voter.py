"""Detects an old copy of a member from the time when that member was the only voter.

Such a copy elects itself without any message, so it never compares its log with that of a leader
(follower.py). Its new entries can even have the same positions as those of the real group. But a
group cannot get further voters before its only voter has stored that change. Two kinds of messages
therefore prove that the only voter has lost a part of its log:

- A leader or a candidate is a member that the log has never had. Members are added as learners, and
  can only be promoted after that is committed.
- A learner leads a term in which it cannot have got the vote of this member.

A known learner that asks for a vote proves nothing. This member may have sent it its promotion, and
may have crashed before its own fsync. Messages of removed members may be old.
"""

from typing import TYPE_CHECKING

from kvorum_node.raft.messages import (
    AppendEntries,
    Heartbeat,
    InstallSnapshot,
    Message,
    RequestVote,
)
from kvorum_node.raft.types import LogDiverged, node_name

if TYPE_CHECKING:
    from kvorum_node.raft.core import Raft


def raise_if_outdated(raft: Raft, message: Message) -> None:
    """Raise LogDiverged if the message shows that this member is not the only voter any more."""
    configuration, sender = raft.configuration, message.sender
    leads = isinstance(message, AppendEntries | Heartbeat | InstallSnapshot)
    if sender > configuration.last_id:
        votes = leads or isinstance(message, RequestVote)
    else:
        is_rival = message.term == raft.term and raft.leader == raft.node
        votes = (
            leads and sender in configuration.learners and (is_rival or message.term > raft.term)
        )
    if votes and configuration.all_voters == {raft.node}:
        raise LogDiverged(
            f"{node_name(raft.node)} is the only voter according to its log, but"
            f" {node_name(sender)} has become a voter too"
        )
