"""Guards the calls of a pattern that continues without the store in an outage."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary

from kvorum._platform.process_stamp import PerProcess
from kvorum._toolkit.outage import Outage
from kvorum._transport.circuit_breaker import CircuitBreaker, Peers, now
from kvorum.errors import KvorumError
from kvorum.kv import KV
from kvorum.toolkit import start_in_background

_State: TypeAlias = PerProcess[tuple[CircuitBreaker, Outage]]

_known: Final = WeakKeyDictionary[KV, dict[tuple[str, str], _State]]()
"""The state for each opened store, namespace and name. A program can create a pattern, and the
store for its namespace, in each request. A result of `partition` has its own state, because there
can be any number of keys."""


class StoreIsAway(Exception):
    """It never leaves the pattern, so it cannot be confused with an error of a user's function."""


@contextmanager
def guarded(kv: KV, name: str, key: str) -> Iterator[None]:
    """Raise `StoreIsAway` instead of an error in `STORE_IS_AWAY`, and log the outage.

    After a timeout, blocks with this name raise it at once, until a read of `key` in the background
    is answered. The other calls of the store still wait.

    The end of a block does not count as an answer. The block may have waited for another process,
    or for the later functions of `together`, while the store has failed.
    """
    opened = kv._owner if kv._backend.partition_key is None else None  # noqa: SLF001 - only patterns need this
    known, scope = _known.setdefault(opened or kv, {}), (kv.namespace_name, name)
    state = known.get(scope) or known.setdefault(scope, PerProcess(partial(_new_state, name)))
    breaker, outage = state.get()
    with outage:
        breaker.refuse()
        began = now()
        try:
            yield
        except KvorumError as error:
            # The request may close its store, which would end the probe for all other requests.
            probed = kv if opened is None else kv.namespace(kv.namespace_name)
            read = partial(probed.exists, key, consistency="linearizable")
            breaker.on_error(error, began, partial(start_in_background, kv), read)
            raise
        return
    raise StoreIsAway


def _new_state(name: str) -> tuple[CircuitBreaker, Outage]:
    breaker = CircuitBreaker(Peers(), inf, None)
    return breaker, Outage(name, lambda: breaker.outage is not None)
