"""Writes the messages of a channel layer, and the changes of its groups.

`group_send` reads the members of the group, and then writes to their mailboxes. For a busy group,
it saves the read: its transaction checks that the members are still those of the last message.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from itertools import batched
from time import monotonic
from typing import Final

from kvorum import limits
from kvorum.atomic import Atomic
from kvorum.errors import Conflict
from kvorum.integrations.channels.layout import REGISTRATION_SECONDS, Layout, Letter, process_of
from kvorum.integrations.channels.queues import Queues
from kvorum.kv import KV

_TRANSACTION_BYTES: Final = 4 * limits.MIB
"""A message for many processes needs several transactions if its copies are larger than this."""
_MAX_PROCESSES: Final = limits.MAX_TRANSACTION_OPERATIONS // 4
"""For one transaction, which has a put and a check for each of them."""
REMEMBER_SECONDS: Final = 10.0
"""The members of all groups are forgotten after this time, because a failed check costs a write."""


class Sender:
    """All methods run in the event loop of the store."""

    def __init__(
        self, layout: Layout, queues: Queues, *, expiry: float, group_expiry: float, timeout: float
    ) -> None:
        self._layout, self._queues = layout, queues
        self._expiry, self._group_expiry, self._timeout = expiry, group_expiry, timeout
        self._members: dict[str, list[str]] = {}
        """The keys of the members, for the groups that have had a message since `_cleared_at`."""
        self._cleared_at = monotonic()

    async def send(self, kv: KV, channel: str, message: bytes) -> bool:
        """Return False if the channel is known to be full."""
        if (process := process_of(channel)) is None:
            return await self._queues.add(kv, channel, message)
        await self._post(kv, [process], Letter("send", channel, message=message).encode())
        return True

    async def group_send(self, kv: KV, group: str, message: bytes) -> None:
        """A group without members costs one read, and no write."""
        prefix = self._layout.members(group)
        data = Letter("group_send", group=group, message=message).encode()
        if (now := monotonic()) >= self._cleared_at + REMEMBER_SECONDS:
            self._members, self._cleared_at = {}, now
        keys = self._members.get(group)
        if not (keys and await self._post_if_members(kv, prefix, keys, data)):
            self._members[group] = keys = await self._keys(kv, prefix)
            await self._post(kv, self._layout.processes_in(keys), data)
        members = (key.removeprefix(prefix) for key in keys)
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
            letter = Letter("group_discard", channel, group)
            await self._post(kv, [process], letter.encode(), withdraws=True)

    async def flush(self, kv: KV) -> int:
        """Delete all keys, and tell their processes. Return a revision after this change."""
        root = self._layout.root
        processes = self._layout.processes_in(await self._keys(kv, root))
        await self._post(kv, processes, Letter("flush").encode(), withdraws=True)
        while True:
            change = kv.atomic().delete_range(root, limit=limits.MAX_RANGE_RECORDS)
            if not (result := await change.commit(timeout=self._timeout)).results[0]:
                return result.revision

    async def _keys(self, kv: KV, prefix: str) -> list[str]:
        return [entry.key for entry in await kv.list(prefix, keys_only=True, timeout=self._timeout)]

    async def _post(
        self, kv: KV, processes: Collection[str], data: bytes, *, withdraws: bool = False
    ) -> None:
        """A letter that `withdraws` something is also accepted by a full store."""
        for batch in batched(processes, _copies_of(data), strict=False):
            await self._commit(
                kv.atomic().use_headroom() if withdraws else kv.atomic(), batch, data
            )

    async def _post_if_members(self, kv: KV, prefix: str, keys: list[str], data: bytes) -> bool:
        """Return False, and write nothing, unless these keys are exactly those of the group."""
        if len(keys) <= _copies_of(data):
            change = kv.atomic().check_range(prefix, exists=True, fewer_than=len(keys) + 1)
            for key in keys:
                change.check(key, exists=True)
            with suppress(Conflict):
                await self._commit(change, self._layout.processes_in(keys), data)
                return True
        return False

    async def _commit(self, change: Atomic, processes: Collection[str], data: bytes) -> None:
        for process in processes:
            change.put(self._layout.mailbox(process), data, ttl=self._expiry, type="bytes")
        await change.commit(timeout=self._timeout)


def _copies_of(data: bytes) -> int:
    """Return for how many processes one transaction has room."""
    return max(1, min(_TRANSACTION_BYTES // len(data), _MAX_PROCESSES))
