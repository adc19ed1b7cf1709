"""Gives back what a block has acquired, also after a cancellation and during an outage."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from kvorum._base.threads import clean_up as cleaning
from kvorum._calls import releasing
from kvorum.kv import KV


async def clean_up[T](kv: KV, work: Coroutine[Any, Any, T]) -> T:
    """Return the result of the work. If the caller is cancelled, the work continues without it.

    Use this in `finally` and `__aexit__`, where a cancel scope of anyio interrupts every `await`.
    `kv.close()` in the same event loop waits for the work, for at most two seconds.
    """
    backend = kv._backend  # noqa: SLF001 - only patterns need this
    return await cleaning.clean_up(work, backend, backend.connection)


async def release_lease(
    kv: KV, release: Callable[[float | None], Awaitable[bool]], ttl_seconds: float
) -> bool:
    """Call `release` with a timeout, like `clean_up`. Return False if it has returned False.

    If the store does not answer within two seconds, continue as `release_in_background` does.
    """
    return await releasing.start_release(kv._backend, release, ttl_seconds)  # noqa: SLF001 - as above


def release_in_background(
    kv: KV, release: Callable[[], Awaitable[object]], ttl_seconds: float
) -> None:
    """Call `release` until it raises no error of `NO_ANSWER`, for at most the TTL of the lease.

    A repetition must not affect a later holder of the lease.
    """
    releasing.release_in_background(kv._backend.connection, release, ttl_seconds)  # noqa: SLF001 - as above
