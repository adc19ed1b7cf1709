"""The log of the Raft core: the stored entries, followed by unstable entries.

                          first                            last
    ... deleted entries ... | stored entries ... | unstable entries |
                            ^applied   ^committed

Rules:

- An entry is unstable until the host has fsynced it and calls `stable`. Unstable entries do not
  count towards a majority, and are not applied.
- Entries up to `committed` never change.
- `applied` is at most `committed`. It is lower while the host applies entries.
- A snapshot replaces the whole log. The log already behaves as if the snapshot were installed while
  the host is still installing it.
- The last configuration entry in the log has the current configuration, committed or not.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import Entry, EntryKind, Index, Position, Term


class Compacted(Exception):
    """The entry has been deleted from the log."""


class LogReader(Protocol):
    """Read access to the stored log. The host provides it (storage/raft_log.py)."""

    def first_index(self) -> Index:
        """The index of the first entry. If there are no entries, last_index() + 1."""

    def last_index(self) -> Index:
        """The index of the last entry. Without entries: the last deleted index, or 0."""

    def term(self, index: Index) -> Term:
        """The term of the entry. Valid for first_index() - 1 to last_index().

        Raises:
            Compacted: the index is lower.
        """

    def entries(self, low: Index, high: Index, max_bytes: int) -> list[Entry]:
        """Entries from low (included) to high (excluded): at least one, and more up to max_bytes.

        Raises:
            Compacted: low is before first_index().
        """

    def configurations(self) -> Sequence[tuple[Index, Configuration]]:
        """The configuration at the start of the log, then those of its entries, in log order.

        Each has its index. The first index is at most first_index() - 1.
        """


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state after the entry `last`. It replaces the log up to that entry (section 7)."""

    last: Position
    configuration: Configuration
    """The configuration at `last`."""


