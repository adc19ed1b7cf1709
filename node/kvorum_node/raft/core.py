"""The Raft core: one member of one group, as a function from inputs to effects.

Inputs: `step` (a message arrived), `tick` (time passed), `propose`, `read_index`, `ask_leader`,
`answer_follower`, `change_members`, `transfer_leadership`, `report_unreachable`, `report_snapshot`.
Effects: `ready` and `take_write` return them, and the host carries them out (effects.py). The core
never blocks and uses no clocks, sockets or disks.

The table `HANDLERS` selects the function that handles a message, by the role of the member and the
type of the message. The roles are in follower.py, candidate.py and leader.py, each with its own
state. This module has the state that all roles share: the term, the vote and the log.
"""

from collections.abc import Callable, Mapping, Sequence

from kvorum_node.raft import candidate, follower, follower_reads, leader, sole_voter
from kvorum_node.raft.candidate import Candidate
from kvorum_node.raft.configuration import Change, Configuration
from kvorum_node.raft.effects import LogWrite, Ready
from kvorum_node.raft.follower import Follower
from kvorum_node.raft.freshness import Freshness
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.log import LogReader, RaftLog
from kvorum_node.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from kvorum_node.raft.progress import Progress
from kvorum_node.raft.read_index import FollowerRequest, ReadState
from kvorum_node.raft.types import (
    Demand,
    EntryKind,
    HardState,
    Index,
    NodeId,
    NotLeading,
    Position,
    Settings,
    Term,
)

_MAX_DOUBLINGS = 3
_RESTED_HEARTBEATS = 3
"""A follower of a quiet group needs a call of `tick` instead of `rest` after this many heartbeat
intervals."""


