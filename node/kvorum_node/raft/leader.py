"""The leader: appends and replicates entries, commits them, and checks that it still leads.

An input sends no messages. `send_due_messages` creates the messages when the host takes the next
Ready, so that all inputs that arrived in the meantime share messages.
"""

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvorum_node.raft import membership
from kvorum_node.raft.batching import Race
from kvorum_node.raft.configuration import Change, Configuration
from kvorum_node.raft.log import Compacted
from kvorum_node.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    TimeoutNow,
)
from kvorum_node.raft.progress import Inflight, Progress, ProgressState
from kvorum_node.raft.quorum import is_quorum, reached_by_quorum
from kvorum_node.raft.read_index import ReadIndex, ReadState
from kvorum_node.raft.types import (
    ChangeRefused,
    Entry,
    EntryKind,
    Index,
    NodeId,
    Position,
    TooManyUncommitted,
)

if TYPE_CHECKING:
    from kvorum_node.raft.core import Raft

_ORDINARY_LAG_CHECKS = 5
"""A follower under load may lag by this many quorum checks, which are election timeouts."""


@dataclass(slots=True)
class Transfer:
    """A leadership transfer in progress."""

    target: NodeId
    elapsed: int = 0
    sent: bool = False


@dataclass(slots=True)
class Leader:
    progress: dict[NodeId, Progress]
    """The state of each other member, ordered by id."""

    race: Race

    log_ends: list[Index]
    """The last log index at the election and at the recent quorum checks, oldest first. A follower
    that lacks the first one has more than the ordinary lag."""

    elapsed: int = 0
    """Ticks since the last quorum check."""

    since_heartbeat: int = 0
    heartbeat_clock: int = 0
    """The host's clock at the last heartbeats to all members."""

    quickest: set[NodeId] = field(default_factory=set)
    """The members that replied first to the last heartbeats to all members. Once they form a quorum
    together with the leader, read rounds ask only these members."""

    has_quickest: bool = False
    """Whether they form this quorum."""

    reads: ReadIndex = field(default_factory=ReadIndex)
    transfer: Transfer | None = None

    log_end: Index | None = None
    log_end_before: Index | None = None
    """The last log index at the last quorum check and at the check before that. `log_end_before` is
    therefore one to two election timeouts old. None if this node was not the leader then."""

    established: bool = False
    """Whether an entry of this leader's own term is committed."""

    uncommitted: deque[tuple[Index, int]] = field(default_factory=deque)
    uncommitted_bytes: int = 0
    """Index and size of each entry that this leader has appended and not committed yet."""


def become_leader(raft: Raft) -> None:
    """Become the leader, and append the first entry of the new term.

    The leader does not know the logs of the other members yet.
    """
    raft.role = role = Leader({}, Race(raft.log.last_index), [raft.log.last_index])
    _update_progress(raft, role)
    _append(raft, role, b"", EntryKind.NOOP)
    _send_heartbeats(raft, role)


def tick(raft: Raft, role: Leader) -> None:
    role.elapsed += 1
    role.since_heartbeat += 1
    role.race = Race(raft.log.last_index)
    if role.transfer is not None:
        role.transfer.elapsed += 1
        if role.transfer.elapsed >= raft.settings.election_ticks:
            role.transfer = None
    if role.elapsed >= raft.settings.election_ticks:
        role.elapsed = 0
        if not _hears_quorum(raft, role):
            raft.become_follower(raft.term, None)
            return
        role.log_end_before, role.log_end = role.log_end, raft.log.last_index
        role.log_ends = [*role.log_ends[-_ORDINARY_LAG_CHECKS:], role.log_end]
    _promote_learners(raft, role)
    # A read round may have asked a member that does not answer, so ask all members.
    if role.reads.is_asking:
        _send_heartbeats(raft, role)
    elif _are_heartbeats_due(raft, role):
        is_quiet = bool(raft.settings.quiet_heartbeat_ticks) and _has_no_readers(role)
        _send_heartbeats(raft, role, is_quiet=is_quiet)


def _are_heartbeats_due(raft: Raft, role: Leader) -> bool:
    ticks, quiet_ticks = raft.settings.heartbeat_ticks, raft.settings.quiet_heartbeat_ticks
    if not quiet_ticks:
        return role.since_heartbeat >= ticks
    if _has_no_readers(role):
        ticks = quiet_ticks
    return raft.clock // ticks != role.heartbeat_clock // ticks


