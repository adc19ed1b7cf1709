"""The log of one Raft group, in a log engine that several groups can share.

Rules:
- This module does not write to the engine. It adds its writes to a Batch of the caller, who writes
  and syncs it once for all groups. The methods return the new content immediately, so the caller
  must write the batch before it reads anything.
- The terms and sizes of all entries are in memory (about 8 bytes per entry). So are the
  configurations and the newest entries, which are usually those that followers need. Only a
  follower that is far behind causes reads from disk.
- The whole log is checked when it is opened. This takes about 8 µs per entry: half a second for 64
  MiB in entries of 1 KiB.
- A caller that would leave a gap gets an AssertionError. A gap on disk is a StorageError.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from operator import itemgetter
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.errors import StorageError
from kvorum.limits import MIB
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.log import Compacted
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
)
from kvorum_node.storage import layout
from kvorum_node.storage.engine import REPLACE_NODE, Batch, Engine, Family

CACHE_BYTES: Final = 16 * MIB
"""The size of the newest entries that a node keeps in memory. The last entry is always kept."""
CACHE_ENTRIES: Final = 65_536
_MAX_CACHE_SHARES: Final = 16
"""Each group may use at least this part of the cache, which holds the entries for one message."""

_ORIGIN: Final = Position(Index(0), Term(0))
_UNKNOWN: Final = (Index(0), Configuration())


class RaftLogStore:
    """The LogReader of the core (raft/log.py), with the methods that change the log."""

    def __init__(self, engine: Engine, group: GroupId) -> None:
        """Read the group's log from the engine, and check it.

        Raises:
            StorageError: the log is incomplete or was altered.
        """
        self._engine = engine
        self._group = group
        self._start = self._read(layout.start_key(group), layout.decode_start, _ORIGIN)
        self._hard_state = self._read(
            layout.hard_state_key(group), layout.decode_hard_state, HardState()
        )
        first = self._read(layout.configuration_key(group), layout.decode_configuration, _UNKNOWN)
        # The configuration at the start of the log, followed by those in its entries.
        self._configurations = [first]
        self._terms = _Terms(self._start)
        # _ends[i] is the data size of the first i entries, plus _ends[0].
        self._ends = array("Q", [0])
        self._cache: list[Entry] = []
        self._cache_shares = 1
        self._last = self._start.index
        for entry in self._checked_entries():
            self._remember(entry)
        self._check_hard_state()

    # Methods of LogReader.

    def first_index(self) -> Index:
        return Index(self._start.index + 1)

    def last_index(self) -> Index:
        return self._last

    def term(self, index: Index) -> Term:
        """The term of the entry, or of the start.

        Raises:
            Compacted: the entry is before the start.
            IndexError: the entry is after the end.
        """
        if index < self._start.index:
            raise Compacted(f"{index} was cut from the log, which starts after {self._start}")
        if index > self.last_index():
            raise IndexError(f"{index} lies beyond the last entry {self.last_index()}")
        return self._terms.at(index)

    def entries(self, low: Index, high: Index, max_bytes: int) -> list[Entry]:
        """Entries from low (included) to high (excluded): at least one, then up to max_bytes.

        Raises:
            Compacted: the entry at low was deleted.
            StorageError: the entries on disk are incomplete or were altered.
        """
        if low <= self._start.index:
            raise Compacted(f"{low} was cut from the log, which starts after {self._start}")
        last = self.last_index()
        if not low < high <= last + 1:
            raise AssertionError(f"entries [{low}, {high}) of a log that ends at {last}")
        end = min(high, max(low + 1, self._index_within(low, max_bytes) + 1))
        cached_from = last + 1 - len(self._cache)
        if low >= cached_from:
            return self._cache[low - cached_from : end - cached_from]
        return self._read_entries(low, Index(end))

    def hard_state(self) -> HardState:
        return self._hard_state

    def configurations(self) -> Sequence[tuple[Index, Configuration]]:
        """All configurations in the log, oldest first, with the indexes of their entries.

        The first one is in effect at the start of the log. If the log has never received a
        configuration, the first one has the index 0 and no members.
        """
        return tuple(self._configurations)

    def is_new(self) -> bool:
        """Whether the log has neither a configuration nor entries."""
        return self._configurations == [_UNKNOWN] and self.last_index() == 0

    def log_bytes(self) -> int:
        """The data size of all entries."""
        return self._ends[-1] - self._ends[0]

    def bytes_after(self, index: Index) -> int:
        """The data size of the entries after this index, as far as the log has them."""
        position = min(max(index, self._start.index), self._last) - self._start.index
        return self._ends[-1] - self._ends[position]

    def entry_count(self) -> int:
        return self._last - self._start.index

    def share_cache(self, groups: int) -> None:
        """Divide the cache between this number of groups, from the next entry on."""
        self._cache_shares = min(groups, _MAX_CACHE_SHARES)

    def exceeds(self, max_bytes: int, max_entries: int) -> bool:
        """Whether the log exceeds one of these limits."""
        return self.log_bytes() > max_bytes or len(self._ends) - 1 > max_entries

    def index_at_bytes(self, size: int) -> Index:
        """The entry at which the log, from its first entry on, reaches this size.

        The last entry if the whole log is smaller.
        """
        position = bisect_left(self._ends, self._ends[0] + size)
        return min(self.last_index(), Index(self._start.index + position))

    # Changes of the log.

    def bootstrap(self, batch: Batch, configuration: Configuration) -> None:
        """Initialize a new log with the configuration that all nodes of a new group start with."""
        if not self.is_new():
            raise AssertionError(f"group {self._group} has a log already")
        self._configurations = [(Index(0), configuration)]
        self._save_first_configuration(batch)

    def append(self, batch: Batch, entries: Sequence[Entry]) -> None:
        """Append entries. They replace all entries at and after the index of the first one."""
        if not entries:
            return
        first, last = entries[0].index, self.last_index()
        if not self._start.index < first <= last + 1:
            raise AssertionError(
                f"entry {entries[0]} does not join a log from {self._start} to {last}"
            )
        if first <= last:
            self._delete(batch, first, last)
            self._truncate(first)
        for index, entry in enumerate(entries, first):
            if entry.index != index or entry.term < self._terms.last:
                raise AssertionError(f"entry {entry} cannot follow {index - 1}@{self._terms.last}")
            key = layout.entry_key(self._group, entry.index)
            batch.put(Family.LOG, key, layout.encode_entry(key, entry))
            self._remember(entry)

    def save_hard_state(self, batch: Batch, hard_state: HardState) -> None:
        key = layout.hard_state_key(self._group)
        batch.put(Family.LOG, key, layout.encode_hard_state(key, hard_state))
        self._hard_state = hard_state

    def cut(self, batch: Batch, through: Index) -> None:
        """Compact the log: delete entries up to and including `through`, the new start.

        The state with their effects must be durable before. Delete many entries at a time, because
        each time, the engine must flush its memory to free the disk space.
        """
        if not self._start.index <= through <= self.last_index():
            raise AssertionError(
                f"cut through {through} of a log from {self._start} to {self.last_index()}"
            )
        if through == self._start.index:
            return
        self._delete(batch, self.first_index(), through)
        kept = self.last_index() - through
        start = Position(through, self._terms.at(through))
        passed = bisect_right(self._configurations, through, key=itemgetter(0))
        if passed > 1:
            del self._configurations[: passed - 1]
            self._save_first_configuration(batch)
        del self._ends[: through - self._start.index]
        if kept < len(self._cache):
            del self._cache[: len(self._cache) - kept]
        self._terms.cut(start)
        self._save_start(batch, start)

    def restore(self, batch: Batch, last: Position, configuration: Configuration) -> None:
        """Delete all entries, and let the log start after `last` with this configuration.

        The state at `last` must be durable before, next to the current one. The log decides which
        of them is valid (group/snapshots/reconciliation.py).
        """
        if last.index <= self._start.index:
            raise AssertionError(f"restore to {last} a log that starts after {self._start}")
        self._delete(batch, self.first_index(), self.last_index())
        self._ends = array("Q", [0])
        self._cache = []
        self._last = last.index
        self._terms = _Terms(last)
        self._configurations = [(last.index, configuration)]
        self._save_first_configuration(batch)
        self._save_start(batch, last)

    def replace_addresses(self, batch: Batch, addresses: Mapping[NodeId, str]) -> None:
        """Change addresses of members in every configuration of the log.

        After the batch is written, the log must be opened again.
        """
        moved = [(index, _moved(old, addresses)) for index, old in self._configurations]
        self._configurations[0] = moved[0]
        self._save_first_configuration(batch)
        for index, configuration in moved[1:]:
            key = layout.entry_key(self._group, index)
            data = configuration.encode()
            entry = Entry(index, self.term(index), EntryKind.CONFIGURATION, data)
            batch.put(Family.LOG, key, layout.encode_entry(key, entry))

    def _save_start(self, batch: Batch, start: Position) -> None:
        self._start = start
        key = layout.start_key(self._group)
        batch.put(Family.LOG, key, layout.encode_start(key, start))

    def _save_first_configuration(self, batch: Batch) -> None:
        key = layout.configuration_key(self._group)
        value = layout.encode_configuration(key, *self._configurations[0])
        batch.put(Family.LOG, key, value)

    def _delete(self, batch: Batch, low: Index, high: Index) -> None:
        """Delete the entries from low to high (both included)."""
        start = layout.entry_key(self._group, low)
        end = layout.entry_key(self._group, Index(high + 1))
        # A batch executes deletes before puts, so remove its earlier puts in this range.
        batch.puts[:] = [
            put for put in batch.puts if put[0] is not Family.LOG or not start <= put[1] < end
        ]
        batch.delete_range(Family.LOG, start, end)

    # Data in memory.

    def _remember(self, entry: Entry) -> None:
        """Add the entry at the end."""
        if entry.kind is EntryKind.CONFIGURATION:
            self._configurations.append((entry.index, _configuration_of(entry)))
        self._last = entry.index
        self._terms.append(entry)
        self._ends.append(self._ends[-1] + len(entry.data))
        self._cache.append(entry)
        cached_bytes = self._ends[-1] - self._ends[-1 - len(self._cache)]
        shares = self._cache_shares
        if cached_bytes * shares > CACHE_BYTES or len(self._cache) * shares > CACHE_ENTRIES:
            self._shrink_cache()

    def _shrink_cache(self) -> None:
        """Shrink the cache to three quarters, so that not every append must shrink it."""
        quarters = 4 * self._cache_shares
        position = bisect_left(self._ends, self._ends[-1] - CACHE_BYTES * 3 // quarters)
        keep = min(len(self._ends) - 1 - position, CACHE_ENTRIES * 3 // quarters)
        del self._cache[: -max(1, keep)]

    def _truncate(self, first: Index) -> None:
        """Remove the entries at and after the index."""
        removed = self._last + 1 - first
        self._last = Index(first - 1)
        del self._ends[-removed:]
        del self._cache[-removed:]
        self._terms.truncate(first)
        del self._configurations[bisect_left(self._configurations, first, key=itemgetter(0)) :]

    def _index_within(self, low: Index, max_bytes: int) -> Index:
        """The last index up to which the entries from `low` on have at most max_bytes of data.

        This is `low - 1` if the entry at `low` is larger.
        """
        offset = self._start.index
        position = bisect_right(self._ends, self._ends[low - 1 - offset] + max_bytes)
        return Index(offset + position - 1)

    # Data on disk.

    def _read[T](self, key: bytes, decode: Callable[[bytes, bytes], T], missing: T) -> T:
        value = self._engine.get(Family.LOG, key)
        return missing if value is None else decode(key, value)

    def _checked_entries(self) -> Iterator[Entry]:
        """All entries on disk. Raises StorageError if they are incomplete or were altered."""
        last = self._start
        for key, value in self._engine.scan(Family.LOG, *layout.entry_range(self._group)):
            entry = layout.decode_entry(key, value)
            if entry.index != last.index + 1:
                raise self._damaged(f"{last} is followed by {entry}, with a gap between them")
            if entry.term < last.term:
                raise self._damaged(f"{last} is followed by {entry}, of an older term")
            yield entry
            last = Position(entry.index, entry.term)

    def _check_hard_state(self) -> None:
        last = Position(self.last_index(), self._terms.last)
        if self._hard_state.commit > last.index:
            raise self._damaged(
                f"it ends at {last}, but entries through {self._hard_state.commit} were committed"
            )
        if self._hard_state.term < last.term:
            raise self._damaged(
                f"it ends at {last}, but the node has only reached term {self._hard_state.term}"
            )

    def _read_entries(self, low: Index, end: Index) -> list[Entry]:
        entries = [
            layout.decode_entry(key, value)
            for key, value in self._engine.scan(
                Family.LOG,
                layout.entry_key(self._group, low),
                layout.entry_key(self._group, end),
            )
        ]
        if [entry.index for entry in entries] != list(range(low, end)):
            raise self._damaged(f"some of the entries [{low}, {end}) are missing")
        return entries

    def _damaged(self, what: str) -> StorageError:
        return StorageError(
            f"the log of group {self._group} is damaged: {what}. The disk has lost or altered a"
            f" part of it; {REPLACE_NODE}"
        )


def stored_members(engine: Engine) -> dict[GroupId, NodeId]:
    """The member ID of this node in each group of the log, except for DEFAULT_GROUP."""
    members, (_, start) = {}, layout.log_range(DEFAULT_GROUP)
    while (row := next(engine.scan(Family.LOG, start, None), None)) is not None:
        group = layout.group_of(row[0])
        key, (_, start) = layout.member_key(group), layout.log_range(group)
        stored = engine.get(Family.LOG, key)
        if stored is None:
            raise StorageError(f"the log has no member ID for the group {group}: {REPLACE_NODE}")
        members[group] = NodeId(layout.decode_number(key, stored))
    return members


def _moved(configuration: Configuration, addresses: Mapping[NodeId, str]) -> Configuration:
    """The configuration with these addresses. Addresses of other nodes are ignored."""
    known = {node: addresses[node] for node in addresses.keys() & configuration.members}
    return replace(configuration, addresses={**configuration.addresses, **known})


def _configuration_of(entry: Entry) -> Configuration:
    try:
        return Configuration.decode(entry.data)
    except DecodeError as error:
        raise StorageError(
            f"entry {entry} holds no configuration that this version can read."
            " A newer version wrote it; run that one"
        ) from error


class _Terms:
    """The term of every entry, as a list of runs: terms never decrease, and change rarely."""

    __slots__ = ("_firsts", "_terms")

    def __init__(self, start: Position) -> None:
        self._firsts = [start.index]
        self._terms = [start.term]

    @property
    def last(self) -> Term:
        return self._terms[-1]

    def at(self, index: Index) -> Term:
        return self._terms[bisect_right(self._firsts, index) - 1]

    def append(self, entry: Entry) -> None:
        if entry.term != self._terms[-1]:
            self._firsts.append(entry.index)
            self._terms.append(entry.term)

    def truncate(self, first: Index) -> None:
        """Remove the runs that start at or after the index."""
        position = bisect_left(self._firsts, first)
        del self._firsts[position:]
        del self._terms[position:]

    def cut(self, start: Position) -> None:
        """Remove the terms before the new start."""
        position = bisect_right(self._firsts, start.index)
        self._firsts[:position] = [start.index]
        self._terms[:position] = [start.term]
