"""Guards the calls of a pattern that continues without the store in an outage."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import inf

from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.forks import may_fork_unannounced
from kvorum._transport.circuit_breaker import (
    SUSPECT_SECONDS,
    CircuitBreaker,
    Peers,
    Read,
    breakers_of,
    now,
)
from kvorum.errors import Closed, KvorumError
from kvorum.kv import KV
from kvorum.toolkit import start_in_background
from kvorum.toolkit._outage import Outage


class _Breaker(CircuitBreaker):
    """What the blocks with one name know about a store."""

    def __init__(self, name: str) -> None:
        super().__init__(Peers(), inf, None)
        self.log = Outage(name, lambda: self.outage is not None)
        self.closing = Outage(name)
        """It never ends, because the calls that succeed use another store object."""
        self._checked_until = 0.0

    def check(self, kv: KV, read: Read, waited_seconds: float) -> None:
        """Find out in the background whether an interrupted call has waited because of an outage.

        If each request has a shorter time limit than the store, no call would ever time out.
        """
        seconds, began = max(waited_seconds, SUSPECT_SECONDS), now()

        async def check() -> None:
            try:
                await read(timeout=seconds)
            except KvorumError as error:
                self.on_error(error, began, partial(start_in_background, kv), read)

        if monotonic() >= self._checked_until and not may_fork_unannounced():
            self._checked_until = monotonic() + seconds
            with suppress(Closed):
                start_in_background(kv, check)


class StoreIsAway(Exception):
    """It never leaves the pattern, so it cannot be confused with an error of a user's function."""


@contextmanager
def guarded(kv: KV, name: str, key: str) -> Iterator[None]:
    """Raise `StoreIsAway` instead of an error in `STORE_IS_AWAY`, and log the outage.

    After a timeout, blocks with this name raise it at once, until a read of `key` in the background
    is answered. The other calls of the store still wait. If a block is interrupted, a read in the
    background waits for the timeout in its place.

    The end of a block does not count as an answer. The block may have waited for another process,
    or for the later functions of `together`, while the store has failed.
    """
    # A program can create a pattern, and the store for its namespace, in each request. A result of
    # `partition` has its own circuit breaker, because there can be any number of keys.
    opened = kv._owner if kv._backend.partition_key is None else None  # noqa: SLF001 - only patterns need this
    [breaker] = breakers_of(opened or kv, (kv.namespace_name, name), 1, lambda _: _Breaker(name))
    began, began_seconds = now(), monotonic()
    try:
        breaker.refuse()
        try:
            yield
        except KvorumError as error:
            read = _probe(kv, opened, key)
            breaker.on_error(error, began, partial(start_in_background, kv), read)
            raise
        except BaseException:  # such as a cancellation, or the time limit of gevent or Celery
            with suppress(Closed):
                breaker.check(kv, _probe(kv, opened, key), monotonic() - began_seconds)
            raise
    except KvorumError as error:
        with breaker.closing if isinstance(error, Closed) else breaker.log:
            raise
    else:
        with breaker.log:
            return
    raise StoreIsAway


def _probe(kv: KV, opened: KV | None, key: str) -> Read:
    """The request may close its store, which would end the probe for all other requests."""
    probed = kv if opened is None else kv.namespace(kv.namespace_name)
    return partial(probed.exists, key, consistency="linearizable")
