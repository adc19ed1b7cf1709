"""Guards the calls of the integrations with circuit breakers (_transport/circuit_breaker.py).

Calls share a circuit breaker if they have the same store and the same timeout. A call with a short
timeout therefore cannot make other calls fail that would have outlasted a failover.

Each partition of a namespace has its own circuit breaker. A timeout of a blocking call also opens
those of the other partitions, until their probes are answered. Otherwise, an outage of the whole
cluster would block a worker once for each partition.

For the same reason, a timeout makes the other namespaces of the connection suspect. The next
blocking call to each of them begins with a short read. If this read times out, it opens the circuit
breaker. A namespace that answers is not affected by the outage of another one.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from types import TracebackType
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from kvorum._transport.circuit_breaker import (
    PROBE_SECONDS,
    SUSPECT_SECONDS,
    CircuitBreaker,
    Probe,
    Read,
)
from kvorum.codecs import Key
from kvorum.errors import (
    KvorumError,
    NamespaceNotFound,
    PermissionDenied,
)
from kvorum.kv import KV
from kvorum.sync import SyncKV
from kvorum.toolkit import (
    connection_of,
    known_partition_count,
    partition_of,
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
    breaker = _breakers_of(store, timeout, partitions)[partition_of(key or "", partitions)]
    return _Guard(
        [breaker],
        [breaker],
        lambda _: asyncio.create_task(breaker.probe(read), name="kvorum probe"),
    )


def guard_sync(
    store: SyncKV,
    timeout: float,
    key: Key,
    used: Iterable[Key] | None = None,
    *,
    blocks: bool = True,
) -> AbstractContextManager[None]:
    """Guard calls of a store for threads. The probe reads `key` in the event loop of the store.

    The calls need the partitions of the keys in `used`. None means all partitions. Callers in an
    event loop pass `blocks=False`, because this function can wait for the read of a suspect store.
    """
    partitions = known_partition_count(unwrap(store)) or 1
    breakers = needed = _breakers_of(store, timeout, partitions)
    if partitions > 1 and used is not None:
        needed = [breakers[partition_of(one, partitions)] for one in used]

    def read(kv: KV, number: int) -> Read:
        kv = kv if partitions == 1 else kv.partition(tag_of_partition(number, partitions))
        return partial(kv.exists, key)

    def start_probe(number: int) -> Probe:
        opened = _opened.setdefault(connection_of(store), {})
        opened[breakers[number]] = _Opening(CircuitBreaker.now(), timeout)
        return store.submit(lambda kv: breakers[number].probe(read(kv, number)))

    guarding = _Guard(needed, breakers, start_probe)
    if blocks and needed and _is_suspect(store, timeout, needed[0]):
        number, seconds = breakers.index(needed[0]), min(timeout, SUSPECT_SECONDS)
        with guarding, suppress(NamespaceNotFound, PermissionDenied):  # These are answers too.
            store.run(lambda kv: read(kv, number)(timeout=seconds))
    return guarding


def _is_suspect(store: SyncKV, timeout: float, breaker: CircuitBreaker) -> bool:
    """Whether a call with at least this timeout has found an outage since the last answer."""
    opened = _opened.get(connection_of(store))
    return opened is not None and any(
        breaker.answered_at < opening.moment and timeout <= opening.timeout and other.is_open
        for other, opening in opened.copy().items()
    )


def is_partly_away(store: object) -> bool:
    """Whether calls to a partition of the store are refused. Other partitions may answer."""
    kinds = tuple(_breakers.get(store, {}).values())
    return any(breaker.is_open for breakers in kinds if len(breakers) > 1 for breaker in breakers)


class _Guard:
    """The context manager that guards one call.

    It is a class because `contextmanager` would take longer than a read of an embedded store.
    """

    __slots__ = ("_began", "_breakers", "_needed", "_start_probe")

    def __init__(
        self,
        needed: Sequence[CircuitBreaker],
        breakers: Sequence[CircuitBreaker],
        start_probe: Callable[[int], Probe],
    ) -> None:
        """`start_probe` gets a position in `breakers`, all of which a timeout can open."""
        self._needed, self._breakers, self._start_probe = needed, breakers, start_probe

    def __enter__(self) -> None:
        for breaker in self._needed:
            breaker.admit()
        self._began = CircuitBreaker.now()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            for breaker in self._needed:
                breaker.on_answer()
        elif isinstance(error, KvorumError):
            for number, breaker in enumerate(self._breakers):
                if breaker.is_outage(error, self._began):
                    breaker.open(error, partial(self._start_probe, number))


class _Opening(NamedTuple):
    """When a circuit breaker was last opened, and the timeout of its calls."""

    moment: int
    timeout: float


_opened: WeakKeyDictionary[object, dict[CircuitBreaker, _Opening]] = WeakKeyDictionary()
"""The last opening of each circuit breaker, by connection."""

_breakers: WeakKeyDictionary[object, dict[tuple[float | None, int], list[CircuitBreaker]]] = (
    WeakKeyDictionary()
)
"""The circuit breakers of each store, by the timeout and the number of partitions."""


def _breakers_of(store: object, timeout: float | None, partitions: int) -> list[CircuitBreaker]:
    try:
        return _breakers[store][timeout, partitions]
    except KeyError:
        new = [CircuitBreaker() for _ in range(partitions)]
        return _breakers.setdefault(store, {}).setdefault((timeout, partitions), new)
