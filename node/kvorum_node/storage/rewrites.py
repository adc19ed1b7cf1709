"""Decides when a node rewrites the files of its states. `SpaceMonitor` carries this out.

RocksDB does not know that a large value is garbage until a compaction brings the value and its
tombstone together. Only a *rewrite* of a whole state finds all garbage. After each measurement of
the disk, the first matching row decides:

    situation                                       action
    ----------------------------------------------  -----------------------------------------
    no alarm, and growth has used half of the room  EARLY: rewrite all states
    no alarm, and no state exceeds its quota        NOTHING
    the pause after the last rewrite lasts          PAUSE
    the node has an alarm                           FOR_ALARM: rewrite all states, then pause
    otherwise                                       FOR_QUOTA: rewrite these states, then pause

Garbage alone must not cause an alarm. The early rewrite therefore begins when the states have grown
by as much as the disk still has room for. The other half of the room remains for the rewrite, and
for the writes in the meantime. It needs no pause, because only further growth causes the next one.

A pause only prevents useless rewrites of a store that stays full. EARLY and NOTHING end it, because
writes have resumed, and would fill the disk again.

A backup, a snapshot for a follower and a verification *hold* the files that a state has at their
start (`Engine.hold_files`). The copy of a held file frees nothing, and needs space until the hold
ends. The rewrite of a state therefore waits, also between two steps, while too much of it is held:

    action                   the held data that it may copy
    -----------------------  ----------------------------------------------------------------
    EARLY                    none: the growth may be live data, and writes may need the space
    FOR_ALARM and FOR_QUOTA  all, if that fits into the room: quotas do not count held files

A negligible remainder of held data stops no rewrite (`must_wait`). After a snapshot has failed, the
next one waits for the rewrite of its state (`SpaceMonitor.finish_rewrite`).

This module reads no disk and no clock.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from kvorum.limits import MIB

STEP_BYTES: Final = 128 * MIB
"""The space for the temporary files of one step of a rewrite: new tables, and copies of some blob
files. A rewrite cannot begin without this space, so the schedule does not let garbage fill it."""
NEGLIGIBLE_SHARE: Final = 0.01
"""The waste that a rewrite accepts: garbage as a share of the blob files, and copies of held data
as a share of the garbage."""
MIN_GROWTH_SHARE: Final = 0.125
"""An early rewrite needs a measured growth by this share of the space above the minimum. On a
nearly full disk, each start and each small write would otherwise cause one."""
UNKNOWN_GROWTH_BYTES: Final = 1024 * MIB
"""A node assumes that its states have grown by this size before its start. Its first rewrite then
has room for a copy of the largest blob file of version 0.9.0."""
RECLAIM_SECONDS: Final = 10.0
"""The minimum pause before files are rewritten again during the same alarm."""
RECLAIM_PAUSES: Final = 4.0
"""The pause is also at least this many times as long as the last rewrite took, which then needs at
most a fifth of the time."""


class Action(Enum):
    NOTHING = auto()
    PAUSE = auto()
    EARLY = auto()
    FOR_ALARM = auto()
    FOR_QUOTA = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """All that the schedule depends on."""

    free_bytes: int | None
    """None for a store in memory, and before the first measurement."""
    min_free_bytes: int
    state_bytes: int
    """The size of all states."""
    growth_bytes: int = 0
    """How much they exceed their smallest size since the start, or since the last early rewrite."""
    has_rewritten: bool = False
    """Whether there was an early rewrite since the start."""
    has_alarm: bool = False
    exceeds_quota: bool = False
    """Whether a state exceeds the quota of its namespace."""
    is_pausing: bool = False


@dataclass(frozen=True, slots=True)
class Plan:
    action: Action
    """What begins now, unless a rewrite is running."""
    kept_bytes: int
    """The free space that a rewrite must leave."""
    copy_bytes: int
    """The room for copies of held files. It never includes the reserve: the copies can stay for
    hours, and would prolong an alarm, or use up the headroom."""

    def max_held_bytes(self, *, is_early: bool) -> int:
        """The rewrite of a state waits while more of its data is held, unless it is negligible."""
        return 0 if is_early else self.copy_bytes


def plan(now: Situation) -> Plan:
    """Apply the table of this module."""
    kept = now.min_free_bytes
    if now.has_alarm:  # A rewrite must not start an alarm, but it may use the reserve to end one.
        kept = min(kept, now.free_bytes or 0) // 2
    if not now.has_alarm and _has_used_half_of_room(now):
        action = Action.EARLY
    elif not now.has_alarm and not now.exceeds_quota:
        action = Action.NOTHING
    elif now.is_pausing:
        action = Action.PAUSE
    else:
        action = Action.FOR_ALARM if now.has_alarm else Action.FOR_QUOTA
    return Plan(action, kept, max(_room(now), 0))


def must_wait(held_bytes: int, max_held_bytes: int, garbage_bytes: int) -> bool:
    """Whether a rewrite waits for the end of a hold.

    `garbage_bytes` is the known garbage of the files that are not held. One small table must not
    keep the rewrite from freeing it.
    """
    return held_bytes > max(max_held_bytes, min(NEGLIGIBLE_SHARE * garbage_bytes, STEP_BYTES))


def room_bytes(free_bytes: int, kept_bytes: int, step_bytes: int) -> int:
    """The *room*: the free space that is neither kept, nor needed for the files of one step.

    It is negative if the step does not fit.
    """
    return free_bytes - kept_bytes - step_bytes


def pause_seconds(rewrite_seconds: float) -> float:
    """The pause after FOR_ALARM and FOR_QUOTA."""
    return max(RECLAIM_SECONDS, RECLAIM_PAUSES * rewrite_seconds)


def _room(now: Situation) -> int:
    return room_bytes(now.free_bytes or 0, now.min_free_bytes, min(now.state_bytes, STEP_BYTES))


def _has_used_half_of_room(now: Situation) -> bool:
    if now.free_bytes is None:
        return False
    unknown_growth = 0 if now.has_rewritten else UNKNOWN_GROWTH_BYTES
    possible_garbage = min(now.state_bytes, now.growth_bytes + unknown_growth)
    least_growth = MIN_GROWTH_SHARE * (now.free_bytes - now.min_free_bytes)
    return possible_garbage > _room(now) and now.growth_bytes > least_growth