def _has_no_readers(role: Leader) -> bool:
    return all(progress.accepts_batches for progress in role.progress.values())


def may_rest(raft: Raft, role: Leader) -> bool:
    """Whether a leader that has applied its whole log needs no tick before its quiet heartbeats."""
    is_waiting = role.race.is_decided or role.reads.is_asking or role.transfer is not None
    return not (is_waiting or raft.configuration.joining or _are_heartbeats_due(raft, role)) and (
        _has_no_readers(role)
    )


def propose(raft: Raft, role: Leader, data: bytes, kind: EntryKind) -> Position:
    size = len(data)
    total = role.uncommitted_bytes + size
    # Always accept one entry, however large. Otherwise an entry above the limit could never be
    # written.
    if role.uncommitted_bytes and total > raft.settings.max_uncommitted_bytes:
        raise TooManyUncommitted
    return _append(raft, role, data, kind)


def read(raft: Raft, role: Leader, request: int, *, lease: bool) -> None:
    if lease and role.reads.has_lease(raft.clock, raft.settings.lease_ticks):
        raft.reads.append(ReadState((request,), raft.log.committed))
    else:
        role.reads.add(request)


def change_members(raft: Raft, role: Leader, changes: Sequence[Change], *, force: bool) -> Position:
    return _append_configuration(raft, role, membership.plan(raft, role, changes, force=force))


def transfer(raft: Raft, role: Leader, target: NodeId) -> None:
    if target == raft.node or target not in raft.configuration.voters:
        raise ValueError(f"n{target} is not another voter")
    role.transfer = Transfer(target)


def on_append_entries_reply(raft: Raft, role: Leader, message: AppendEntriesReply) -> None:
    progress = role.progress.get(message.sender)
    if progress is None:
        return
    progress.record_reply()
    if message.hint is not None:
        meeting = raft.log.probable_match(message.hint.index, message.hint.term)
        progress.rejected(message.index, meeting.index)
    elif progress.accepted(message.index, raft.log.first_index):
        # Under load, a follower always lacks the newest entries, but has not stalled.
        progress.resume_at = raft.clock + raft.settings.heartbeat_ticks
        race = role.race
        if not race.is_decided and message.index > race.after:
            race.winners.add(message.sender)
            race.is_decided = is_quorum(raft.configuration, race.winners | {raft.node})
        if message.index > raft.log.committed:
            advance_commit(raft, role)


def on_heartbeat_reply(raft: Raft, role: Leader, message: HeartbeatReply) -> None:
    progress = role.progress.get(message.sender)
    if progress is None:
        return
    progress.record_reply()
    # Only once per tick: replies to read rounds arrive more often.
    if raft.clock >= progress.resume_at:
        progress.resume_at = raft.clock + 1
        progress.resume(raft.log.last_index)
    progress.read_round = max(progress.read_round, message.read_round)
    progress.clock = message.clock
    progress.accepts_batches = message.accepts_batches
    progress.has_watches = message.has_watches
    progress.applied = message.applied
    progress.heartbeat_replies += 1
    if not role.has_quickest:
        _set_quickest(raft, role, role.quickest | {message.sender})
    if role.reads.is_asking:
        _confirm_reads(raft, role)


def advance_commit(raft: Raft, role: Leader) -> None:
    """Commit the entries that a majority has on disk (sections 5.3 and 5.4.2).

    The leader commits only entries that it has fsynced itself. It could not apply later ones, so
    its reads would have to wait for its disk. It commits an entry of an older term only together
    with a later entry of its own term. Figure 8 of the paper shows why counting the copies of older
    entries would be wrong.
    """
    matched = {member: progress.match for member, progress in role.progress.items()}
    matched[raft.node] = stable = raft.log.stable_index
    index = Index(min(stable, reached_by_quorum(raft.configuration, matched)))
    if index <= raft.log.committed or raft.log.term(index) != raft.term:
        return
    raft.log.commit_to(index)
    role.established = True
    if index == raft.log.last_index:
        # No further entry will carry the new commit index to the followers, and their watches
        # should not have to wait for the next heartbeat.
        for progress in role.progress.values():
            progress.due |= progress.state is ProgressState.REPLICATE and progress.has_watches
    while role.uncommitted and role.uncommitted[0][0] <= index:
        role.uncommitted_bytes -= role.uncommitted.popleft()[1]
    completed = membership.complete(raft)
    if completed is not None:
        _append_configuration(raft, role, completed)
    elif membership.leader_is_removed(raft):
        _step_down(raft, role)


