"""Reads the replicas of one group after every event, and passes all changes to the checkers.

    ran        after a process has run: its role, commit index and state
    sends      each message, before it is sent
    stores     each batch that a log disk writes; `made_durable`: when it becomes durable

The checkers get member IDs. A node that returns to a group is therefore another node for them.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from kvorum_node.group.group import Group
from kvorum_node.group.log_clock import LogClock
from kvorum_node.raft.candidate import Candidate
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.core import Raft
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Message,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
)
from kvorum_node.raft.types import (
    DEFAULT_GROUP,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    Index,
    NodeId,
    Position,
    Term,
    node_name,
)
from kvorum_node.storage import layout
from kvorum_node.storage.state_database import DatabaseId
from tools.sim.checks.checkers import (
    CommittedIsForever,
    LogMatching,
    LogTime,
    MembersOfTheLog,
    OneChangeAtATime,
    OneLeaderATerm,
    OneVoteATerm,
    OnTime,
    Promises,
    SameState,
    StateDigest,
    Voters,
)
from tools.sim.checks.oracle import AppliedState, Oracle
from tools.sim.world.disk import Change, Disk
from tools.sim.world.host import Host

type Report = Callable[[str], None]

NEVER = Index(0)
NO_TERM = Term(0)

_LOG = b"L"
_ENTRY_LENGTH = len(_LOG + layout.entry_key(DEFAULT_GROUP, NEVER))
_SPACE = 5
"""The position of the space in a key of the state, after the tag and the group."""


class LogView:
    """The contents of a log, reconstructed from the changes on its disk."""

    def __init__(self, group: GroupId) -> None:
        self._entry = _LOG + layout.entry_range(group)[0]
        self._hard_state = _LOG + layout.hard_state_key(group)
        self._start = _LOG + layout.start_key(group)
        self.start = Position(Index(0), Term(0))
        self.terms: dict[Index, Term] = {}
        self.hard_state = HardState()

    @property
    def last(self) -> Index:
        return Index(self.start.index + len(self.terms))

    def term(self, index: Index) -> Term | None:
        return self.start.term if index == self.start.index else self.terms.get(index)

    def has(self, index: Index, term: Term) -> bool:
        """Whether the log has the entry, or the state contains its effect after a truncation."""
        return index <= self.start.index or self.terms.get(index) == term

    def follow(self, changes: Sequence[Change]) -> bool:
        """Apply changes of the disk. Returns whether they contain the hard state."""
        voted = False
        for key, value in changes:
            if key.startswith(self._entry) and len(key) == _ENTRY_LENGTH:
                index = layout.entry_index(key[1:])
                if value is None:
                    self.terms.pop(index, None)
                else:
                    self.terms[index] = layout.decode_entry(key[1:], value).term
            elif key == self._hard_state and value is not None:
                self.hard_state = layout.decode_hard_state(key[1:], value)
                voted = True
            elif key == self._start and value is not None:
                self.start = layout.decode_start(key[1:], value)
        return voted


class StateView:
    """Digests of the two spaces on a state disk."""

    def __init__(self, content: Mapping[bytes, bytes] | None = None) -> None:
        self._content: dict[bytes, bytes] = {}
        self._digests = (StateDigest(), StateDigest())
        self.follow(list((content or {}).items()))

    def digest(self, space: int) -> int:
        return self._digests[space].value

    def follow(self, changes: Sequence[Change]) -> None:
        for key, value in changes:
            if len(key) > _SPACE and key[_SPACE] <= 1:  # not in META
                old = self._content.get(key)
                self._digests[key[_SPACE]].change(key[:1] + key[_SPACE + 1 :], old, value)
                if value is None:
                    self._content.pop(key, None)
                else:
                    self._content[key] = value


@dataclass(slots=True)
class _Seen:
    """The state of a member after the last event."""

    durable: LogView
    states: StateView = field(default_factory=StateView)
    was_opened: bool = False
    database: DatabaseId | None = None
    committed: Index = NEVER
    applied: Index = NEVER
    leads: Term = NO_TERM
    leadership: tuple[Term, Leader] | None = None
    """The last term that the member has led, and its role in it. It remains after a restart."""
    pre_voted_in: Term = NO_TERM
    configuration: Configuration = field(default_factory=Configuration)
    knows_time: bool = False
    """Whether the node has a stored clock, or has applied an entry since its start."""
    has_reading: bool = False
    """Whether the log clock has another source than the wall clock."""
    changed_in: Term | None = None
    """The term of the entry with the configuration. None if the log does not have this entry."""


class Inspector:
    def __init__(
        self,
        report: Report,
        oracle: Oracle,
        founders: Configuration,
        *,
        now_us: Callable[[], int],
        commits: Callable[[Entry], None],
    ) -> None:
        """`commits` gets each committed entry once, in the order of the log."""
        self._pass_on = commits
        self.configuration = founders
        """The last committed configuration."""
        self.one_leader = OneLeaderATerm(report)
        self.one_vote = OneVoteATerm(report)
        self.log_matching = LogMatching(report)
        self.committed = CommittedIsForever(report)
        self.one_change = OneChangeAtATime(report)
        self.members_of_log = MembersOfTheLog(report)
        self.promises = Promises(report)
        self.same_state = SameState(report)
        self.log_time = LogTime(report)
        self.on_time = OnTime(report)
        self.elected_by_late_votes = 0
        self._report = report
        self._now_us = now_us
        self._stamped_us: dict[tuple[Index, Term], int] = {}
        """The time at which each entry was first stored. Its leader had just created it."""
        self._committed_us: dict[Index, int] = {}
        """The same time for committed entries that have a log time."""
        self._oracle = oracle
        self._seen: dict[NodeId, _Seen] = {}

    def made_durable(self, member: NodeId, changes: Sequence[Change]) -> None:
        """Changes of the log of this group have become durable on the disk of a member."""
        durable = self._seen_of(member).durable
        if durable.follow(changes):
            self.one_vote.keeps(member, durable.hard_state)

    def opened(self, group: Group) -> None:
        """A process has opened a replica, and begins with the data on its disks."""
        seen = self._seen_of(group.raft.node)
        if group.machine.clock is None and seen.was_opened:
            self.log_time.unsteady()  # without a stored clock, the node uses its wall clock
        self.log_time.starts()
        if seen.leads > group.log.hard_state().term:
            # The only voter has crashed before its term was durable, and may lead it again.
            # `Promises` checks that it has sent and applied nothing of this term.
            self.log_matching.forget(seen.leads)
            seen.leadership = None
            self._stamped_us = {
                at: us for at, us in self._stamped_us.items() if at[1] != seen.leads
            }
        seen.was_opened, seen.database = True, None
        seen.applied, seen.leads = Index(0), Term(0)
        seen.knows_time = seen.has_reading = group.machine.clock is not None
        seen.committed = group.machine.applied
        seen.configuration, seen.changed_in = group.raft.configuration, None

    def ran(self, host: Host, group: Group) -> None:
        member = group.raft.node
        seen = self._seen[member]
        raft = group.raft
        if not seen.has_reading and group.clock.reading() is not None:
            seen.has_reading = True
            if group.leads:
                self._takes_time_from_log(raft)
        if raft.log.committed > seen.committed:
            self._commits(member, raft, seen)
        self._follow_elections(raft, seen)
        if isinstance(raft.role, Leader) and seen.leads != raft.term:
            seen.leads = raft.term
            self._leads(member, raft, seen, group.clock)
        if group.state.id != seen.database:  # after a start or a snapshot
            seen.database = group.state.id
            disk = host.states.switch_to(seen.database)
            seen.states = StateView(disk.content)
            disk.written = seen.states.follow
        if group.machine.applied != seen.applied:
            seen.applied = group.machine.applied
            self.promises.applies(member, seen.applied, seen.durable.last)
            digest = seen.states.digest(group.machine._space.number)
            self.same_state.holds(member, seen.applied, digest)
            machine = group.machine
            applied_state = AppliedState(
                machine.revision, machine.log_time_ms, machine.oldest_revision
            )
            self._oracle.holds(member, seen.applied, applied_state)
            if machine.log_time_ms:
                self._learns_time(machine.applied, seen, leads=isinstance(raft.role, Leader))
        at = raft.log.configuration_index
        found = _term_of(raft, at)
        if raft.configuration is seen.configuration:
            if at >= raft.log.first_index and seen.changed_in is not None:
                self.members_of_log.goes_by(member, at, seen.changed_in, found)
        else:
            seen.configuration, seen.changed_in = raft.configuration, found
            if isinstance(raft.role, Leader):
                self._changes_members(member, raft)

    def sends(self, host: Host, message: Message) -> None:
        node, durable = message.sender, self._seen[message.sender].durable
        if host.process is not None and host.process.knows_log_has_failed:
            self.promises.goes_on(node)
        if host.process and (host.process.ticks_of_sync or 0) > host.around.settings.election_ticks:
            self._report(f"hanging disk: {node_name(node)} still sends, so it cannot be replaced")
        if not (isinstance(message, RequestVote | RequestVoteReply) and message.pre):
            self.promises.names_term(node, message.term, durable.hard_state)
        match message:
            case RequestVote(pre=False, term=term):
                self.one_vote.says(node, term, node, durable.hard_state)
            case RequestVoteReply(pre=False, granted=True, term=term, recipient=candidate):
                self.one_vote.says(node, term, candidate, durable.hard_state)
            case AppendEntriesReply(hint=None, term=term, index=index):
                self.promises.acknowledges(node, term, index, durable.hard_state, durable.last)
            case ReadIndexReply(term=term, index=index):
                self.committed.names_read_index(node, term, index, durable.term(index))
            case AppendEntries(entries=entries):  # A leader sends before it writes, which may fail.
                for entry in entries:
                    self._stamped_us.setdefault((entry.index, entry.term), self._now_us())
            case _:
                pass

    def holders(self, index: Index, term: Term) -> list[NodeId]:
        """The nodes that have the entry on their disks."""
        return [node for node, seen in self._seen.items() if seen.durable.has(index, term)]

    def configurations(self) -> list[Configuration]:
        """All configurations that a member may use."""
        committed = self.configuration
        members = [member for member in self._seen if not committed.has_removed(member)]
        return [committed, *(self._seen[member].configuration for member in members)]

    def _seen_of(self, member: NodeId) -> _Seen:
        if member not in self._seen:
            self._seen[member] = _Seen(LogView(self._oracle.group))
        return self._seen[member]

    def _follow_elections(self, raft: Raft, seen: _Seen) -> None:
        term, role = seen.leadership or (NO_TERM, None)
        if isinstance(raft.role, Candidate) and raft.role.pre:
            seen.pre_voted_in = raft.term
        elif isinstance(raft.role, Leader) and raft.role is not role:
            if raft.term == term:
                self._report(f"elected twice: {node_name(raft.node)} leads term {term} again")
            seen.leadership = (raft.term, raft.role)
            self.elected_by_late_votes += seen.pre_voted_in == raft.term

    def _leads(self, node: NodeId, raft: Raft, seen: _Seen, clock: LogClock) -> None:
        if not self.one_leader.leads(node, raft.term):
            return
        if clock.reading() is None:  # a new node, which can only use its wall clock
            self.log_time.leads_without()
        voted = self.one_vote.voters_of(node, raft.term) | {node}
        self.one_leader.is_elected(node, raft.term, voted, _possible(raft, seen))
        required = self.committed.required_of(raft.term)
        if required is None or required.index < raft.log.first_index:
            return
        if not raft.log.matches(Position(required.index, required.term)):
            self.committed.lacks(node, raft.term, required)

    def _takes_time_from_log(self, raft: Raft) -> None:
        """A leader without a log time is late by the age of the last entry of another leader."""
        for entry in reversed(raft.log.entries(raft.log.first_index, 1 << 30)):
            if entry.kind is EntryKind.COMMANDS and entry.term < raft.term:
                self.log_time.told(self._now_us() - self._stamped_us[entry.index, entry.term])
                return

    def _learns_time(self, applied: Index, seen: _Seen, *, leads: bool) -> None:
        if leads:
            self.log_time.begins(self._now_us())
        if not seen.knows_time:  # it uses the time of the last entry
            seen.knows_time = True
            while applied not in self._committed_us:
                applied = Index(applied - 1)
            self.log_time.told(self._now_us() - self._committed_us[applied])

    def _changes_members(self, node: NodeId, raft: Raft) -> None:
        log = raft.log
        indexes = [index for index, _ in log._configurations]
        # The log can contain several changes of earlier leaders. The new leader may not know yet
        # that they are committed.
        if len(indexes) > 1 and log.term(indexes[-1]) == raft.term:
            self.one_change.changes(node, indexes[-1], indexes[-2], log.committed)

    def _commits(self, node: NodeId, raft: Raft, seen: _Seen) -> None:
        log = raft.log
        # Entries before the start of the log are checked by the entry at this position.
        first = max(seen.committed + 1, log.first_index - 1, 1)
        seen.committed = log.committed
        if isinstance(raft.role, Leader) and seen.leads == raft.term:
            self.committed.decides(node, raft.term, log.committed, log.term(log.committed))
        known = min(log.committed, self.committed.last)
        for index in range(first, known + 1):
            self.committed.agrees(node, Index(index), log.term(Index(index)))
        first = max(first, known + 1)
        if first > log.committed:
            return
        if first < log.first_index:
            self._report(f"committed: {node_name(node)} has cut {first}, which it has just applied")
            return
        possible = _possible(raft, seen)
        for entry in log.entries(Index(first), 1 << 30, high=Index(log.committed + 1)):
            holders = self.holders(entry.index, entry.term)
            self.committed.commits(node, raft.term, entry, holders, possible)
            log_time_ms = self._oracle.applies(entry)
            if log_time_ms is not None:
                stamped_us = self._stamped_us[entry.index, entry.term]
                self._committed_us[entry.index] = stamped_us
                self.log_time.commits(entry, stamped_us, log_time_ms)
            self._pass_on(entry)
            if entry.kind is EntryKind.CONFIGURATION:
                self.configuration = Configuration.decode(entry.data)

    def stores(self, host: Host, changes: Sequence[Change]) -> None:
        """A host writes changes to the log of this group."""
        group = self._oracle.group
        prefix = _LOG + layout.entry_range(group)[0]
        for key, value in changes:
            if value is not None and key.startswith(prefix) and len(key) == _ENTRY_LENGTH:
                entry = layout.decode_entry(key[1:], value)
                self._stamped_us.setdefault((entry.index, entry.term), self._now_us())
                before = _term_before(host.log_disk, group, entry.index)
                if before is not None:
                    self.log_matching.stores(host.node, before, entry)


def _term_before(disk: Disk, group: GroupId, index: Index) -> Term | None:
    key = layout.entry_key(group, Index(index - 1))
    value = disk.content.get(_LOG + key)
    if value is not None:
        return layout.decode_entry(key, value).term
    key = layout.start_key(group)
    value = disk.content.get(_LOG + key)
    start = Position(Index(0), Term(0)) if value is None else layout.decode_start(key, value)
    return start.term if start.index == index - 1 else None


def _term_of(raft: Raft, index: Index) -> Term | None:
    in_log = raft.log.first_index <= index <= raft.log.last_index
    return raft.log.term(index) if in_log else None


def _possible(raft: Raft, seen: _Seen) -> list[list[Voters]]:
    """The configurations that a process may have used while it ran."""
    return [_halves(seen.configuration), _halves(raft.configuration)]


def _halves(configuration: Configuration) -> list[Voters]:
    return [voters for voters in (configuration.voters, configuration.outgoing) if voters]
