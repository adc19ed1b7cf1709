"""Rules that must hold in every run. Each class gets facts, and checks them against one rule.

    OneLeaderATerm       election safety (Raft, figure 3)
    OneVoteATerm         a node votes once in a term, and stores the vote before it sends it
    LogMatching          entries with the same index and term are equal on all disks, and so are the
                         terms of the entries before them
    CommittedIsForever   a committed entry is on the disks of a majority, never changes, and is in
                         the log of every later leader (leader completeness, state machine safety)
    OneChangeAtATime     a leader changes the members only after the last change was committed
    MembersOfTheLog      a node uses the members that are in its log
    Promises             a node acknowledges only entries that are on its disk
    SameState            two nodes that have applied the same index have the same state
    LogTime              log time advances like the true time, also after a change of the leader
    OnTime               no read returns a record that has expired by the clock of the leader,
                         or that an earlier read has found expired, on any node and in any term

oracle.py checks the answers to clients. Rules of this file: the checkers do not depend on the
simulator. Their cost depends on the changes, not on the size of the state. They call a function to
report an error. An exception would interrupt the code of the node.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from kvorum_node.raft.quorum import majority
from kvorum_node.raft.types import Entry, HardState, Index, NodeId, Term, node_name

type Report = Callable[[str], None]
type Voters = frozenset[NodeId]


class OneLeaderATerm:
    def __init__(self, report: Report) -> None:
        self._report = report
        self.leaders: dict[Term, NodeId] = {}

    def leads(self, node: NodeId, term: Term) -> bool:
        """Returns whether this leader was unknown until now."""
        if term not in self.leaders:
            self.leaders[term] = node
            return True
        if self.leaders[term] != node:
            known = node_name(self.leaders[term])
            self._report(f"one leader a term: {known} and {node_name(node)} lead term {term}")
        return False

    def is_elected(
        self,
        node: NodeId,
        term: Term,
        voted: frozenset[NodeId],
        possible: Iterable[Sequence[Voters]],
    ) -> None:
        """Check the votes for a new leader.

        `possible` are the configurations that the leader may have used, each as the sets of voters
        of which it needs a majority.
        """
        if not any(
            all(len(voted & voters) >= majority(voters) for voters in halves) for halves in possible
        ):
            self._report(
                f"elected: {node_name(node)} leads term {term} by the votes of {_names(voted)}"
            )


class OneVoteATerm:
    def __init__(self, report: Report) -> None:
        self._report = report
        self._votes: dict[tuple[NodeId, Term], NodeId] = {}

    def says(self, node: NodeId, term: Term, candidate: NodeId, durable: HardState) -> None:
        """The node sends its vote. `durable` is the hard state that a crash would leave."""
        self._is(node, term, candidate)
        if durable.term <= term and (durable.term, durable.vote) != (term, candidate):
            self._report(
                f"one vote a term: {node_name(node)} votes for {node_name(candidate)} in {term},"
                f" and its disk says {durable}"
            )

    def keeps(self, node: NodeId, durable: HardState) -> None:
        """The disk of the node now has this hard state."""
        if durable.vote is not None:
            self._is(node, durable.term, durable.vote)

    def voters_of(self, candidate: NodeId, term: Term) -> frozenset[NodeId]:
        """All nodes that are known to have voted for the candidate, including itself."""
        return frozenset(
            node for (node, at), voted in self._votes.items() if at == term and voted == candidate
        )

    def _is(self, node: NodeId, term: Term, candidate: NodeId) -> None:
        known = self._votes.setdefault((node, term), candidate)
        if known != candidate:
            self._report(
                f"one vote a term: {node_name(node)} votes for {node_name(known)}"
                f" and {node_name(candidate)} in {term}"
            )


class LogMatching:
    def __init__(self, report: Report) -> None:
        self._report = report
        self._known: dict[tuple[Index, Term], tuple[Term, bytes]] = {}

    def stores(self, node: NodeId, before: Term, entry: Entry) -> None:
        """The node writes the entry after an entry of the term `before`."""
        mine = (before, bytes([entry.kind]) + entry.data)
        known = self._known.setdefault((entry.index, entry.term), mine)
        if known != mine:
            self._report(
                f"log matching: {node_name(node)} has {entry} after term {before} as {mine[1]!r},"
                f" others after term {known[0]} as {known[1]!r}"
            )

    def forget(self, term: Term) -> None:
        """No disk and no message has an entry of this term."""
        self._known = {at: known for at, known in self._known.items() if at[1] != term}


@dataclass(frozen=True, slots=True)
class Committed:
    entry: Entry
    by: Term
    """The term in which the entry was committed."""


class CommittedIsForever:
    """`entries` is the committed log, from index 1."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self.entries: list[Committed] = []

    @property
    def last(self) -> Index:
        return Index(len(self.entries))

    def commits(
        self,
        node: NodeId,
        term: Term,
        entry: Entry,
        holders: Iterable[NodeId],
        possible: Iterable[Sequence[Voters]],
    ) -> None:
        """A node is the first one to commit the entry. `holders` have the entry on their disks.

        `possible` are the configurations that the node may have used, each as the sets of voters of
        which a majority must have the entry.
        """
        if entry.index != self.last + 1:
            self._report(f"committed: {node_name(node)} commits {entry} after {self.last}")
            return
        on_disk = frozenset(holders)
        possible = tuple(possible)
        if not any(
            all(len(on_disk & voters) >= majority(voters) for voters in halves)
            for halves in possible
        ):
            needed = " or ".join(
                " && ".join(_names(voters) for voters in halves) for halves in possible
            )
            self._report(
                f"committed is durable: {node_name(node)} commits {entry} in term {term}, and only"
                f" {_names(on_disk)} have it on their disks, of {needed}"
            )
        self.entries.append(Committed(entry, term))

    def decides(self, leader: NodeId, term: Term, index: Index, of: Term) -> None:
        """A leader has advanced its commit index to an entry of the term `of` (section 5.4.2)."""
        if of != term:
            self._report(
                f"own term: {node_name(leader)} leads {term} and commits {index}@{of} by itself"
            )

    def names_read_index(self, leader: NodeId, term: Term, index: Index, of: Term | None) -> None:
        """Before a leader has committed an entry of its own, its commit index may be too low."""
        if of is not None and of != term:
            self._report(
                f"own term: {node_name(leader)} leads {term} and names {index}@{of} for a read"
            )

    def agrees(self, node: NodeId, index: Index, term: Term) -> None:
        """A node commits an entry that another node has committed before."""
        known = self.entries[index - 1].entry
        if known.term != term:
            self._report(
                f"committed is forever: {node_name(node)} commits {index}@{term}, not {known}"
            )

    def required_of(self, term: Term) -> Entry | None:
        """The last entry that every leader of the term must have had when it was elected.

        Because of log matching, such a leader also has all entries before it.
        """
        for known in reversed(self.entries):
            if known.by < term:
                return known.entry
        return None

    def lacks(self, node: NodeId, term: Term, entry: Entry) -> None:
        self._report(f"leader completeness: {node_name(node)} leads {term} without {entry}")


