"""Linearizable reads on a follower, with a read index from the leader (dissertation, section 6.4).

    follower                                    leader
    reads arrive
    ReadIndexRequest ─────────────────────────▶ confirms that it still leads
    commits up to the index ◀────────────────── ReadIndexReply: commit index, log time
    answers when the index is applied

Rules:

- A request serves only the reads that arrived before it was sent. The reply to an earlier request
  may lack writes that were acknowledged since.
- The number of a request is random. A counter would start again after a restart, and the follower
  would accept a delayed reply to its previous process.
- A request proves the same as the reply to a read round (read_index.py): its sender had not voted
  in a later term when the reads arrived. If the sender and the leader form a quorum, as in a group
  of three, no round is needed. The request gives no lease, because its sender has promised nothing.
- The follower commits up to the index only if its log contains the leader's entry at this index.
  Until then, its log may contain entries of an earlier leader that are not committed.
- Heartbeats return the time of the follower's last reply (freshness.py). While this *echo* changes,
  the leader hears the follower. If the echo is much later than an unanswered request, the request
  or its reply may be lost, and the follower sends the same request again.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from kvorum_node.raft.messages import NOTHING, ReadIndexReply, ReadIndexRequest
from kvorum_node.raft.quorum import is_quorum
from kvorum_node.raft.read_index import FollowerRequest, ReadState
from kvorum_node.raft.types import Index, NodeId, NotLeading, Position

if TYPE_CHECKING:
    from kvorum_node.raft.core import Raft
    from kvorum_node.raft.follower import Follower
    from kvorum_node.raft.leader import Leader

_MAX_NUMBER: Final = 2**64 - 1


@dataclass(slots=True)
class FollowerReads:
    """The state of a follower's reads in one term."""

    request: int | None = None
    """The request of the host that waits for a reply. A later request replaces it."""

    number: int = 0
    """The number under which `request` was sent."""

    sent_at: int = 0
    """The clock when `request` was last sent."""

    echo: int = 0
    heard_at: int = 0
    """The clock when `echo` last changed."""

    committed: Index = NOTHING
    """The highest index in a reply. The log may not have this entry yet."""


def ask(raft: Raft, role: Follower, request: int) -> None:
    reads = role.reads
    if role.leader is None:
        raise NotLeading
    reads.request, reads.number = request, _draw_number(raft)
    _send_request(raft, reads, role.leader)


def on_echo(raft: Raft, role: Follower, echo: int) -> None:
    reads = role.reads
    if echo != reads.echo:
        reads.echo, reads.heard_at = echo, raft.clock
    is_late = echo > reads.sent_at + raft.settings.follower_read_ticks
    if reads.request is not None and role.leader is not None and is_late:
        _send_request(raft, reads, role.leader)


def on_request(raft: Raft, role: Leader, message: ReadIndexRequest) -> None:
    progress = role.progress.get(message.sender)
    if progress is None:
        return
    progress.accepts_batches = False  # its reads must not wait for the next tick
    request = FollowerRequest(message.sender, message.number)
    if role.established and is_quorum(raft.configuration, {raft.node, message.sender}):
        raft.reads.append(ReadState((request,), raft.log.committed))
    else:
        role.reads.add(request)


def answer(raft: Raft, request: FollowerRequest, log_time_ms: int) -> None:
    raft.send(
        ReadIndexReply(
            sender=raft.node,
            recipient=request.follower,
            term=raft.term,
            number=request.number,
            index=raft.log.committed,
            log_time_ms=log_time_ms,
        )
    )


def on_reply(raft: Raft, role: Follower, message: ReadIndexReply) -> None:
    reads = role.reads
    if reads.request is None or message.number != reads.number:
        return
    raft.reads.append(ReadState((reads.request,), message.index, message.log_time_ms))
    reads.request, reads.committed = None, message.index
    commit(raft, role)


def commit(raft: Raft, role: Follower) -> None:
    """Commit the entries that reads wait for, if they have arrived.

    Otherwise the reads would wait for the next heartbeat. The leader had committed an entry of its
    own term, so the entry at the index has this term.
    """
    index = role.reads.committed
    if index > raft.log.committed and raft.log.matches(Position(index, raft.term)):
        raft.log.commit_to(index)


def _send_request(raft: Raft, reads: FollowerReads, leader: NodeId) -> None:
    reads.sent_at = raft.clock
    raft.send(
        ReadIndexRequest(sender=raft.node, recipient=leader, term=raft.term, number=reads.number)
    )


def _draw_number(raft: Raft) -> int:
    return raft.randint(1, _MAX_NUMBER)
