"""Temporary queues, which receive broadcasts, the replies of workers, and events.

    PREFIX:message:exchange:EXCHANGE   the last message of a fanout exchange, for all its listeners
    PREFIX:message:queue:QUEUE         the last message for one listener

A listener watches such a key. It gets each message after its binding once and in order, also
through a failover. The binding of a single listener expires unless the listener renews it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from kvorum.errors import Closed
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.celery.routing import LISTENER_SECONDS, Binding
from kvorum.kv import KV

_PAUSE_SECONDS: Final = 0.5


@dataclass(slots=True)
class Listener:
    """A temporary queue of one connection."""

    since: dict[str, int] = field(default_factory=dict)
    """For each key with messages, the revision of the last one that was received."""
    bindings: dict[str, Binding] = field(default_factory=dict)
    """The bindings that expire, by their keys."""

    async def listen(self, kv: KV, receive: Callable[[str], None]) -> None:
        """Receive messages until the task is cancelled. Raises `Compacted` if some were lost."""
        try:
            async with asyncio.TaskGroup() as group:
                for key in list(self.since):
                    group.create_task(self._follow(kv, key, receive))
                if self.bindings:
                    group.create_task(self._renew(kv))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _follow(self, kv: KV, key: str, receive: Callable[[str], None]) -> None:
        while True:
            try:
                async with kv.watch(key=key, since=self.since[key], type="text") as watch:
                    async for change in watch:
                        self.since[key] = change.revision
                        if change.entry is not None:
                            receive(change.entry.value)
            except Closed:  # The store waits for the end of this task.
                raise
            except STORE_IS_AWAY:
                await asyncio.sleep(_PAUSE_SECONDS)

    async def _renew(self, kv: KV) -> None:
        while True:
            await asyncio.sleep(LISTENER_SECONDS / 4)
            for key, binding in list(self.bindings.items()):
                with suppress(*STORE_IS_AWAY):
                    await kv.put(key, binding, ttl=LISTENER_SECONDS, type=Binding)