class OneChangeAtATime:
    def __init__(self, report: Report) -> None:
        self._report = report

    def changes(self, leader: NodeId, index: Index, before: Index, committed: Index) -> None:
        """The entry at `index` changes the members. The previous change is at `before`."""
        if before > committed:
            self._report(
                f"one change at a time: {node_name(leader)} changes the members at {index}, and"
                f" the change at {before} is not committed"
            )


class MembersOfTheLog:
    def __init__(self, report: Report) -> None:
        self._report = report

    def goes_by(self, node: NodeId, index: Index, term: Term, found: Term | None) -> None:
        """A node uses the members of the entry index@term. `found` is the term in its log."""
        if found != term:
            self._report(
                f"members of the log: {node_name(node)} goes by those of {index}@{term}, which is"
                " not in its log any more"
            )


class Promises:
    def __init__(self, report: Report) -> None:
        self._report = report

    def acknowledges(
        self, node: NodeId, term: Term, index: Index, durable: HardState, durable_last: Index
    ) -> None:
        """The node acknowledges the log up to the index, in this term."""
        if durable.term == term and durable_last < index:
            self._report(
                f"promises: {node_name(node)} acknowledges {index}, its disk ends at {durable_last}"
            )

    def names_term(self, node: NodeId, term: Term, durable: HardState) -> None:
        """The node sends a message of this term."""
        if durable.term < term:
            self._report(f"promises: {node_name(node)} sends term {term}, its disk has {durable}")

    def applies(self, node: NodeId, index: Index, durable_last: Index) -> None:
        """A node cannot start if a crash has left its state ahead of its log."""
        if durable_last < index:
            self._report(
                f"promises: {node_name(node)} has applied {index}, its disk ends at {durable_last}"
            )

    def goes_on(self, node: NodeId) -> None:
        """The node continues to send messages although its disk has failed."""
        self._report(f"promises: {node_name(node)} goes on with a disk that has failed")


