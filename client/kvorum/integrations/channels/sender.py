"""Writes the messages of a channel layer, and the changes of its groups."""

import asyncio
from collections.abc import Collection
from itertools import batched
from typing import Final

from kvorum import limits
from kvorum.integrations.channels.layout import REGISTRATION_SECONDS, Layout, Letter, process_of
from kvorum.integrations.channels.queues import Queues
from kvorum.kv import KV

_TRANSACTION_BYTES: Final = 4 * limits.MIB
"""A message for many processes needs several transactions if its copies are larger than this."""


class Sender:
    """All methods run in the event loop of the store."""

    def __init__(
        self, layout: Layout, queues: Queues, *, expiry: float, group_expiry: float, timeout: float
    ) -> None:
        self._layout, self._queues = layout, queues
        self._expiry, self._group_expiry, self._timeout = expiry, group_expiry, timeout

    async def send(self, kv: KV, channel: str, message: bytes) -> bool:
        """Return False if the channel is known to be full."""
        if (process := process_of(channel)) is None:
            return await self._queues.add(kv, channel, message)
        await self._post(kv, [process], Letter("send", channel, message=message))
        return True

    async def group_send(self, kv: KV, group: str, message: bytes) -> None:
        """A group without members costs one read, and no write."""
        prefix = self._layout.members(group)
        members = [key.removeprefix(prefix) for key in await self._keys(kv, prefix)]
        processes = [member[1:] for member in members if member.startswith("!")]
        await self._post(kv, processes, Letter("group_send", group=group, message=message))
        if named := [member for member in members if not member.startswith("!")]:
            await asyncio.gather(*(self._queues.add(kv, one, message) for one in named))

    async def group_add(self, kv: KV, group: str, channel: str) -> None:
        change = kv.atomic()
        if (process := process_of(channel)) is None:
            key = self._layout.members(group) + channel
            change.put(key, b"", ttl=self._group_expiry, type="bytes")
        else:
            key = self._layout.registration(group, process)
            letter = Letter("group_add", channel, group).encode()
            change.put(key, b"", ttl=REGISTRATION_SECONDS, type="bytes")
            change.put(self._layout.mailbox(process), letter, ttl=self._expiry, type="bytes")
        await change.commit(timeout=self._timeout)

    async def group_discard(self, kv: KV, group: str, channel: str) -> None:
        if (process := process_of(channel)) is None:
            await kv.delete(self._layout.members(group) + channel, timeout=self._timeout)
        else:
            await self._post(kv, [process], Letter("group_discard", channel, group))

    async def flush(self, kv: KV) -> int:
        """Delete all keys, and tell their processes. Return a revision after this change."""
        root = self._layout.root
        found = map(self._layout.process_in, await self._keys(kv, root))
        await self._post(kv, {process for process in found if process}, Letter("flush"))
        while True:
            change = kv.atomic().delete_range(root, limit=limits.MAX_RANGE_RECORDS)
            if not (result := await change.commit(timeout=self._timeout)).results[0]:
                return result.revision

    async def _keys(self, kv: KV, prefix: str) -> list[str]:
        return [entry.key for entry in await kv.list(prefix, keys_only=True, timeout=self._timeout)]

    async def _post(self, kv: KV, processes: Collection[str], letter: Letter) -> None:
        data = letter.encode()
        size = max(1, min(_TRANSACTION_BYTES // len(data), limits.MAX_TRANSACTION_OPERATIONS))
        for batch in batched(processes, size, strict=False):
            change = kv.atomic()
            if letter.kind in ("group_discard", "flush"):  # These must also work in a full store.
                change.use_headroom()
            for process in batch:
                change.put(self._layout.mailbox(process), data, ttl=self._expiry, type="bytes")
            await change.commit(timeout=self._timeout)
