"""Log compaction: decides how many old entries to delete from each log.

The limits apply to the logs of all groups together. A group may always use an equal share of them,
and also the room that the other groups do not use. One busy group among many quiet ones can
therefore have a long log.

A compaction keeps the newer half of a log, although the state contains its effects: a follower that
needs a deleted entry must receive the whole state instead. For the same reason, a log may exceed
its limits while a follower needs its beginning:

    any active follower                          up to _OVERRUN_FACTOR times the limits
    a follower that advances with a snapshot,    until the entries that it needs are larger than the
    or with the log after it (catch_up.py)       state, because a new snapshot is then cheaper

Rules:
- The excess of all logs takes at most half of the disk space that the node has left for writes. The
  other half is for the writes and the temporary files until the next measurement and compaction.
- The number of entries stays bounded, because each one needs memory.
- The entries that are kept for a snapshot do not reduce the room of the other groups.
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from kvorum_node.group.catch_up import CHECK_FOLLOWER, PATIENCE_SECONDS, Cause, Obstacle
from kvorum_node.group.group import Group
from kvorum_node.raft.types import Index

_OVERRUN_FACTOR: Final = 4
"""A log may exceed its limits by this factor while a follower still needs its beginning."""

_ENTRIES_FACTOR: Final = 16
"""For snapshots, all logs together may have this multiple of the limit for entries."""


class LogSize(NamedTuple):
    size_bytes: int
    entries: int


class Cut(NamedTuple):
    group: Group
    through: Index
    """The last entry to delete."""
    obstacle: Obstacle | None
    """Why the entries are deleted even if a follower needs them. None if no follower does."""


class _Totals(NamedTuple):
    """The logs of all groups."""

    limit: LogSize
    size: LogSize
    spare_bytes: int | None


def next_cut(
    groups: Collection[Group],
    limit: LogSize,
    spare_bytes: Callable[[], int | None],
    now: Callable[[], float],
) -> Cut | None:
    """Return the compaction that is due, or None.

    Args:
        spare_bytes: how much the store may grow until the node refuses writes. None: no limit.
        now: the clock of the event loop.
    """
    total_bytes = total_entries = 0
    for group in groups:
        total_bytes += group.log.log_bytes()
        total_entries += group.log.entry_count()
    if total_bytes <= limit.size_bytes and total_entries <= limit.entries:
        return None
    totals = _Totals(limit, LogSize(total_bytes, total_entries), spare_bytes())
    share = LogSize(limit.size_bytes // len(groups), limit.entries // len(groups))
    kept_bytes = kept_entries = 0
    for group in groups:
        if group.catch_ups.followers:
            kept_bytes += max(0, group.log.log_bytes() - share.size_bytes)
            kept_entries += max(0, group.log.entry_count() - share.entries)
    for group in groups:
        unused_bytes, unused_entries = limit.size_bytes - total_bytes, limit.entries - total_entries
        if not group.catch_ups.followers:
            unused_bytes, unused_entries = unused_bytes + kept_bytes, unused_entries + kept_entries
        room = LogSize(
            max(unused_bytes + group.log.log_bytes(), share.size_bytes),
            max(unused_entries + group.log.entry_count(), share.entries),
        )
        if group.log.exceeds(*room) and (cut := _cut(group, room, totals, now())) is not None:
            return cut
    return None


def _cut(group: Group, room: LogSize, totals: _Totals, now: float) -> Cut | None:
    """The compaction of a log that exceeds its room; None to delete nothing."""
    log, wanted = group.log, Index(0)
    if log.log_bytes() > room.size_bytes:
        wanted = log.index_at_bytes(log.log_bytes() - room.size_bytes // 2)
    if log.entry_count() > room.entries:
        wanted = max(wanted, Index(log.last_index() - room.entries // 2))
    kept_after, obstacle = _kept_after(group, room, now)
    through = Index(min(wanted, group.machine.applied, kept_after))
    if _lack_of_room(group, room, totals, Index(0)) is not None:
        # The entries that a follower has already received are deleted first.
        if (lack := _lack_of_room(group, room, totals, through)) is None:
            return Cut(group, through, obstacle)
        through, obstacle = min(wanted, group.machine.applied), lack
    # Each compaction costs a flush of the state, so it must delete at least half of the surplus.
    worthwhile = (through + 1 - log.first_index()) * 2 >= wanted + 1 - log.first_index()
    return Cut(group, through, obstacle) if worthwhile else None


def _kept_after(group: Group, room: LogSize, now: float) -> tuple[Index, Obstacle | None]:
    """The index after which followers need the log, and why one of them is not considered."""
    may_overrun, state_bytes = _may_overrun(group, room), group.catch_ups.state_bytes
    kept_after, obstacle = group.needed_after() if may_overrun else group.machine.applied, None
    for _, catch_up, after in group.catch_ups.needs():
        if catch_up.idle_seconds(now) >= PATIENCE_SECONDS:
            why = f"it has made no progress for {PATIENCE_SECONDS:g} s"
            obstacle = _given_up(why, CHECK_FOLLOWER)
        elif not may_overrun and (needed_bytes := group.log.bytes_after(after)) > state_bytes:
            obstacle = _given_up(
                f"this log has {needed_bytes:,} bytes, and a new snapshot only {state_bytes:,}",
                "Clients write faster than it receives. Raise snapshot_rate_bytes, check its"
                " network and its disk, or write less",
            )
        else:
            kept_after = min(kept_after, after)
    return kept_after, obstacle


def _may_overrun(group: Group, room: LogSize) -> bool:
    return not group.log.exceeds(*(_OVERRUN_FACTOR * bound for bound in room))


def _lack_of_room(group: Group, room: LogSize, totals: _Totals, through: Index) -> Obstacle | None:
    """Why the logs are too large for the node, even if this one is cut through the index."""
    log, (limit, size, spare_bytes) = group.log, totals
    freed_bytes = log.log_bytes() - log.bytes_after(through)
    excess_bytes = size.size_bytes - freed_bytes - limit.size_bytes
    if spare_bytes is not None and excess_bytes > max(spare_bytes, 0):
        return _given_up(
            f"the log exceeds log_max_bytes by {excess_bytes:,} bytes, and the leader has only"
            f" {max(spare_bytes, 0):,} bytes left for writes",
            "Give the leader more disk space or a higher quota_bytes, raise snapshot_rate_bytes,"
            " or write less",
        )
    entries = size.entries - max(0, through + 1 - log.first_index())
    if entries > _ENTRIES_FACTOR * limit.entries and not _may_overrun(group, room):
        return _given_up(
            f"the log has {entries:,} entries, more than {_ENTRIES_FACTOR} times log_max_entries",
            "Raise log_max_entries or snapshot_rate_bytes, or write less",
        )
    return None


def _given_up(why: str, remedy: str) -> Obstacle:
    reason = f"the leader has deleted the log that follows its snapshot, because {why}"
    return Obstacle(Cause.LOG_GIVEN_UP, reason, remedy)
