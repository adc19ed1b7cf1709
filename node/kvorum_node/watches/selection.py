"""The keys that a watch selects, and the index that finds the watches of a key.

Finding the watches of a key takes one lookup for watches of single keys, one for each distinct
prefix length, and one comparison for each distinct range. It does not depend on the number of
watches.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import Final, assert_never

from kvorum_node.storage.layout import EventKind
from kvorumpb.v1.watch_pb2 import BeginWatch, Change

_CHANGE_KINDS: Final[dict[EventKind, Change.Kind.ValueType]] = {
    EventKind.PUT: Change.PUT,
    EventKind.PUT_AFTER_EXPIRE: Change.PUT,
    EventKind.DELETE: Change.DELETE,
    EventKind.EXPIRE: Change.EXPIRE,
}

_KINDS: Final = range(max(EventKind) + 1)
# A tuple, because hashing an enum member takes as long as the rest of `note`.
CHANGE_KINDS: Final = tuple(
    _CHANGE_KINDS[EventKind(kind)] if kind else Change.KIND_UNSPECIFIED for kind in _KINDS
)
"""The kind of change that is sent to clients, by the kind of the event."""


@dataclass(frozen=True, slots=True)
class Exact:
    key: bytes

    def covers(self, key: bytes) -> bool:
        return key == self.key


@dataclass(frozen=True, slots=True)
class Prefix:
    prefix: bytes

    def covers(self, key: bytes) -> bool:
        return key.startswith(self.prefix)


@dataclass(frozen=True, slots=True)
class Range:
    start: bytes
    end: bytes | None
    """Excluded. None means no end."""

    def covers(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)


type Selection = Exact | Prefix | Range


def selection_of(begin: BeginWatch) -> Selection:
    """The keys that the request selects. All keys if it does not restrict them."""
    match begin.WhichOneof("selection"):
        case "key":
            return Exact(begin.key)
        case "prefix":
            return Prefix(begin.prefix)
        case "range":
            return Range(begin.range.start, begin.range.end or None)
        case None:
            return Prefix(b"")
        case unexpected:
            assert_never(unexpected)


def kinds_of(begin: BeginWatch) -> tuple[bool, ...]:
    """Whether the request selects an event, by the kind of the event."""
    return _kinds(
        puts=not begin.no_puts, deletes=not begin.no_deletes, expiries=not begin.no_expiries
    )


@cache  # Watches with the same options share a tuple.
def _kinds(*, puts: bool, deletes: bool, expiries: bool) -> tuple[bool, ...]:
    wanted = {Change.PUT: puts, Change.DELETE: deletes, Change.EXPIRE: expiries}
    return tuple(wanted.get(kind, False) for kind in CHANGE_KINDS)


class Index[T]:
    """Finds items by a key that they select. Items with the same selection form a group."""

    def __init__(self) -> None:
        self._exact: dict[bytes, dict[T, None]] = {}
        self._prefixes: dict[int, dict[bytes, dict[T, None]]] = {}
        """The groups that select a prefix: by its length, the shortest first, then by prefix."""
        self._ranges: dict[tuple[bytes, bytes | None], dict[T, None]] = {}

    def add(self, selection: Selection, item: T) -> None:
        match selection:
            case Exact(key):
                self._exact.setdefault(key, {})[item] = None
            case Prefix(prefix):
                by_prefix = self._prefixes.get(len(prefix))
                if by_prefix is None:
                    by_prefix = self._prefixes[len(prefix)] = {}
                    self._prefixes = dict(sorted(self._prefixes.items()))
                by_prefix.setdefault(prefix, {})[item] = None
            case Range(start, end):
                self._ranges.setdefault((start, end), {})[item] = None

    def discard(self, selection: Selection, item: T) -> None:
        match selection:
            case Exact(key):
                _discard(self._exact, key, item)
            case Prefix(prefix):
                by_prefix = self._prefixes.get(len(prefix))
                if by_prefix is None:
                    return
                _discard(by_prefix, prefix, item)
                if not by_prefix:
                    del self._prefixes[len(prefix)]
            case Range(start, end):
                _discard(self._ranges, (start, end), item)

    def groups(self, key: bytes) -> list[Iterable[T]]:
        """The groups of items that select the key. Each item is in one group."""
        found: list[Iterable[T]] = []
        group = self._exact.get(key)
        if group is not None:
            found.append(group)
        for length, by_prefix in self._prefixes.items():
            if length > len(key):
                break
            group = by_prefix.get(key[:length])
            if group is not None:
                found.append(group)
        for (start, end), group in self._ranges.items():
            if start <= key and (end is None or key < end):
                found.append(group)
        return found

    def unseen(self, key: bytes, kind: EventKind, seen: set[tuple[int, EventKind]]) -> list[T]:
        """The items that select the key, except for groups that an event of this kind has found.

        `seen` collects these groups for one revision. Otherwise, its cost would be the number of
        its events times the number of watches.
        """
        found: list[T] = []
        for group in self.groups(key):
            if (id(group), kind) not in seen:
                seen.add((id(group), kind))
                found += group
        return found


def _discard[KeyT, T](groups: dict[KeyT, dict[T, None]], key: KeyT, item: T) -> None:
    group = groups.get(key)
    if group is not None:
        group.pop(item, None)
        if not group:
            del groups[key]
