"""The follower: appends the entries of the leader of its term (sections 5.2 and 5.3)."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvorum_node.raft import candidate, follower_reads
from kvorum_node.raft.batching import HeldCommit
from kvorum_node.raft.follower_reads import FollowerReads
from kvorum_node.raft.log import Snapshot
from kvorum_node.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    TimeoutNow,
)
from kvorum_node.raft.types import Demand, Index, LogDiverged, NodeId, Position, node_name

if TYPE_CHECKING:
    from kvorum_node.raft.core import Raft


@dataclass(slots=True)
class Follower:
    leader: NodeId | None = None

    elapsed: int = 0
    """Ticks since the follower last heard from the leader or granted a vote."""

    held: HeldCommit = field(default_factory=HeldCommit)
    reads: FollowerReads = field(default_factory=FollowerReads)


def tick(raft: Raft, role: Follower) -> None:
    role.held = HeldCommit(is_holding=raft.log.commit_to(role.held.index))
    role.elapsed += 1
    if role.elapsed >= raft.election_timeout:
        candidate.start_election(raft, pre=True)


def on_append_entries(raft: Raft, role: Follower, message: AppendEntries) -> None:
    _record_contact(raft, role, message.sender)
    log = raft.log
    if message.previous.index < log.committed:
        # An old message: the entries before the commit index are known already.
        _raise_if_diverged(raft, message)
        _accept(raft, message.sender, log.committed)
    elif log.matches(message.previous):
        committed_before = log.committed
        last = log.append_missing(message.previous.index, message.entries)
        role.held.size_bytes += sum(len(entry.data) for entry in message.entries)
        # The log may have entries after `last` that this leader does not have.
        _commit(raft, role, min(message.commit, last))
        follower_reads.commit(raft, role)
        # The leader has only announced a commit. A reply would delay the changes for the watches.
        is_notice = not message.entries and committed_before < last <= message.commit
        _accept(raft, message.sender, last, may_wait=is_notice and raft.demand is Demand.WATCHES)
    else:
        _raise_if_diverged(raft, message)
        raft.promise(
            AppendEntriesReply(
                sender=raft.node,
                recipient=message.sender,
                term=raft.term,
                index=message.previous.index,
                hint=log.probable_match(message.previous.index, message.previous.term),
            )
        )


def on_heartbeat(raft: Raft, role: Follower, message: Heartbeat) -> None:
    _record_contact(raft, role, message.sender)
    if message.commit > raft.log.last_index:
        raise LogDiverged(
            f"{node_name(raft.node)} has acknowledged entries through {message.commit}, but its log"
            f" ends at {raft.log.last_index}"
        )
    _commit(raft, role, message.commit)
    echo = min(message.echo, raft.clock)  # see freshness.py
    raft.freshness.learn(message.committed, echo)
    follower_reads.on_echo(raft, role, echo)
    raft.send(
        HeartbeatReply(
            sender=raft.node,
            recipient=message.sender,
            term=raft.term,
            read_round=message.read_round,
            clock=raft.clock,
            accepts_batches=raft.demand is Demand.NONE,
            has_watches=raft.demand is Demand.WATCHES,
            applied=raft.log.applied,
            may_wait=message.is_quiet and raft.demand is Demand.NONE,
        )
    )


def on_install_snapshot(raft: Raft, role: Follower, message: InstallSnapshot) -> None:
    """Replace the log by the snapshot if the snapshot has entries that the log does not have."""
    _record_contact(raft, role, message.sender)
    log = raft.log
    if message.last.index <= log.committed:
        _accept(raft, message.sender, log.committed)  # The snapshot is older than the state.
        return
    if log.matches(message.last):
        # The log has these entries, and the snapshot proves that they are committed.
        log.commit_to(message.last.index)
    else:
        log.restore(Snapshot(message.last, message.configuration))
    _accept(raft, message.sender, message.last.index)


def on_timeout_now(raft: Raft, role: Follower, message: TimeoutNow) -> None:
    del role, message
    candidate.start_election(raft, pre=False, transfer=True)


def _commit(raft: Raft, role: Follower, index: Index) -> None:
    """Raise the commit index, now or at the next tick."""
    held = role.held
    held.index = max(held.index, index)
    may_wait = (
        held.is_holding
        and held.size_bytes < raft.settings.max_batch_bytes
        and raft.demand is Demand.NONE
        and not raft.members_are_changing
    )
    if not may_wait and raft.log.commit_to(held.index):
        held.is_holding, held.size_bytes = True, 0


def _raise_if_diverged(raft: Raft, message: AppendEntries) -> None:
    """Raise LogDiverged if the leader has a different entry at a committed index.

    Logs that have the same entry at one index also agree on all entries before it. So it is enough
    to compare the newest common entry.
    """
    log, newest = raft.log, message.previous
    committed = log.committed - message.previous.index
    if committed > 0 and message.entries:
        entry = message.entries[min(committed, len(message.entries)) - 1]
        newest = Position(entry.index, entry.term)
    if log.contradicts(newest):
        mine = Position(newest.index, log.term(newest.index))
        raise LogDiverged(
            f"{node_name(raft.node)} has committed the entry {mine}, but the leader"
            f" {node_name(message.sender)} has {newest} at this index"
        )


def _record_contact(raft: Raft, role: Follower, leader: NodeId) -> None:
    role.leader = leader
    role.elapsed = raft.ticks_since_leader = 0


def _accept(raft: Raft, leader: NodeId, index: Index, *, may_wait: bool = False) -> None:
    raft.promise(
        AppendEntriesReply(
            sender=raft.node, recipient=leader, term=raft.term, index=index, may_wait=may_wait
        )
    )
