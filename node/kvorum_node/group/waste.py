"""Lets the history of a group give way, so that only live data can fill a store.

*Waste* is the part of a state that can be freed without a client: the history, and the garbage that
deleted history leaves in the files. Quotas do not count it (requests/shortage.py).

Rules:

- The history may be as large as the space that remains. The leader deletes the oldest part of a
  larger one with ordinary compactions (housekeeping.py).
- A history of at most SMALL_BYTES stays until a limit is really reached.
- Running watches, scans and transactions keep SHORT_MS. If the writes of this time alone take half
  of all space, they keep only SHORTEST_MS.
- A history that an operator has set is *binding*. It never gives way, and it is no waste.
- Each node that is close to a limit rewrites its files as soon as they have enough garbage.

The sizes are estimates without compression, which a rewrite corrects. History from before the start
of the node has no known size, and neither has a large value. Such history gives way when hardly any
space remains.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from kvorum.limits import MIB
from kvorum_node.group.group import Group
from kvorum_node.listeners import Listeners
from kvorum_node.storage.engine import Engine

SHORT_MS: Final = 30_000
"""A watch needs this history to continue at another node. It waits 15 s for a frozen one."""
SHORTEST_MS: Final = 1_000
SMALL_BYTES: Final = MIB
"""So much of the history stays even if other files have left no space on a disk."""

GARBAGE_SHARE: Final = 16
"""A rewrite needs garbage of this fraction of the state. The history leaves room for it."""
MIN_PAUSE_SECONDS: Final = 0.2
"""The pause after a rewrite is as long as the rewrite, and at least this long."""


class Limits(Protocol):
    """How many bytes the state may grow until it is close to a limit. None: without a limit."""

    def own_spare_bytes(self) -> int | None: ...
    def least_spare_bytes(self) -> int | None:
        """The same for all members that receive entries."""

    def has_reached_limit(self) -> bool:
        """Whether the state with its waste fills the quota, or such a member has an alarm."""


class Waste:
    """The waste of one replica."""

    def __init__(self, group: Group, limits: Limits) -> None:
        self.is_history_binding = False
        self._group = group
        self._limits = limits
        self._history = group.machine.recent_history
        self._reclaimed_bytes = 0
        """The part of `HistorySize.freed_bytes` that is no longer in the files."""
        self._has_files = False
        self._rewrite_is_due = Listeners()

    def size_bytes(self) -> int:
        history = 0 if self.is_history_binding else self._group.machine.recent_history.history_bytes
        return history + self._garbage_bytes()

    def oldest_affordable_revision(self) -> int:
        """The history before this revision must give way. 0 if there is enough space."""
        if self.is_history_binding or (spare := self._limits.least_spare_bytes()) is None:
            return 0
        machine, now_ms = self._group.machine, self._group.now_ms()
        history, size = machine.recent_history, self._group.state.engine.data_bytes()
        room = spare - size // GARBAGE_SHARE
        revision = history.revision_leaving(max(room, SMALL_BYTES), keep_after_ms=now_ms - SHORT_MS)
        if room <= 0:
            short = machine.revision_at(now_ms - SHORT_MS)
            uncertain = min(short, history.last_uncertain_revision(machine.revision))
            revision = short if self._limits.has_reached_limit() else max(revision, uncertain)
        half = max(room, (size + spare) // 2, SMALL_BYTES)
        return max(revision, history.revision_leaving(half, keep_after_ms=now_ms - SHORTEST_MS))

    def review(self) -> None:
        """Start a rewrite if one is due. Call this regularly."""
        if not (garbage := self._garbage_bytes()):
            return
        spare, size = self._limits.own_spare_bytes(), self._group.state.engine.data_bytes()
        self._reclaimed_bytes += max(garbage - size, 0)  # RocksDB also frees garbage by itself.
        if spare is not None and spare <= 0 and garbage * GARBAGE_SHARE >= size:
            self._rewrite_is_due.notify()

    async def rewrite_files(self, reclaim: Callable[[Engine], Awaitable[bool]]) -> None:
        """Run the rewrites until this is cancelled. `reclaim` returns False if it has to wait."""
        self._has_files, now = True, asyncio.get_running_loop().time
        while True:
            await self._rewrite_is_due.wait()
            began, history, freed = now(), self._history, self._history.freed_bytes
            if await reclaim(self._group.state.engine) and history is self._history:
                self._reclaimed_bytes = max(self._reclaimed_bytes, freed)
            await asyncio.sleep(max(now() - began, MIN_PAUSE_SECONDS))

    def _garbage_bytes(self) -> int:
        if self._history is not self._group.machine.recent_history:  # a snapshot was installed
            self._history, self._reclaimed_bytes = self._group.machine.recent_history, 0
        return self._history.freed_bytes - self._reclaimed_bytes if self._has_files else 0
