"""Passes the calls of the integrations through circuit breakers, whatever options their store has.

_transport/circuit_breaker.py has the general rules. This module selects the circuit breakers, by
the store, the timeout and the partition, and it selects their peers:

- A request in an event loop delays no other request while it waits. A middleware therefore has no
  peers, and a timeout that a rate limiter ignores does not refuse a session.
- A blocking call occupies a worker. Its peers are all groups of the connection.
- With `circuit_breaker=True`, all calls also pass through the circuit breakers of the store.
"""

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from math import inf
from typing import Final
from weakref import ref

from kvorum._transport.circuit_breaker import (
    PROBE_SECONDS,
    SUSPECT_SECONDS,
    CircuitBreaker,
    Guard,
    Peers,
    Read,
    Start,
    breakers_of,
    known_breakers,
    start_here,
)
from kvorum.codecs import Key
from kvorum.kv import KV
from kvorum.sync import SyncKV
from kvorum.toolkit import (
    known_partition_count,
    partition_of,
    start_in_background,
    tag_of_partition,
    unwrap,
)

__all__ = [
    "FAILOVER_SECONDS",
    "PROBE_SECONDS",
    "SUSPECT_SECONDS",
    "Read",
    "guard",
    "guard_sync",
    "is_partly_away",
]

FAILOVER_SECONDS: Final = 5.0
"""The default timeout of the integrations. With the default settings of the nodes, it leaves time
for a failover with a second election (docs/performance.md#failover)."""


def guard(
    store: object, timeout: float | None, read: Read, key: Key | None = None
) -> AbstractContextManager[None]:
    """Guard calls of an asynchronous store or pattern. The probe is a task that calls `read`.

    With a `key`, `store` is a `KV`, and the calls and the probe need the partition of this key.
    """
    partitions = (known_partition_count(store) or 1) if key and isinstance(store, KV) else 1
    every = breakers_of(
        store, timeout, partitions, lambda _: CircuitBreaker(Peers(), timeout or inf, None)
    )
    needed = [every[partition_of(key or "", partitions)]]
    return Guard(needed, start_here, needed, read)


def guard_sync(
    store: SyncKV,
    timeout: float,
    key: Key | None = None,
    used: Iterable[Key] | None = None,
    *,
    blocks: bool = True,
) -> AbstractContextManager[None]:
    """Guard calls of a store for threads. `key` has no effect, because the probe needs none.

    The calls need the partitions of the keys in `used`. None means all partitions. Callers in an
    event loop pass `blocks=False`. Timeouts in other namespaces then do not affect them.
    """
    kv = unwrap(store)
    partitions = known_partition_count(kv) or 1

    def create(number: int) -> CircuitBreaker:
        peers = kv._backend.connection.breakers  # noqa: SLF001 - shared with those of the store
        return CircuitBreaker(peers, timeout, partial(_read, ref(kv), number, partitions))

    every = needed = breakers_of(store, timeout, partitions, create)
    if partitions > 1 and used is not None:
        needed = [every[partition_of(one, partitions)] for one in used]
    start = partial(start_in_background, kv)
    for breaker in needed:
        if blocks and breaker.is_in_doubt:
            store.run(lambda _: _admit(needed, start))
            break
    return Guard(needed, start, every)


def is_partly_away(store: object) -> bool:
    """Whether calls to a partition of the store are refused. Other partitions may answer."""
    partitioned = (breakers for breakers in known_breakers(store) if len(breakers) > 1)
    return any(one.outage is not None for breakers in partitioned for one in breakers)


async def _admit(needed: Sequence[CircuitBreaker], start: Start) -> None:
    """After the timeout of a peer, wait for the probe, or raise the error of the outage."""
    for breaker in needed:
        if breaker.is_in_doubt:
            await breaker.admit(start, waits=True)


async def _read(store: ref[KV], number: int, partitions: int, *, timeout: float) -> None:
    """The reference is weak, because the store owns the circuit breaker."""
    if (kv := store()) is not None:
        kv = kv if partitions == 1 else kv.partition(tag_of_partition(number, partitions))
        await kv.revision(timeout=timeout)
