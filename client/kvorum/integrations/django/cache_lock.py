"""The result of `KvorumCache.lock`: a `Lock` with the methods that users of django-redis know."""

import asyncio
import threading
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import dataclass
from types import SimpleNamespace, TracebackType
from typing import Final, Self

from kvorum.durations import to_milliseconds
from kvorum.errors import InvalidArgument, LockLost, LockTimeout
from kvorum.integrations._circuit_breaker import FAILOVER_SECONDS, guard_sync
from kvorum.kv import KV
from kvorum.patterns.sync import Held, Lock
from kvorum.sync import SyncKV
from kvorum.toolkit import sleep_while_open, unwrap
from kvorum.toolkit._inner import monotonic

_TTL_SECONDS: Final = 30.0
"""A lock whose holder was killed is free after this time, or after a shorter `timeout`."""


@dataclass(frozen=True, slots=True)
class _Holding:
    lock: Lock
    held: Held
    ends_at: float = 0.0
    """When the timer releases the lock, by `monotonic`."""
    timer: Future[None] | None = None


class CacheLock:
    """One holder at a time, in all processes together. It cannot be acquired twice.

        with cache.lock("report", timeout=60): ...

    With a `timeout`, the lock is released after so many seconds. It is also released if its process
    ends, or cannot reach the store any more. `blocking` and `blocking_timeout` are the defaults of
    `acquire`. With `thread_local`, only the thread that has acquired the lock can release it.

    If the store is away, `acquire` and `locked` raise an error of `STORE_IS_AWAY`.
    """

    def __init__(
        self,
        store: SyncKV,
        name: str,
        *,
        timeout: float | None,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
    ) -> None:
        if timeout:
            to_milliseconds("timeout", timeout)
        self.name, self.timeout = name, timeout
        self.blocking, self.blocking_timeout = blocking, blocking_timeout
        self._store = store
        self._local = threading.local() if thread_local else SimpleNamespace()
        """Has the attribute `holding` from `acquire` until `release`."""

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
    ) -> bool:
        """Acquire the lock. Return False if another holder keeps it for `blocking_timeout` seconds.

        Without `blocking`, do not wait. `sleep` has no effect, because waiting does not poll.
        """
        blocking = self.blocking if blocking is None else blocking
        wait = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        # A much shorter ttl would end before the store has answered.
        ttl = min(max(self.timeout or _TTL_SECONDS, 1.0), _TTL_SECONDS)
        lock = Lock(self._store, self.name, ttl=ttl, wait=wait if blocking else 0)
        with self._guard():
            held = lock.acquire()
        if held is None:
            return False
        self._hold(lock, held, self.timeout or None)
        return True

    def release(self) -> None:
        """Release the lock. Raises `LockLost` if it had expired, or if it was not acquired."""
        holding = self._holding()
        del self._local.holding  # First, because the next holder may share this attribute.
        if holding.timer is not None:
            holding.timer.cancel()
        if not holding.lock.release(holding.held):
            raise LockLost(f"the lock {self.name!r} has expired before it was released")

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Add seconds to the time that is left, or replace that time. Return True.

        Raises `LockLost` like `release`, and `InvalidArgument` if the lock has no `timeout`.
        """
        holding = self._holding()
        if holding.timer is None:
            raise InvalidArgument(f"the lock {self.name!r} has no timeout that could be extended")
        left = 0 if replace_ttl else holding.ends_at - monotonic()
        seconds = left + additional_time
        holding.timer.cancel()
        # When the event loop answers, the timer has either released the lock or was cancelled.
        self._store.run(lambda _: asyncio.sleep(0))
        if not holding.held.is_held:
            raise LockLost(f"the lock {self.name!r} has expired before it was extended")
        self._hold(holding.lock, holding.held, seconds)
        return True

    def reacquire(self) -> bool:
        """Let the `timeout` begin again, like `extend`."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def locked(self) -> bool:
        """Return whether any caller holds the lock."""
        with self._guard():
            return bool(Lock(self._store, self.name).line().holders)

    def owned(self) -> bool:
        """Return whether this object holds the lock, as far as this process knows."""
        return hasattr(self._local, "holding") and self._holding().held.is_held

    def __enter__(self) -> Self:
        if not self.acquire():
            raise LockTimeout(f"the lock {self.name!r} was not free in time")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.release()

    def _hold(self, lock: Lock, held: Held, seconds: float | None) -> None:
        """Remember the lock. With `seconds`, the event loop of the store releases it after them."""
        if seconds is None:
            self._local.holding = _Holding(lock, held)
            return
        ends_at = monotonic() + seconds

        async def expire(kv: KV) -> None:
            await sleep_while_open(kv, ends_at - monotonic())
            await unwrap(lock).release(held)

        self._local.holding = _Holding(lock, held, ends_at, self._store.submit(expire))

    def _holding(self) -> _Holding:
        holding: _Holding | None = getattr(self._local, "holding", None)
        if holding is None:
            raise LockLost(f"the lock {self.name!r} was not acquired, or was already released")
        return holding

    def _guard(self) -> AbstractContextManager[None]:
        timeout = min(FAILOVER_SECONDS, self._store.timeout)
        return guard_sync(self._store, timeout, used=[self.name])
