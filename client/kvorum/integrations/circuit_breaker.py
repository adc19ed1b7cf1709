"""Passes the calls of the integrations through circuit breakers, whatever options their store has.

_transport/circuit_breaker.py has the rules. This module only selects the circuit breakers, by the
store, the timeout and the partition.
"""

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import Final
from weakref import WeakKeyDictionary, ref

from kvorum._transport.circuit_breaker import (
    PROBE_SECONDS,
    SUSPECT_SECONDS,
    CircuitBreaker,
    Read,
    now,
)
from kvorum.codecs import Key
from kvorum.errors import KvorumError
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

_breakers = WeakKeyDictionary[KV, dict[tuple[float, int, int], list[CircuitBreaker]]]()
"""One for each partition, by the timeout, the number of partitions and `Connection.generation`."""


async def guard(
    kv: KV, timeout: float, keys: Iterable[Key] | None = None
) -> AbstractContextManager[None]:
    """Raise the error of an outage, or return the block for calls with this timeout.

    The calls need the partitions of the `keys`. None means all partitions.
    """
    return await _Guard(kv, timeout, keys).admit()


def guard_sync(
    store: SyncKV, timeout: float, keys: Iterable[Key] | None = None
) -> AbstractContextManager[None]:
    """Like `guard`, for a store for threads."""
    block = _Guard(unwrap(store), timeout, keys)
    for breaker in block.breakers:
        if breaker.is_in_doubt:
            return store.run(lambda _: block.admit())
    return block


def is_partly_away(store: KV | SyncKV) -> bool:
    """Whether calls to a partition of the store are refused. Other partitions may answer."""
    kinds = tuple(_breakers.get(unwrap(store), {}).values())
    partitions = (breaker for breakers in kinds if len(breakers) > 1 for breaker in breakers)
    return any(one.outage is not None and not one.stamp.is_inherited() for one in partitions)


class _Guard:
    """The context manager that reports the result of one call.

    It is a class because `contextmanager` would take longer than a read of an embedded store.
    """

    __slots__ = ("_began", "_kv", "_timeout", "breakers")

    def __init__(self, kv: KV, timeout: float, keys: Iterable[Key] | None) -> None:
        self._kv, self._timeout = kv, timeout
        self.breakers = every = _breakers_of(kv, timeout)
        if len(every) > 1 and keys is not None:
            self.breakers = [every[partition_of(key, len(every))] for key in keys]

    async def admit(self) -> "_Guard":
        for breaker in self.breakers:
            if breaker.is_in_doubt:
                await breaker.admit(self._timeout, partial(start_in_background, self._kv))
        return self

    def __enter__(self) -> None:
        self._began = now()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        for breaker in self.breakers:
            if error is None:
                breaker.on_answer()
            elif isinstance(error, KvorumError) and breaker.is_outage(error, self._began):
                breaker.open(error, partial(start_in_background, self._kv))


def _breakers_of(kv: KV, timeout: float) -> Sequence[CircuitBreaker]:
    connection = kv._backend.connection  # noqa: SLF001 - the store's own breakers are the peers
    partitions = known_partition_count(kv) or 1
    known = _breakers.get(kv) or _breakers.setdefault(kv, {})
    found = known.get(kind := (timeout, partitions, connection.generation))
    if found is None or found[0].stamp.is_inherited():
        reads = (partial(_read, ref(kv), number, partitions) for number in range(partitions))
        found = known[kind] = [CircuitBreaker(connection.breakers, timeout, one) for one in reads]
    return found


async def _read(store: ref[KV], number: int, partitions: int, *, timeout: float) -> None:
    """The reference is weak, because the store would otherwise stay in `_breakers` forever."""
    if (kv := store()) is not None:
        kv = kv if partitions == 1 else kv.partition(tag_of_partition(number, partitions))
        await kv.revision(timeout=timeout)