class RaftLog:
    __slots__ = (
        "_configurations",
        "_disk",
        "_handed_out",
        "_snapshot",
        "_stored",
        "_unstable",
        "applied",
        "committed",
    )

    def __init__(self, stored: LogReader, *, committed: Index, applied: Index) -> None:
        self._disk = stored
        self._stored = stored
        self._snapshot: Snapshot | None = None  # Restored, but not returned by `take_snapshot` yet.
        self._unstable: list[Entry] = []
        self._handed_out = 0  # The number of unstable entries that the host is writing.
        self._configurations = list(stored.configurations())
        self.committed = committed
        self.applied = applied
        if not applied <= committed <= stored.last_index():
            raise AssertionError(
                f"applied {applied}, committed {committed}, log ends at {stored.last_index()}"
            )
        self._forget_old_configurations()

    @property
    def first_index(self) -> Index:
        return self._stored.first_index()

    @property
    def last_index(self) -> Index:
        return self._unstable[-1].index if self._unstable else self._stored.last_index()

    @property
    def last(self) -> Position:
        index = self.last_index
        return Position(index, self.term(index))

    @property
    def stable_index(self) -> Index:
        """The last index that is fsynced on this node."""
        return Index(self._unstable[0].index - 1) if self._unstable else self._stored.last_index()

    @property
    def applicable(self) -> Index:
        """The last index that is both committed and fsynced on this node."""
        return min(self.committed, self.stable_index) if self._unstable else self.committed

    @property
    def configuration(self) -> Configuration:
        """The current configuration."""
        return self._configurations[-1][1]

    @property
    def configuration_index(self) -> Index:
        """The index of the current configuration in the log, or the start of the log."""
        return self._configurations[-1][0]

    @property
    def committed_configuration(self) -> Configuration:
        """The last committed configuration."""
        return self._configurations[0][1]

    def term(self, index: Index) -> Term:
        """The term of the entry. Raises Compacted, or AssertionError after the last entry."""
        if self._unstable and index >= self._unstable[0].index:
            if index > self._unstable[-1].index:
                raise AssertionError(f"term of {index}, log ends at {self._unstable[-1]}")
            return self._unstable[index - self._unstable[0].index].term
        return self._stored.term(index)

    def matches(self, position: Position | Entry) -> bool:
        """Whether the log contains exactly this entry (the consistency check of section 5.3)."""
        if position.index > self.last_index:
            return False
        try:
            return self.term(position.index) == position.term
        except Compacted:
            return False

    def contradicts(self, position: Position) -> bool:
        """Whether this log has committed a different entry at the same index."""
        try:
            return position.index <= self.committed and self.term(position.index) != position.term
        except Compacted:
            return False

    def is_up_to_date(self, last: Position) -> bool:
        """Whether a log that ends at `last` is at least as up to date as this one (5.4.1)."""
        mine = self.last
        return (last.term, last.index) >= (mine.term, mine.index)

    def entries(self, low: Index, max_bytes: int, *, high: Index | None = None) -> list[Entry]:
        """Entries from `low` to `high` (excluded): at least one, and more up to max_bytes."""
        end = Index(self.last_index + 1) if high is None else high
        if low >= end:
            return []
        found: list[Entry] = []
        first_unstable = self._unstable[0].index if self._unstable else end
        if low < first_unstable:
            stored_end = min(end, first_unstable)
            found = self._stored.entries(low, stored_end, max_bytes)
            if stored_end == end or found[-1].index + 1 < stored_end:
                return found
            max_bytes -= sum(len(entry.data) for entry in found)
            low = first_unstable
        for entry in self._unstable[low - first_unstable :]:
            max_bytes -= len(entry.data)
            if entry.index >= end or (found and max_bytes < 0):
                break
            found.append(entry)
        return found

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries. They replace all existing entries from the index of the first one on."""
        first = entries[0].index
        if first <= self.committed:
            raise AssertionError(
                f"entry {entries[0]} would replace one committed at {self.committed}"
            )
        if first > self.last_index + 1:
            raise AssertionError(f"entry {entries[0]} leaves a gap after {self.last_index}")
        if self._unstable and first > self._unstable[0].index:
            del self._unstable[first - self._unstable[0].index :]
            self._unstable.extend(entries)
        else:
            self._unstable = list(entries)
        self._handed_out = min(self._handed_out, len(self._unstable) - len(entries))
        while self._configurations[-1][0] >= first:
            self._configurations.pop()
        self._configurations.extend(
            (entry.index, Configuration.decode(entry.data))
            for entry in entries
            if entry.kind is EntryKind.CONFIGURATION
        )

    def append_missing(self, previous: Index, entries: Sequence[Entry]) -> Index:
        """Append those entries of a leader that are missing. Returns the index of the last entry.

        Existing entries are kept, and so are the entries after them. The message may be old, and
        truncating the log could delete entries that this node has acknowledged.
        """
        for position, entry in enumerate(entries):
            if not self.matches(entry):
                self.append(entries[position:])
                break
        return Index(previous + len(entries))

    def probable_match(self, index: Index, term: Term) -> Position:
        """The last position up to `index` whose term is at most `term`.

        Leader and follower use it to skip whole terms while they search for the last common entry.
        """
        index = min(index, self.last_index)
        while index > 0:
            try:
                here = self.term(index)
            except Compacted:
                break
            if here <= term:
                return Position(index, here)
            index = Index(index - 1)
        return Position(index, Term(0))

    def commit_to(self, index: Index) -> bool:
        """Raise the commit index, which never decreases. Returns whether it has changed."""
        if index <= self.committed:
            return False
        if index > self.last_index:
            raise AssertionError(f"commit {index} lies beyond the last entry {self.last_index}")
        self.committed = index
        self._forget_old_configurations()
        return True

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log by a snapshot of committed entries."""
        if snapshot.last.index <= self.committed:
            raise AssertionError(
                f"snapshot {snapshot.last} is not after commit index {self.committed}"
            )
        self._snapshot = snapshot
        self._stored = _LogAfterSnapshot(snapshot)
        self._unstable = []
        self._handed_out = 0
        self._configurations = [(snapshot.last.index, snapshot.configuration)]
        self.committed = self.applied = snapshot.last.index

    @property
    def has_snapshot(self) -> bool:
        """Whether there is a snapshot that `take_snapshot` has not returned to the host yet."""
        return self._snapshot is not None

    @property
    def is_installing(self) -> bool:
        """Whether there is a snapshot for which the host has not called `installed` yet."""
        return self._stored is not self._disk

    def take_snapshot(self) -> Snapshot | None:
        snapshot, self._snapshot = self._snapshot, None
        return snapshot

    def installed(self) -> None:
        """The host has installed the snapshot, on disk and in the state."""
        if self._snapshot is None:  # Otherwise another snapshot has arrived in the meantime.
            self._stored = self._disk

    def take_unstable(self) -> tuple[Entry, ...]:
        """Return the entries that the host has not received for writing yet."""
        entries = tuple(self._unstable[self._handed_out :])
        self._handed_out = len(self._unstable)
        return entries

    @property
    def has_unstable(self) -> bool:
        return bool(self._unstable)

    def stable(self, through: Entry) -> None:
        """The host has fsynced all entries up to this one.

        If a new leader has replaced the entry in the meantime, the fsynced entries are not those of
        the log any more. The call then has no effect.
        """
        if not self._unstable or not (
            self._unstable[0].index <= through.index <= self._unstable[-1].index
        ):
            return
        position = through.index - self._unstable[0].index
        if self._unstable[position].term != through.term:
            return
        del self._unstable[: position + 1]
        self._handed_out = max(0, self._handed_out - position - 1)

    def _forget_old_configurations(self) -> None:
        """Keep only the last committed configuration, which can become current again, and later
        ones.
        """
        while len(self._configurations) > 1 and self._configurations[1][0] <= self.committed:
            del self._configurations[0]


class _LogAfterSnapshot:
    """The stored log after the installation of the snapshot: empty, and starting after it."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def first_index(self) -> Index:
        return Index(self._snapshot.last.index + 1)

    def last_index(self) -> Index:
        return self._snapshot.last.index

    def term(self, index: Index) -> Term:
        if index != self._snapshot.last.index:
            raise Compacted
        return self._snapshot.last.term

    def entries(self, low: Index, high: Index, max_bytes: int) -> list[Entry]:
        raise Compacted(f"[{low}, {high}) of at most {max_bytes} bytes")

    def configurations(self) -> Sequence[tuple[Index, Configuration]]:
        return [(self._snapshot.last.index, self._snapshot.configuration)]