class SameState:
    """Compares digests of the state, which are updated with every change: see StateDigest."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._known: dict[Index, tuple[NodeId, int]] = {}

    def holds(self, node: NodeId, applied: Index, digest: int) -> None:
        other, known = self._known.setdefault(applied, (node, digest))
        if known != digest:
            self._report(
                f"same state: {node_name(node)} and {node_name(other)} have applied {applied},"
                " and hold different records"
            )


class StateDigest:
    """A digest of all records, which is updated with every change.

    It depends only on the records, not on the order of the changes. Digests are compared only
    within one process, so the built-in `hash` is sufficient.
    """

    def __init__(self) -> None:
        self.value = 0

    def change(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        if old is not None:
            self.value ^= hash((key, old))
        if new is not None:
            self.value ^= hash((key, new))

    @classmethod
    def of(cls, records: Mapping[bytes, bytes]) -> StateDigest:
        digest = cls()
        for key, value in records.items():
            digest.change(key, None, value)
        return digest


class LogTime:
    """Compares the log time of entries with the true time at which leaders have created them.

    The difference of the two times is the offset. With the same leader, it changes only by the
    slew, one part in 2,000. A new leader may be late by the delay of the last message that told it
    the log time (`told`). This message can also be the first entry that it applies. Each start of a
    node adds an error of less than a millisecond, because clocks are stored in milliseconds.

    This holds only while all steady clocks are right, and if no node starts with a changed wall
    clock (`unsteady`). The check begins after the first entry was applied. Before, the only time of
    a cluster is the wall clock of its leader.

    The check proves that a record exists for its TTL with any leader, within these limits.
    """

    SLEW = 2000
    TOLERANCE_US = 2_000

    def __init__(self, report: Report) -> None:
        self._report = report
        self._first: tuple[Term, int, int] | None = None
        """The term, the true time and the offset of the first entry."""
        self._last: tuple[Term, int, int] = (Term(0), 0, 0)
        self._lag_us = 0
        self._starts = 0
        self._is_steady = True
        self._began_us: int | None = None
        self.checked = 0
        self.takeovers = 0

    def unsteady(self) -> None:
        """A clock is wrong, or was changed while its node was down."""
        self._is_steady = False

    def starts(self) -> None:
        """A node starts with its stored clock."""
        self._starts += 1

    def leads_without(self) -> None:
        """A node without a log time is the leader. This is a new node."""
        if self._began_us is not None:
            self.unsteady()

    def begins(self, now_us: int) -> None:
        """A node has applied an entry with a log time."""
        if self._began_us is None:
            self._began_us = now_us

    def told(self, lag_us: int) -> None:
        """A follower uses the log time of a message that was sent so long ago."""
        self._lag_us = max(self._lag_us, lag_us)

    def commits(self, entry: Entry, stamped_us: int, log_time_ms: int) -> None:
        """The next entry was committed. Entries are passed in the order of the log."""
        if self._began_us is None or stamped_us <= self._began_us:
            return
        stamp = (entry.term, stamped_us, log_time_ms * 1000 - stamped_us)
        if self._first is None:
            self._first = stamp
        elif self._is_steady:
            self.checked += 1
            if entry.term == self._last[0]:
                self._goes_on(entry, stamped_us, stamp[2])
            else:
                self.takeovers += 1
            self._is_within(entry, stamped_us, stamp[2], self._first)
        self._last = stamp

    def _goes_on(self, entry: Entry, now_us: int, offset_us: int) -> None:
        _, then_us, before_us = self._last
        bound_us = (now_us - then_us) // self.SLEW + self.TOLERANCE_US
        if abs(offset_us - before_us) > bound_us:
            self._report(
                f"log time: its leader stamps {entry} {offset_us - before_us} us off the time that"
                f" has passed since its last one"
            )

    def _is_within(
        self, entry: Entry, now_us: int, offset_us: int, first: tuple[Term, int, int]
    ) -> None:
        term, then_us, base_us = first
        slew_us = (now_us - then_us) // self.SLEW + self.TOLERANCE_US * (1 + self._starts)
        ahead_us = offset_us - base_us
        if not -slew_us - self._lag_us * (entry.term - term) <= ahead_us <= slew_us + self._lag_us:
            self._report(
                f"log time: {entry} is stamped {ahead_us} us ahead of the time that has passed"
                f" since the first entry; {self._lag_us} us is what a leader's word took at most"
            )


class OnTime:
    def __init__(self, report: Report) -> None:
        self._report = report
        self._hidden: dict[tuple[bytes, int], tuple[NodeId, int]] = {}
        """By key and revision: the node that has first found the record expired, and when."""

    def hides(self, node: NodeId, key: bytes, revision: int, now_us: int) -> None:
        """A node answers that the record of this revision has expired."""
        self._hidden.setdefault((key, revision), (node, now_us))

    def shows(self, node: NodeId, key: bytes, revision: int, asked_us: int) -> None:
        """A node returns the record to a read, which arrived at the true time `asked_us`."""
        first, hidden_us = self._hidden.get((key, revision), (node, asked_us))
        if hidden_us < asked_us:
            self._report(
                f"reads agree: {node_name(node)} shows {key!r} of revision {revision}, after"
                f" {node_name(first)} has answered that it has expired"
            )

    def reads(self, node: NodeId, key: bytes, expire_time_ms: int, asked_ms: int) -> None:
        """A node returns the record to a read, which arrived at the log time `asked_ms`."""
        if 0 < expire_time_ms < asked_ms:
            self._report(
                f"on time: {node_name(node)} was asked at {asked_ms} by its clock, and shows"
                f" {key!r}, which had expired at {expire_time_ms}"
            )


def _names(nodes: Iterable[NodeId]) -> str:
    return ", ".join(node_name(node) for node in sorted(nodes)) or "nobody"
