"""The lease of a lock, an election or a job: a record that exists while its holder renews it.

The store lets the record expire if its holder dies or cannot reach the store. Rules of this file:

- The value of the record has a random token. Every write of the holder checks the value, so it
  fails after an expiry, even if another holder has written the same key since.
- By its own clock, a holder loses its lease slightly before the record expires (`RenewedLease`).
  `check` does not depend on this clock.
- A process that is ending does not delete the record, because the work that the lease protects can
  run until the last moment. It lets the record expire directly after its end.
"""

import asyncio
import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from kvorum.atomic import Atomic, SyncAtomic
from kvorum.errors import KvorumError
from kvorum.kv import KV
from kvorum.toolkit import ExitHook, RenewedLease
from kvorum.toolkit._moved_time import moved_time


def this_process() -> str:
    """The default owner of a lease: the host and the process."""
    return f"{socket.gethostname()}:{os.getpid()}"


class Lease(RenewedLease):
    """The lease of one holder. It belongs to the event loop that has created it."""

    def __init__(self, kv: KV, key: str, seconds: float, owner: str | None = None) -> None:
        super().__init__(seconds)
        self.key: Final = key
        self.is_replaced = False
        """Whether a renewal has found the record of another holder."""
        self._kv = kv
        self._value = {"owner": owner or this_process(), "token": secrets.token_hex(8)}
        self._is_ending = False
        """Whether the holder itself deletes the record, or has deleted it."""
        self._exit_hook: ExitHook | None = None
        moved_time(kv).add_listener(self._renew_early)

    def write_to(self, atomic: Atomic, *, metadata: bytes | None = None) -> None:
        """Write the record in a transaction. Commit it at once: the lease counts from now on."""
        atomic.put(self.key, self._value, ttl=self.seconds, metadata=metadata, type="json")
        self.count_from(asyncio.get_running_loop().time())

    def check(self, atomic: Atomic | SyncAtomic) -> None:
        """Let a transaction fail if the lease is lost."""
        atomic.check(self.key, value=self._value, type="json")

    def keep(self) -> None:
        """Renew the record from now on, until `stop`."""
        self.renew_with(self._renew)

    async def end_with_process(self) -> None:
        """Let the record expire early if the process ends, until `forget`. Call it before a write.

        It waits forever if the process is already ending.
        """
        self._exit_hook = await ExitHook(self._shorten).add()

    def forget(self) -> None:
        """Undo `end_with_process`, because the record is deleted or lost."""
        if self._exit_hook is not None:
            self._exit_hook.remove()
            self._exit_hook = None

    @contextmanager
    def ending(self) -> Iterator[None]:
        """The holder deletes the record in this block. If it succeeds, the lease is not lost.

        Blocks of `until_lost` then go on without a limit. If it fails, nothing has changed.
        """
        self._is_ending = True
        try:
            yield
        except BaseException:
            self._is_ending = False
            raise
        self.finish()

    async def _renew(self, timeout: float) -> bool:
        renewal = self._kv.atomic().use_headroom()
        self.check(renewal)
        renewal.touch(self.key, self.seconds).otherwise().get(self.key, type="json")
        result = await renewal.commit(timeout=timeout)
        if not result.succeeded and not self._is_ending:
            self.is_replaced = result.results[0] is not None
            self.end()
        return result.succeeded

    async def _shorten(self, seconds: float) -> None:
        """Let the record expire after this time. Later writes have the same TTL."""
        self.shorten(seconds)
        with suppress(KvorumError):  # The record keeps its TTL.
            shortening = self._kv.atomic().use_headroom().touch(self.key, self.seconds)
            self.check(shortening)
            await shortening.commit()