class Raft:
    """One member of a group. Not thread-safe. Only `randint(low, high)` brings in randomness."""

    def __init__(
        self,
        node: NodeId,
        log: LogReader,
        *,
        hard_state: HardState,
        applied: Index,
        randint: Callable[[int, int], int],
        settings: Settings | None = None,
        restarted: bool = False,
    ) -> None:
        """Continue from the stored log and hard state.

        Args:
            restarted: the member may have heard from a leader just before it stopped, so it must
                not vote for an election timeout.
        """
        self.node = node
        self.settings = settings or Settings()
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.log = RaftLog(log, committed=max(hard_state.commit, applied), applied=applied)
        self.role: Follower | Candidate | Leader = Follower()
        self.election_timeout = 0
        self.clock = 0
        """The time of the host's clock in ticks: see `set_clock`."""
        self.ticks_since_leader = 0 if restarted else self.settings.election_ticks
        """Ticks since this member last heard from a leader of any term. The member votes for no
        other candidate during an election timeout. Leases depend on this rule (read_index.py)."""
        self.demand = Demand.READS
        """The host may change this at any time. It affects only delays, and never safety."""
        self.freshness = Freshness()
        self.reads: list[ReadState] = []
        self.snapshots_to: list[NodeId] = []
        self.randint = randint
        self._stable_vote = (hard_state.term, hard_state.vote)
        """The term and the vote that are on disk."""
        self._is_writing = False
        """True from `take_write` until `synced`."""
        self._messages: list[Message] = []
        self._promises: list[Message] = []
        self._awaits_advance = False
        self._has_host_clock = False
        self.reset_election_timeout()

    # State that the host may read.

    @property
    def leader(self) -> NodeId | None:
        """The leader of the current term, if this member knows it."""
        match self.role:
            case Follower(leader=known):
                return known
            case Leader():
                return self.node
            case Candidate():
                return None

    @property
    def followers(self) -> Mapping[NodeId, Progress]:
        """The progress of the other members. Empty unless this member is the leader."""
        return self.role.progress if isinstance(self.role, Leader) else {}

    @property
    def configuration(self) -> Configuration:
        """The configuration of the last configuration entry in the log, committed or not."""
        return self.log.configuration

    @property
    def committed_configuration(self) -> Configuration:
        """The last committed configuration."""
        return self.log.committed_configuration

    @property
    def members_are_changing(self) -> bool:
        """Whether a membership change is in progress. Another change can only start after it."""
        return self.configuration.is_joint or self.log.configuration_index > self.log.committed

    @property
    def can_ask_leader(self) -> bool:
        """Whether this member follows a leader that answers `ask_leader`."""
        return isinstance(self.role, Follower) and self.role.leader is not None

    @property
    def heard_by_leader_at(self) -> int:
        """The clock when a heartbeat last showed that the leader hears this follower."""
        return self.role.reads.heard_at if isinstance(self.role, Follower) else 0

    @property
    def has_lease(self) -> bool:
        """Whether `read_index` would confirm a lease read at once, for the commit index."""
        role = self.role
        return (
            isinstance(role, Leader)
            and role.transfer is None
            and role.reads.has_lease(self.clock, self.settings.lease_ticks)
        )

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.committed)

    # Inputs.

    def set_clock(self, clock: int) -> None:
        """Set the time of the host's clock, in ticks. The clock must never go back.

        Unlike `tick`, the clock includes the time in which the process was suspended. The host must
        call this method before any other input whenever it has waited. If the host never calls it,
        each `tick` advances the clock by one.
        """
        self._has_host_clock = True
        self.clock = max(self.clock, clock)

    def tick(self) -> None:
        """Advance the time by one tick."""
        if not self._has_host_clock:
            self.clock += 1
        self.ticks_since_leader += 1
        match self.role:
            case Follower():
                follower.tick(self, self.role)
            case Candidate():
                candidate.tick(self, self.role)
            case Leader():
                leader.tick(self, self.role)

    def rests_until(self) -> int:
        """Return the clock value until which the host may call `rest` instead of `tick`.

        This makes the idle groups of a multi-Raft node cheap. The result is valid until the next
        Ready. It is 0 if the member has anything else to do than to wait for the next heartbeats of
        a quiet group (`Settings.quiet_heartbeat_ticks`).
        """
        ticks, role = self.settings.quiet_heartbeat_ticks, self.role
        if not ticks or self.log.applied != self.log.last_index:
            return 0
        if isinstance(role, Follower) and role.leader is not None:
            ticks *= _RESTED_HEARTBEATS
        elif not (isinstance(role, Leader) and leader.may_rest(self, role)):
            return 0
        return (self.clock // ticks + 1) * ticks

    def rest(self) -> bool:
        """Count a tick without any effects, which costs much less than `tick` and a Ready.

        Returns False, and counts nothing, if the host has to call `tick` instead.
        """
        role = self.role
        if isinstance(role, Follower) and (
            self.demand is not Demand.NONE or role.elapsed >= self.settings.election_ticks // 2
        ):
            return False
        self.ticks_since_leader += 1
        role.elapsed += 1
        return True

    def hurry_heartbeats(self) -> None:
        """Let a leader with quiet heartbeats send its commit index in the next tick."""
        if isinstance(self.role, Leader):
            self.role.heartbeat_clock = 0

    def send_heartbeat(self, member: NodeId) -> None:
        """Let a leader send an additional heartbeat, whose reply updates `followers`."""
        if isinstance(self.role, Leader):
            self._messages += leader.heartbeats(self, self.role, [member])

    def step(self, message: Message) -> None:
        """Handle a message from another member.

        The term is checked first (section 5.1). A message of a newer term makes this member a
        follower, and a message of an older term is not handled.
        """
        if message.recipient != self.node:
            raise AssertionError(f"{message} has reached n{self.node}")
        if len(self.log.configuration.voters) == 1:
            sole_voter.raise_if_outdated(self, message)
        if message.term > self.term:
            if self._ignores(message):
                return
            if not _has_future_term(message):
                self.become_follower(message.term, _leader_from(message))
        elif message.term < self.term:
            self._reply_to_older_term(message)
            return
        elif isinstance(message, RequestVote) and not message.pre and self._ignores(message):
            # This member has already entered the term through another message. Its promise to the
            # previous leader not to vote for an election timeout is still valid.
            return
        handler = HANDLERS.get((type(self.role), type(message)))
        if handler is not None:
            handler(self, self.role, message)

    def propose(self, data: bytes, kind: EntryKind = EntryKind.COMMANDS) -> Position:
        """Append an entry as the leader. Returns the position of the entry.

        The entry is committed if `Ready.committed` later contains an entry with exactly this
        position.

        Raises:
            NotLeading, TooManyUncommitted: nothing was appended.
        """
        return leader.propose(self, self._require_leader(), data, kind)

    def read_index(self, request: int, *, lease: bool = False) -> None:
        """Request a linearizable read. `Ready.reads` has the request once it may be answered.

        If this member loses the leadership first, `Ready.reads` never contains the request. With
        `lease`, the read usually needs no read round, but it is only linearizable if the members'
        clocks run at similar rates (read_index.py).

        Raises:
            NotLeading
        """
        leader.read(self, self._require_leader(), request, lease=lease)

    def ask_leader(self, request: int) -> None:
        """Request a linearizable read as a follower, like `read_index`.

        `Ready.reads` never contains the request if a message is lost, if the leader changes, or
        after another call of this method.

        Raises:
            NotLeading: `can_ask_leader` is false.
        """
        if not isinstance(self.role, Follower):
            raise NotLeading
        follower_reads.ask(self, self.role, request)

    def answer_follower(self, request: FollowerRequest, log_time_ms: int) -> None:
        """Answer a request from `Ready.reads`. May be called between `ready` and `advance`."""
        if isinstance(self.role, Leader):
            follower_reads.answer(self, request, log_time_ms)

    def change_members(self, changes: Sequence[Change], *, force: bool = False) -> Position:
        """Start a membership change. Returns the position of its first entry.

        The change is complete when a configuration that is not joint is committed at or after that
        position. The leader appends that configuration itself. `force` allows a change that may
        leave the group without a majority of reachable voters, or with voters that lag.

        Raises:
            NotLeading
            ChangeRefused: the change is invalid, or not possible now. Nothing was appended.
        """
        return leader.change_members(self, self._require_leader(), changes, force=force)

    def campaign(self) -> None:
        """Start an election now, as if the election timeout had passed."""
        if not isinstance(self.role, Leader):
            candidate.start_election(self, pre=True)

    def transfer_leadership(self, target: NodeId) -> None:
        """Transfer the leadership to another voter (dissertation, section 3.10).

        The leader replicates its whole log to the target and then asks it to start an election. It
        refuses proposals during the transfer, and cancels the transfer after an election timeout.
        The host should therefore first check that the target is not behind (group/succession.py).

        Raises:
            NotLeading
            ValueError: the target is not another voter.
        """
        leader.transfer(self, self._require_leader(), target)

    def report_unreachable(self, node: NodeId) -> None:
        """Report that messages to the node were probably lost."""
        if isinstance(self.role, Leader) and node in self.role.progress:
            leader.report_unreachable(self, self.role, node)

    def report_snapshot(self, node: NodeId, index: Index | None) -> None:
        """Report the result of a snapshot transfer.

        Args:
            index: the last index in the state of the follower, or None if the transfer failed.
        """
        if isinstance(self.role, Leader):
            leader.report_snapshot(self, self.role, node, index)

    def hold_back(self, node: NodeId, *, is_held: bool) -> None:
        """Close or open the window of a follower. While it is closed, appends have no entries."""
        if (progress := self.followers.get(node)) is not None:
            progress.inflight.max_bytes = 0 if is_held else self.settings.max_inflight_bytes

    # Effects.

    @property
    def waits_for_disk(self) -> bool:
        """Whether a term, a vote or a snapshot is not on disk yet. There is no Ready until then.

        Every message contains the term. The only voter of a group becomes the leader without
        messages, and after a crash it could otherwise lead the same term with different entries.
        """
        return (self.term, self.vote) != self._stable_vote or self.log.is_installing

    @property
    def is_stable(self) -> bool:
        """Whether everything is on disk. Otherwise, a LogWrite is in progress or needed."""
        return not (self.log.has_unstable or self.waits_for_disk)

    def has_ready(self) -> bool:
        """Whether `ready` may be called, and would return any effect."""
        has_messages = self._messages or (self._promises and self.is_stable)
        return bool(has_messages or self.reads or self.needs_ready()) and not self.waits_for_disk

    def needs_ready(self) -> bool:
        """Whether a Ready has effects that `take_reads` and `take_messages` do not return."""
        return self.log.applied < self.log.applicable or (
            isinstance(self.role, Leader) and leader.has_work(self, self.role)
        )

    def ready(self) -> Ready:
        """Return the effects that need not wait for the disk. `advance` must follow."""
        if self._awaits_advance:
            raise AssertionError("advance must follow ready before the next one")
        self._awaits_advance = True
        if isinstance(self.role, Leader):
            leader.send_due_messages(self, self.role)
        log, settings = self.log, self.settings
        last = min(log.applicable, log.applied + settings.max_apply_entries)
        entries = log.entries(
            Index(log.applied + 1), settings.max_apply_bytes, high=Index(last + 1)
        )
        snapshots_to, self.snapshots_to = self.snapshots_to, []
        return Ready(
            messages=self.take_messages(),
            committed=tuple(entries),
            reads=self.take_reads(),
            snapshots_to=tuple(snapshots_to),
        )

    def take_reads(self) -> tuple[ReadState, ...]:
        """Return `Ready.reads` without a Ready."""
        reads, self.reads = self.reads, []
        return tuple(reads)

    def take_messages(self) -> tuple[Message, ...]:
        """Return `Ready.messages` without a Ready. They include promises that need no write."""
        if self.waits_for_disk:
            raise AssertionError("messages must wait for the term, the vote or the snapshot")
        messages, self._messages = self._messages, []
        if self._promises and self.is_stable:
            messages += self._promises
            self._promises.clear()
        self.freshness.applied(self.log.applied)
        return tuple(messages)

    def advance(self, ready: Ready, *, applied: Index | None = None) -> None:
        """Report that the host has carried out the effects of the Ready.

        Args:
            applied: the last entry that the host has applied. The next Ready repeats the later
                entries of `committed`. None means that all of them are applied.
        """
        if not self._awaits_advance:
            raise AssertionError("advance without a ready")
        self._awaits_advance = False
        if ready.committed:
            last = ready.committed[-1].index if applied is None else applied
            self.log.applied = max(self.log.applied, last)
        self.freshness.applied(self.log.applied)

    def take_write(self) -> LogWrite:
        """Return everything that is not on disk yet. `synced` must follow."""
        if self._is_writing:
            raise AssertionError("synced must follow take_write before the next one")
        self._is_writing = True
        promises, self._promises = self._promises, []
        return LogWrite(
            hard_state=self.hard_state,
            snapshot=self.log.take_snapshot(),
            entries=self.log.take_unstable(),
            promises=tuple(promises),
        )

    def synced(self, write: LogWrite) -> None:
        """Report that the write is durable. The fsync does not cover input since `take_write`."""
        self._is_writing = False
        self._stable_vote = (write.hard_state.term, write.hard_state.vote)
        if write.snapshot is not None:
            self.log.installed()
        # If a snapshot has arrived during the fsync, it replaces the entries that were written.
        # They are deleted from the disk when the host installs the snapshot.
        if write.entries and not self.log.has_snapshot:
            self.log.stable(write.entries[-1])
            if isinstance(self.role, Leader):
                leader.advance_commit(self, self.role)

    # Methods for the roles.

    def send(self, message: Message) -> None:
        """Send a message that depends on the term, but not on entries that are not on disk."""
        self._messages.append(message)

    def promise(self, message: Message) -> None:
        """Send a message after everything up to now is on disk."""
        self._promises.append(message)

    def become_follower(self, term: Term, leader: NodeId | None) -> None:
        if term > self.term:
            self.term, self.vote = term, None
        self.role = Follower(leader)
        self.reset_election_timeout()

    def reset_election_timeout(self) -> None:
        """Choose a random time until the next election (section 5.2).

        A follower waits 1.1 to 1.5 election timeouts. The minimum is above 1, so that the promises
        of the other members to the old leader have expired. The maximum is below 2, so that a lost
        leader is replaced within two election timeouts. A candidate waits only 0.2 to 0.5 election
        timeouts after an undecided election, because there is no leader that it could depose. If
        votes miss this time, as with slow disks, it doubles for each further real election.
        """
        ticks = self.settings.election_ticks
        if isinstance(self.role, Candidate):
            doublings = 0 if self.role.pre else min(self.role.missed, _MAX_DOUBLINGS)
            self.election_timeout = (
                self.randint(max(1, ticks // 5), max(2, ticks // 2)) << doublings
            )
        else:
            self.election_timeout = self.randint(ticks + max(1, ticks // 10), ticks + ticks // 2)

    def _require_leader(self) -> Leader:
        if not isinstance(self.role, Leader) or self.role.transfer is not None:
            raise NotLeading
        return self.role

    def _ignores(self, message: Message) -> bool:
        """Whether to ignore a vote request because a leader is active (dissertation, 4.2.3).

        A member that was removed, or that returns after a network partition, must not depose a
        leader that a majority still hears.
        """
        if not isinstance(message, RequestVote) or message.transfer:
            return False
        match self.role:
            case Follower():
                return self.ticks_since_leader < self.settings.election_ticks
            case Leader():
                # The leader checks itself whether it hears from a quorum.
                return message.term > self.term
            case Candidate():
                return False

    def _reply_to_older_term(self, message: Message) -> None:
        """Send the current term to some senders of older terms, which would otherwise be stuck.

        - A leader of an older term steps down. Otherwise a member with a higher term could never
          follow it.
        - A pre-candidate adopts the current term. Otherwise a candidate with a longer log but a
          lower term could never win.
        """
        match message:
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                self.promise(
                    HeartbeatReply(sender=self.node, recipient=message.sender, term=self.term)
                )
            case RequestVote(pre=True):
                self.promise(
                    RequestVoteReply(
                        sender=self.node,
                        recipient=message.sender,
                        term=self.term,
                        granted=False,
                        pre=True,
                    )
                )
            case _:
                pass


def _has_future_term(message: Message) -> bool:
    """Whether the message contains a term that no member has entered yet."""
    match message:
        case RequestVote(pre=True) | RequestVoteReply(pre=True, granted=True):
            return True
        case _:
            return False


def _leader_from(message: Message) -> NodeId | None:
    """The leader of the message's term, if the message shows it."""
    by_leader = isinstance(message, AppendEntries | Heartbeat | InstallSnapshot)
    return message.sender if by_leader else None


# (role, message) -> handler. Messages without a handler are ignored: they are late replies.
HANDLERS: dict[tuple[type, type], Callable[..., None]] = {
    (Follower, RequestVote): candidate.answer_request,
    (Candidate, RequestVote): candidate.answer_request,
    (Leader, RequestVote): candidate.answer_request,
    (Follower, AppendEntries): follower.on_append_entries,
    (Candidate, AppendEntries): candidate.on_leader_appeared,
    (Follower, InstallSnapshot): follower.on_install_snapshot,
    (Candidate, InstallSnapshot): candidate.on_leader_appeared,
    (Follower, Heartbeat): follower.on_heartbeat,
    (Candidate, Heartbeat): candidate.on_leader_appeared,
    (Follower, TimeoutNow): follower.on_timeout_now,
    (Follower, ReadIndexReply): follower_reads.on_reply,
    (Candidate, RequestVoteReply): candidate.on_request_vote_reply,
    (Leader, AppendEntriesReply): leader.on_append_entries_reply,
    (Leader, HeartbeatReply): leader.on_heartbeat_reply,
    (Leader, ReadIndexRequest): follower_reads.on_request,
}