def report_unreachable(raft: Raft, role: Leader, member: NodeId) -> None:
    role.progress[member].unreachable()
    _set_quickest(raft, role, role.quickest - {member})
    if member in role.race.winners:
        role.race = Race(raft.log.last_index)


def report_snapshot(raft: Raft, role: Leader, member: NodeId, index: Index | None) -> None:
    progress = role.progress.get(member)
    if progress is None:
        return
    if index is None:
        progress.snapshot_failed(raft.log.last_index)
    else:
        progress.snapshot_installed(index)


def has_work(raft: Raft, role: Leader) -> bool:
    """Whether `send_due_messages` would send any message."""
    if role.established and role.reads.has_waiting:
        return True
    last = raft.log.last_index
    return bool(_due_for_appends(role, last)) or _may_transfer(role, last)


def send_due_messages(raft: Raft, role: Leader) -> None:
    if role.established and role.reads.has_waiting:
        role.reads.start_round(raft.log.committed, raft.clock)
        if role.has_quickest:
            for heartbeat in heartbeats(raft, role, role.quickest):
                raft.send(heartbeat)
        else:
            _send_heartbeats(raft, role)
        if not role.quickest:  # The only voter is a majority by itself.
            _confirm_reads(raft, role)
    for member in _due_for_appends(role, raft.log.last_index):
        _send_appends(raft, member, role.progress[member])
    if role.transfer is not None and _may_transfer(role, raft.log.last_index):
        role.transfer.sent = True
        role.reads.disable_leases()
        raft.send(TimeoutNow(sender=raft.node, recipient=role.transfer.target, term=raft.term))


def _due_for_appends(role: Leader, last: Index) -> list[NodeId]:
    return [
        member
        for member, progress in role.progress.items()
        if _may_send(progress, last) and not _waits_for_tick(role, member)
    ]


def _may_send(progress: Progress, last: Index) -> bool:
    return (progress.due or progress.next <= last) and not progress.paused


def _waits_for_tick(role: Leader, member: NodeId) -> bool:
    """Whether the new entries for a member are collected, because the others are a majority."""
    race, progress = role.race, role.progress[member]
    return (
        race.is_decided
        and member not in race.winners
        and progress.accepts_batches
        and progress.state is ProgressState.REPLICATE
        and progress.next > race.after  # otherwise it is catching up
        and role.transfer is None
    )


def _may_transfer(role: Leader, last: Index) -> bool:
    """Whether the target has the whole log. With a shorter log, it would lose the election."""
    return (
        role.transfer is not None
        and not role.transfer.sent
        and (target := role.progress.get(role.transfer.target)) is not None
        and target.match == last
    )


def _send_appends(raft: Raft, member: NodeId, progress: Progress) -> None:
    log, room_bytes = raft.log, raft.settings.max_send_bytes
    while room_bytes > 0 and _may_send(progress, log.last_index):
        before = Index(progress.next - 1)
        try:
            previous = Position(before, log.term(before))
            max_bytes = raft.settings.max_append_bytes
            entries = log.entries(progress.next, max_bytes) if progress.has_room else []
        except Compacted:
            progress.needs_snapshot()
            raft.snapshots_to.append(member)
            return
        raft.send(
            AppendEntries(
                sender=raft.node,
                recipient=member,
                term=raft.term,
                previous=previous,
                entries=tuple(entries),
                commit=log.committed,
            )
        )
        size_bytes = sum(len(entry.data) for entry in entries)
        progress.sent(entries[-1].index if entries else before, len(entries), size_bytes)
        room_bytes -= size_bytes


