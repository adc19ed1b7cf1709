"""Tracks when the delayed jobs that a waiting worker knows of become due.

A watch can report the end of a delay late: see shared/late_expiry.py.
"""

import heapq
import math
from collections.abc import Sequence
from datetime import datetime, timedelta

from kvorum.entry import Entry
from kvorum.kv import KV
from kvorum.patterns.queue.layout import QueueKeys
from kvorum.patterns.shared.late_expiry import read_time
from kvorum.watching import Changes


class Delays:
    """The holds of delayed jobs whose end one watch has not reported yet."""

    def __init__(self, queue_keys: QueueKeys) -> None:
        self._prefixes = f"{queue_keys.holds}later:", f"{queue_keys.grouped.holds}later:"
        self._holds: set[str] = set()
        self._reads: list[tuple[float, str]] = []
        """A heap with a time for each hold. It may still have holds that have ended."""

    async def add_listed(self, kv: KV, holds: Sequence[Entry[None]]) -> None:
        """Add the holds that a list has returned.

        The time of the list is only that of the last write, so the current time of the store is
        derived from the remaining TTL of the first hold.
        """
        if holds and (expires_at := holds[0].expires_at):
            now = expires_at - timedelta(seconds=await kv.ttl(holds[0].key) or 0)
            for hold in holds:
                self._add(hold, now)

    def apply(self, changes: Changes[None]) -> None:
        for change in changes:
            if change.entry is None:
                self._holds.discard(change.key)
            elif change.key.startswith(self._prefixes):
                self._add(change.entry, changes.at)

    def next_read(self) -> float:
        """When the worker must read the places, on the event loop's clock."""
        while self._reads and self._reads[0][1] not in self._holds:
            heapq.heappop(self._reads)
        return self._reads[0][0] if self._reads else math.inf

    def _add(self, hold: Entry[None], now: datetime) -> None:
        if (read_at := read_time([hold], now)) is not None:
            self._holds.add(hold.key)
            heapq.heappush(self._reads, (read_at, hold.key))
