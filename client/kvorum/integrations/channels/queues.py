"""Named channels, such as those of `manage.py runworker`. Any number of processes may read one.

A message waits in the store until it expires. The reader that deletes it gets it, so no message is
received twice.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from secrets import token_hex
from typing import Final

from kvorum.entry import Entry
from kvorum.errors import Closed, Compacted, Conflict
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.channels.layout import Layout
from kvorum.kv import KV

_RETRY_SECONDS: Final = 1.0


class Queues:
    """All methods run in the event loop of the store."""

    def __init__(
        self, layout: Layout, capacity: Callable[[str], int], expiry: float, timeout: float
    ) -> None:
        self._layout, self._capacity = layout, capacity
        self._expiry, self._timeout = expiry, timeout
        self._last_ns = 0
        """The time in the last ID. It always rises, so a sender's messages keep their order."""

    async def add(self, kv: KV, channel: str, message: bytes) -> bool:
        """Return False if the channel is full."""
        prefix, self._last_ns = self._layout.queue(channel), max(time.time_ns(), self._last_ns + 1)
        key = f"{prefix}{self._last_ns:020d}-{token_hex(8)}"
        change = kv.atomic().check_range(prefix, exists=True, fewer_than=self._capacity(channel))
        change.put(key, message, ttl=self._expiry, type="bytes")
        try:
            await change.commit(timeout=self._timeout)
        except Conflict:
            return False
        return True

    async def wait(self, kv: KV, channel: str) -> Entry[bytes]:
        """Return the oldest message without taking it. This also waits through an outage."""
        prefix = self._layout.queue(channel)
        while True:
            try:
                page = await kv.list(prefix, limit=1, type="bytes")
                for entry in page:
                    return entry
                puts = kv.watch(
                    prefix, since=page.revision, keys_only=True, deletes=False, expiries=False
                )
                with suppress(Compacted):
                    async with puts:
                        await anext(puts)
            except Closed:
                raise
            except STORE_IS_AWAY:
                await asyncio.sleep(_RETRY_SECONDS)

    async def take(self, kv: KV, entry: Entry[bytes]) -> bytes | None:
        """Return the message. None if another reader may have it."""
        try:
            return entry.value if await kv.delete(entry.key) else None
        except Closed:
            raise
        except STORE_IS_AWAY:
            await asyncio.sleep(_RETRY_SECONDS)
            return None
