"""`KeyLease`, a key lease that is renewed while a block runs.

A lost lease stays lost, even if a late renewal succeeds. The end of the block revokes it.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from types import TracebackType
from typing import Final, Self

from kvorum._calls.leases import Leases, random_id
from kvorum._calls.releasing import start_release
from kvorum._calls.renewed_lease import RenewedLease
from kvorum._transport.namespace import NamespaceBackend
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import Closed, InvalidArgument, KvorumError, LeaseLost, LeaseNotFound

_LOOK_SECONDS: Final = 0.25
"""How often `wait_lost` looks whether the store is closed, because `SyncKV.close` waits for it."""
_MIN_REVOKE_SECONDS: Final = 1.0
"""The timeout for revoking a lease that expires by itself before that."""


class KeyLease:
    """A lease of keys for one `async with`. `KV.lease` creates it. Pass it to `put`.

    The block grants the lease, renews it three times per TTL, and revokes it at its end, also if
    its task is cancelled. If the store cannot be reached then, the revocation is repeated in the
    background, until the lease has expired or the store is closed. A forked child neither renews
    nor revokes the leases of its parent.

    The lease is lost if no renewal has succeeded for a TTL, or if another caller has revoked it. A
    blocking `with` block cannot be cancelled then, so it raises `LeaseLost` only at its end. With
    `cancel=False`, a block continues without an error, and `is_held` becomes false.

    A process notices the loss late if it was paused, or if the lease was revoked between two
    renewals. To write only while the lease exists, check one of its keys in the same transaction:
    `kv.atomic().check(key, lease=lease)`.
    """

    def __init__(
        self,
        leases: Leases,
        ttl: Duration,
        is_closed: Callable[[], bool],
        *,
        cancel: bool,
        timeout: float,
        backend: NamespaceBackend | None = None,
    ) -> None:
        self._backend = backend
        self._leases = leases
        self._seconds = to_seconds(to_milliseconds("ttl", ttl))
        self._is_closed = is_closed
        self._cancel = cancel
        self._timeout = timeout
        self._is_used = False
        self._id = 0
        self._held: RenewedLease | None = None
        """Renews the lease. It is None before the block begins."""
        self._failure: KvorumError | None = None
        """Why the lease may be lost, such as the error of the last renewal."""
        self._block: AbstractAsyncContextManager[None] = nullcontext()

    @property
    def id(self) -> int:
        """The ID of the lease. Raises `InvalidArgument` before the block."""
        if not self._id:
            raise InvalidArgument("this lease is not granted yet: use it inside its `with` block")
        return self._id

    @property
    def seconds_left(self) -> float:
        """For how long the lease lasts if no further renewal succeeds. 0 once it has ended."""
        # A forked child does not renew it.
        return 0.0 if self._held is None or self._held.is_inherited else self._held.seconds_left

    @property
    def is_held(self) -> bool:
        """Whether the lease exists. If others revoke it, only the next renewal notices that."""
        return self.seconds_left > 0

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Wait until the lease is lost, or its block has ended. False after `timeout` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._held is None:  # noqa: ASYNC110 - only before the block
                    await asyncio.sleep(_LOOK_SECONDS)
                if self.is_held:
                    async with self._held.until_lost():
                        while not self._is_closed():  # noqa: ASYNC110 - has no event
                            await asyncio.sleep(_LOOK_SECONDS)
                        self._failure = Closed("the store was closed")
                    self._held.end()
        return self._held is not None and not self.is_held

    async def __aenter__(self) -> Self:
        if self._is_used:
            raise InvalidArgument("this lease was used before: call lease() for each block")
        self._is_used, chosen = True, random_id()
        try:
            began = await self._grant(chosen)
        except asyncio.CancelledError:
            # The store may have granted the lease. It has no keys, so the caller does not wait.
            start_release(self._backend, partial(self._revoke, chosen), self._seconds)
            raise
        self._held = RenewedLease(self._seconds)
        self._held.count_from(began)
        self._held.renew_with(partial(self._renew, self._held))
        if self._backend is not None:
            self._backend.connection.time.add_listener(self._held._renew_early)  # noqa: SLF001 - private
        if self._cancel:
            self._block = self._held.until_lost()
        await self._block.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        # In a forked process, the lease belongs to the parent.
        if self._held is None or self._held.is_inherited:
            return
        left = self.seconds_left
        self._held.end()
        was_cancelled = await self._block.__aexit__(kind, error, traceback)
        seconds = min(self._timeout, max(left, _MIN_REVOKE_SECONDS))
        revoke = partial(self._revoke, self._id)
        existed = await start_release(self._backend, revoke, self._seconds, seconds)
        is_lost = was_cancelled or not left or not existed
        # `LeaseLost` must not hide a cancellation by others, or an exception such as `SystemExit`.
        if self._cancel and is_lost and (was_cancelled or isinstance(error, Exception | None)):
            why = self._failure or "it was not renewed in time"
            raise LeaseLost(f"{self!r} was lost before its block has ended: {why}")

    def __repr__(self) -> str:
        return f"<KeyLease {self._id or 'not granted'}>"

    async def _grant(self, id: int) -> float:
        """Return from when the TTL counts, on the event loop's clock."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        self._id = (await self._leases.grant(self._seconds, id=id)).id
        if loop.time() - began > self._seconds / 3:  # such as during an election
            began = loop.time()
            try:
                await self._leases.renew(id)
            except LeaseNotFound as error:
                raise LeaseLost(f"{self!r} has expired at once: choose a longer ttl") from error
        return began

    async def _revoke(self, id: int, timeout: float | None) -> bool:
        try:
            await self._leases.revoke(id, timeout=timeout)
        except LeaseNotFound as gone:
            self._failure = self._failure or gone
            return False
        return True

    async def _renew(self, held: RenewedLease, timeout: float) -> bool:
        try:
            await self._leases.renew(self._id, timeout=min(timeout, self._timeout))
        except KvorumError as error:
            self._failure = error
            if not isinstance(error, LeaseNotFound | Closed):
                raise
            held.end()
        if self.is_held:
            self._failure = None
        return self.is_held