def heartbeats(
    raft: Raft, role: Leader, members: Collection[NodeId] | None = None, *, is_quiet: bool = False
) -> list[Heartbeat]:
    """Create heartbeats for the given members, or for all other members."""
    return [
        Heartbeat(
            sender=raft.node,
            recipient=member,
            term=raft.term,
            # The follower is only known to have the leader's entries up to `match`.
            commit=min(progress.match, raft.log.committed),
            read_round=role.reads.newest,
            committed=raft.log.committed,
            # A new leader does not know yet what its predecessor has committed.
            echo=progress.clock if role.established else 0,
            # A follower that lacks entries is sent them again when it replies.
            is_quiet=is_quiet and progress.match == raft.log.last_index,
        )
        for member, progress in role.progress.items()
        if members is None or member in members
    ]


def _set_quickest(raft: Raft, role: Leader, members: set[NodeId]) -> None:
    role.quickest = members
    role.has_quickest = is_quorum(raft.configuration, members | {raft.node})


def _send_heartbeats(raft: Raft, role: Leader, *, is_quiet: bool = False) -> None:
    role.since_heartbeat, role.heartbeat_clock = 0, raft.clock
    _set_quickest(raft, role, set())
    for heartbeat in heartbeats(raft, role, is_quiet=is_quiet):
        raft.send(heartbeat)


def _confirm_reads(raft: Raft, role: Leader) -> None:
    rounds = {member: progress.read_round for member, progress in role.progress.items()}
    rounds[raft.node] = role.reads.newest
    raft.reads.extend(role.reads.confirmed(reached_by_quorum(raft.configuration, rounds)))


def _hears_quorum(raft: Raft, role: Leader) -> bool:
    """Whether a quorum has replied since the last check (dissertation, section 6.2)."""
    heard = {member for member, progress in role.progress.items() if progress.active}
    for progress in role.progress.values():
        progress.start_check()
    return is_quorum(raft.configuration, heard | {raft.node})


def _append(raft: Raft, role: Leader, data: bytes, kind: EntryKind) -> Position:
    entry = Entry(Index(raft.log.last_index + 1), raft.term, kind, data)
    raft.log.append([entry])
    role.uncommitted.append((entry.index, len(data)))
    role.uncommitted_bytes += len(data)
    role.race.size_bytes += len(data)
    if role.race.size_bytes >= raft.settings.max_batch_bytes:
        role.race = Race(entry.index)
    return Position(entry.index, entry.term)


def _append_configuration(raft: Raft, role: Leader, configuration: Configuration) -> Position:
    """Append a configuration. It is effective immediately."""
    position = _append(raft, role, configuration.encode(), EntryKind.CONFIGURATION)
    _update_progress(raft, role)
    _confirm_reads(raft, role)  # Members that have not replied yet may not be needed any more.
    role.reads.end_lease()
    return position


def _update_progress(raft: Raft, role: Leader) -> None:
    """Create a Progress for each new member, and keep those of the existing members."""
    settings, known = raft.settings, role.progress
    _set_quickest(raft, role, set())
    role.race = Race(raft.log.last_index)
    role.progress = {
        member: known.get(member)
        or Progress(
            match=Index(0),
            next=Index(raft.log.last_index + 1),
            inflight=Inflight(settings.max_inflight_messages, settings.max_inflight_bytes),
            active=True,
        )
        for member in sorted(raft.configuration.members - {raft.node})
    }


def _promote_learners(raft: Raft, role: Leader) -> None:
    changes = membership.promotions(raft, role) if raft.configuration.joining else []
    if changes and role.transfer is None:
        try:
            change_members(raft, role, changes, force=False)
        except ChangeRefused:
            return  # Not possible now. The next tick tries again.


def _step_down(raft: Raft, role: Leader) -> None:
    """Step down after the removal of this leader, and ask the best voter to start an election.

    A removed leader cannot wait for a voter to apply its log, so it uses the last reports.
    """
    needed = raft.log.committed if role.log_end_before is None else role.log_end_before
    voters = [
        (
            progress.recently_active,
            progress.applied is None or progress.applied >= needed,
            progress.match,
            progress.applied or 0,
            member,
        )
        for member, progress in role.progress.items()
        if member in raft.configuration.voters
    ]
    successor = max(voters)[-1]
    raft.send(TimeoutNow(sender=raft.node, recipient=successor, term=raft.term))
    raft.become_follower(raft.term, None)
