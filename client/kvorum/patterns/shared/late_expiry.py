"""When a pattern that watches records must read them, because they may have expired.

A watch reports an expiry when the store deletes the record. That can be minutes late if many other
records have expired before. A read is always exact.
"""

import asyncio
from collections.abc import Iterable
from datetime import datetime
from typing import Any, Final

from kvorum.entry import Entry
from kvorum.watching import Change, Watch

GRACE_SECONDS: Final = 0.5
"""A watch normally reports an expiry within this time, which saves the read."""


def read_time_after(ttl_seconds: float) -> float:
    """When to read a record with this remaining TTL, on the event loop's clock."""
    return asyncio.get_running_loop().time() + max(ttl_seconds, 0) + GRACE_SECONDS


def read_time(entries: Iterable[Entry[Any]], now: datetime) -> float | None:
    """Like `read_time_after`, for the entry that expires first. `now` is the store's time."""
    first = min((entry.expires_at for entry in entries if entry.expires_at), default=None)
    return None if first is None else read_time_after((first - now).total_seconds())


async def next_change(watch: Watch[None], until: float | None) -> Change[None] | None:
    """Wait for a change. Returns None at the time `until` of the event loop's clock."""
    waiting = asyncio.timeout_at(until)
    try:
        async with waiting:
            return await anext(watch)
    except TimeoutError:
        if not waiting.expired():
            raise
        return None
