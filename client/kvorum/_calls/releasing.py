"""Gives a lease back even if the store does not answer at first, as during a failover.

Otherwise, others would wait for a lock, a term, a job or a cached value until its lease expires,
and the keys of a key lease would stay. Rules of this file:

- A release is repeated until the store answers, the lease has expired or the store is closed.
- Each release names the random token or ID of its holder, so it does not affect a later holder.
- The repetitions run in the event loop of the store, because that of the caller may end earlier.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from kvorum._base.platform.forks import may_fork_unannounced
from kvorum._base.threads.clean_up import start_clean_up
from kvorum._transport.connection import Connection
from kvorum._transport.namespace import NamespaceBackend
from kvorum.errors import (
    Closed,
    DeadlineExceeded,
    KvorumError,
    OutcomeUnknown,
    ResultForgotten,
    Unavailable,
)

NO_ANSWER: Final = (Unavailable, DeadlineExceeded, OutcomeUnknown, ResultForgotten)
"""The errors of an outage."""

_WAIT_SECONDS: Final = 2.0
"""How long a holder waits for its release."""
_PAUSE_SECONDS: Final = 0.1
"""The pause between repetitions. Closing a store for threads waits for it."""


def start_release(
    backend: NamespaceBackend | None,
    release: Callable[[float | None], Awaitable[bool]],
    ttl_seconds: float,
    wait_seconds: float = _WAIT_SECONDS,
) -> asyncio.Future[bool]:
    """See `toolkit.release_lease`. Without a backend, there is only one attempt."""
    connection = None if backend is None else backend.connection

    async def first_attempt() -> bool:
        try:
            return await release(wait_seconds)
        except NO_ANSWER:
            if connection is not None:
                release_in_background(connection, partial(release, None), ttl_seconds)
        except KvorumError:
            pass  # The lease expires by itself.
        return True

    # A cancelled holder must not keep others waiting either.
    return asyncio.shield(start_clean_up(first_attempt(), backend, connection))


def release_in_background(
    connection: Connection, release: Callable[[], Awaitable[object]], ttl_seconds: float
) -> None:
    """See `toolkit.release_in_background`."""

    async def repeat() -> None:
        with suppress(TimeoutError, KvorumError):
            async with asyncio.timeout(ttl_seconds):
                while True:
                    with suppress(*NO_ANSWER):
                        await release()
                        return
                    await asyncio.sleep(_PAUSE_SECONDS)

    # A call in the background would keep gRPC running while uWSGI forks.
    if not (connection.is_closed or may_fork_unannounced()):
        with suppress(Closed):
            connection.start(repeat)
