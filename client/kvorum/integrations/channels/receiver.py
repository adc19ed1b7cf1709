"""Watches the mailbox of this process, and keeps its groups registered in the store.

Rules:

- `group_add` writes the registration. The receiver renews it, and deletes it after the last member
  has left, unless it was written again since.
- If the watch ends, the process may have missed that a socket has left a group. All its channels
  then raise the error, so the sockets close, and their browsers connect again to a new receiver.
"""

import asyncio
import logging
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from itertools import batched
from secrets import token_hex
from time import monotonic
from typing import Final

from kvorum.errors import Closed, KvorumError
from kvorum.integrations.channels.inboxes import Inboxes
from kvorum.integrations.channels.layout import REGISTRATION_SECONDS, Layout, Letter
from kvorum.kv import KV
from kvorum.sync import SyncKV
from kvorum.toolkit import ProcessStamp
from kvorum.watching import Watch

SWEEP_SECONDS: Final = 5.0
RENEWAL_SECONDS: Final = REGISTRATION_SECONDS / 3
_RENEWAL_KEYS: Final = 256
_PROGRESS_SECONDS: Final = 2.0
"""The watch leaves a frozen node after three of these intervals."""

logger = logging.getLogger("kvorum.patterns")


class Receiver:
    """Runs in the event loop of the store, so it outlives the event loops of its callers."""

    def __init__(self, store: SyncKV, layout: Layout, inboxes: Inboxes) -> None:
        self.process: Final = token_hex(16)
        self.inboxes: Final = inboxes
        self.begun: Final = Future[None]()
        """Completes when the watch gets all later letters."""
        self.begun.set_running_or_notify_cancel()  # A caller that is cancelled must not cancel it.
        self.stamp: Final = ProcessStamp()
        self.has_ended = False
        self._layout = layout
        self._flushed = 0
        """Letters up to this revision are ignored."""
        # The receiver serves all sockets, so it has the context of none.
        self._running = Context().run(store.submit, self._run)

    def stop(self) -> None:
        if not self.stamp.is_inherited():
            self._running.cancel()

    def flush(self, revision: int) -> None:
        """Forget everything up to the revision now. Call this in the event loop of the store."""
        self._flushed = max(self._flushed, revision)
        self.inboxes.flush()

    async def _run(self, kv: KV) -> None:
        failure: BaseException = Closed("the channel layer was closed")
        try:
            async with kv.watch(
                key=self._layout.mailbox(self.process),
                deletes=False,
                expiries=False,
                progress_interval=_PROGRESS_SECONDS,
                type="bytes",
            ) as watch:
                self.begun.set_result(None)
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(self._maintain(kv, watch))
                    async for change in watch:
                        if change.entry is not None and change.revision > self._flushed:
                            for group in self._handle(Letter.decode(change.entry.value)):
                                tasks.create_task(self._unregister(kv, group, change.revision))
        except* Exception as errors:  # noqa: BLE001 - the readers raise it
            failure = errors.exceptions[0]
        finally:
            self.has_ended = True
            if not self.begun.done():
                self.begun.set_exception(failure)
            elif not isinstance(failure, Closed):
                logger.error("the channel layer ends the sockets of this process: %s", failure)
            self.inboxes.fail(failure)

    def _handle(self, letter: Letter) -> list[str]:
        """Return the groups that have lost their last member."""
        match letter.kind:
            case "send":
                self.inboxes.send(letter.channel, letter.message)
            case "group_send":
                self.inboxes.group_send(letter.group, letter.message)
            case "group_add":
                self.inboxes.group_add(letter.group, letter.channel)
            case "group_discard":
                return self.inboxes.group_discard(letter.group, letter.channel)
            case "flush":
                self.inboxes.flush()
        return []

    async def _maintain(self, kv: KV, watch: Watch[bytes]) -> None:
        renewed_at = monotonic()
        while True:
            await asyncio.sleep(SWEEP_SECONDS)
            handled, now = watch.revision or 0, monotonic()
            emptied = self.inboxes.sweep()
            await asyncio.gather(*(self._unregister(kv, group, handled) for group in emptied))
            if now >= renewed_at + RENEWAL_SECONDS:
                with suppress(KvorumError):  # The next sweep tries again.
                    await self._renew(kv)
                    renewed_at = now

    async def _renew(self, kv: KV) -> None:
        """Write the registrations again, because they may have expired in a long outage."""
        for groups in batched(self.inboxes.groups(), _RENEWAL_KEYS, strict=False):
            change = kv.atomic().use_headroom()
            for group in groups:
                key = self._layout.registration(group, self.process)
                change.put(key, b"", ttl=REGISTRATION_SECONDS, type="bytes")
            await change.commit()

    async def _unregister(self, kv: KV, group: str, handled: int) -> None:
        """A registration after the revision `handled` may be that of a new member, and stays."""
        key = self._layout.registration(group, self.process)
        with suppress(KvorumError):  # A key that stays has a TTL, and only costs writes until then.
            await kv.atomic().check(key, revision=handled + 1, compare="<").delete(key).commit()
