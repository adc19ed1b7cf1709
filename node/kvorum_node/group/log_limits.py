"""Log compaction: decides how many old entries to delete from each log.

The limits apply to the logs of all groups together. A group may always use an equal share of them,
and also the room that the other groups do not use. One busy group among many quiet ones can
therefore have a long log.
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from kvorum_node.group.group import Group
from kvorum_node.raft.types import Index

_OVERRUN_FACTOR: Final = 4
"""A log may exceed its limits by this factor while a follower still needs its beginning."""


class LogSize(NamedTuple):
    size_bytes: int
    entries: int


def next_cut(
    groups: Collection[Group], limit: LogSize, needed_after: Callable[[Group], Index]
) -> tuple[Group, Index] | None:
    """Return a group and the last entry to delete from its log, or None if no compaction is due.

    Args:
        needed_after: the log after this index is needed by followers that receive a snapshot.
    """
    total_bytes = total_entries = 0
    for group in groups:
        total_bytes += group.log.log_bytes()
        total_entries += group.log.entry_count()
    if total_bytes <= limit.size_bytes and total_entries <= limit.entries:
        return None
    for group in groups:
        size = LogSize(group.log.log_bytes(), group.log.entry_count())
        room = LogSize(
            max(limit.size_bytes - total_bytes + size.size_bytes, limit.size_bytes // len(groups)),
            max(limit.entries - total_entries + size.entries, limit.entries // len(groups)),
        )
        if group.log.exceeds(*room):
            through = _cut_through(group, size, room, needed_after)
            if through is not None:
                return group, through
    return None


def _cut_through(
    group: Group, size: LogSize, room: LogSize, needed_after: Callable[[Group], Index]
) -> Index | None:
    """The last entry to delete from a log that exceeds its room; None to delete nothing.

    The newer half remains, although the state contains its effects: a follower that needs a deleted
    entry must receive the whole state instead. For the same reason, entries remain while a follower
    is catching up. Otherwise, a follower that has just received a snapshot would immediately need
    another one. But a slow follower must not fill the disk, so there is a second, higher limit.
    """
    log, wanted = group.log, Index(0)
    if size.size_bytes > room.size_bytes:
        wanted = log.index_at_bytes(size.size_bytes - room.size_bytes // 2)
    if size.entries > room.entries:
        wanted = max(wanted, Index(log.last_index() - room.entries // 2))
    through = min(wanted, group.machine.applied)
    if not log.exceeds(*(_OVERRUN_FACTOR * bound for bound in room)):
        through = min(through, needed_after(group), group.needed_after())
    # Each compaction costs a flush of the state, so it must delete at least half of the surplus.
    worthwhile = (through + 1 - log.first_index()) * 2 >= wanted + 1 - log.first_index()
    return through if worthwhile else None
