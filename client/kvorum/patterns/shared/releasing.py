"""Gives a lease back even if the store does not answer at first, as during a failover.

Otherwise, others would wait for a lock, a term, a job or a cached value until its lease expires.
Rules of this file:

- A release is repeated until the store answers, the lease has expired or the store is closed.
- Each release checks the token of its holder, so a repetition does not affect a later holder.
- The repetitions run in the event loop of the store, because that of the caller may end earlier.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from kvorum.atomic import Atomic
from kvorum.errors import (
    Closed,
    DeadlineExceeded,
    KvorumError,
    OutcomeUnknown,
    ResultForgotten,
    Unavailable,
)
from kvorum.kv import KV
from kvorum.toolkit import may_fork_unannounced, start_in_background

NO_ANSWER: Final = (Unavailable, DeadlineExceeded, OutcomeUnknown, ResultForgotten)
"""The errors of an outage."""

_WAIT_SECONDS: Final = 2.0
"""How long a holder waits for its release."""
_PAUSE_SECONDS: Final = 0.1
"""The pause between repetitions. Closing a store for threads waits for it."""


async def give_back(kv: KV, release: Callable[[], Atomic], ttl_seconds: float) -> bool:
    """Commit the transaction that `release` builds, in the background if this takes long.

    Returns False if a check of the transaction has failed, which means that the lease was lost.
    """

    async def commit(timeout: float | None = None) -> bool:
        return (await release().otherwise().commit(timeout=timeout)).succeeded

    async def first_attempt() -> bool:
        try:
            return await commit(_WAIT_SECONDS)
        except NO_ANSWER:
            release_in_background(kv, commit, ttl_seconds)
        except KvorumError:
            pass  # The lease expires by itself.
        return True

    # A cancelled holder must not keep others waiting either.
    return await asyncio.shield(first_attempt())


def release_in_background(
    kv: KV, release: Callable[[], Awaitable[object]], ttl_seconds: float
) -> None:
    """Call `release` until it raises no error of an outage, for at most the TTL of the lease."""

    async def repeat() -> None:
        with suppress(TimeoutError, KvorumError):
            async with asyncio.timeout(ttl_seconds):
                while True:
                    with suppress(*NO_ANSWER):
                        await release()
                        return
                    await asyncio.sleep(_PAUSE_SECONDS)

    # A call in the background would keep gRPC running while uWSGI forks.
    if not may_fork_unannounced():
        with suppress(Closed):
            start_in_background(kv, repeat)
