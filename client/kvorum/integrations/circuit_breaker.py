"""Lets calls wait for a failover, but not for the whole of a long outage.

    calls wait for the store ──(a call times out)──> calls raise its error at once
               ^                                                   │
               └────────────(the store answers the probe)──────────┘

The probe is a read in the background. No request waits for it, because a worker that serves one
request at a time would then be blocked for most of the outage. The probe also ends when no call has
needed the store for PROBE_SECONDS.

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
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import count
from types import TracebackType
from typing import Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from kvorum.codecs import Key
from kvorum.errors import (
    Closed,
    DeadlineExceeded,
    KvorumError,
    NamespaceNotFound,
    NoNodeReachable,
    PermissionDenied,
    Unavailable,
)
from kvorum.kv import KV
from kvorum.sync import SyncKV
from kvorum.toolkit import (
    ProcessStamp,
    connection_of,
    known_partition_count,
    may_fork_unannounced,
    partition_of,
    tag_of_partition,
    unwrap,
)

FAILOVER_SECONDS: Final = 5.0
"""The default timeout of the integrations. With the default settings of the nodes, it leaves time
for a failover with a second election (docs/performance.md#failover)."""
PROBE_SECONDS: Final = 60.0
"""The timeout of each read of the probe."""
SUSPECT_SECONDS: Final = 1.0
"""The timeout of the read that checks a suspect namespace."""

_Probe = Future[None] | asyncio.Task[None]

_moments: Final = count(1)
"""Orders the beginnings of calls and their answers."""


class Read(Protocol):
    """A call that changes nothing, and that the store answers only if it has a leader."""

    def __call__(self, *, timeout: float) -> Awaitable[object]: ...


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

    def start_probe(number: int) -> _Probe:
        opened = _opened.setdefault(connection_of(store), {})
        opened[breakers[number]] = _Opening(next(_moments), timeout)
        return store.submit(lambda kv: breakers[number].probe(read(kv, number)))

    guarding = _Guard(needed, breakers, start_probe)
    if blocks and needed and _is_suspect(store, timeout, needed[0]):
        number, seconds = breakers.index(needed[0]), min(timeout, SUSPECT_SECONDS)
        with guarding, suppress(NamespaceNotFound, PermissionDenied):  # These are answers too.
            store.run(lambda kv: read(kv, number)(timeout=seconds))
    return guarding


def _is_suspect(store: SyncKV, timeout: float, breaker: "_CircuitBreaker") -> bool:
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
        needed: Sequence["_CircuitBreaker"],
        breakers: Sequence["_CircuitBreaker"],
        start_probe: Callable[[int], _Probe],
    ) -> None:
        """`start_probe` gets a position in `breakers`, all of which a timeout can open."""
        self._needed, self._breakers, self._start_probe = needed, breakers, start_probe

    def __enter__(self) -> None:
        for breaker in self._needed:
            breaker.admit()
        self._began = next(_moments)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            for breaker in self._needed:
                breaker.answered_at = next(_moments)
        elif isinstance(error, Unavailable | DeadlineExceeded):
            for number, breaker in enumerate(self._breakers):
                # If other calls were answered in the meantime, only this call was slow.
                if breaker.answered_at < self._began:
                    breaker.open(error, partial(self._start_probe, number))


class _CircuitBreaker:
    """Refuses calls during an outage, while a probe waits for the store to answer.

    All threads may use it. At worst, a race starts a second probe or lets another call wait.
    """

    def __init__(self) -> None:
        self._probe: _Probe | None = None
        """The probe that waits for the store. Calls are refused while it runs."""
        self._has_probe_ended = False
        """Set by the probe itself when it ends. Under gevent, a future completes only when its
        caller waits for it, and refused calls never wait."""
        self._stamp = ProcessStamp()
        """The process in which the probe runs. A forked child would never see the probe end."""
        self._cause = ""
        """The message of the error. The error itself could keep connections from being freed."""
        self._unreachable: tuple[str, ...] = ()
        self._is_needed = False
        """A call has failed since the last read of the probe began."""
        self.answered_at = 0

    @property
    def is_open(self) -> bool:
        probe = None if self._has_probe_ended else self._probe
        return probe is not None and not self._stamp.is_inherited() and not probe.done()

    def admit(self) -> None:
        if self.is_open:
            self._is_needed = True
            raise self._refusal()

    def open(self, error: KvorumError, start_probe: Callable[[], _Probe]) -> None:
        # A probe would keep gRPC running while uWSGI forks, which breaks all workers.
        if not self.is_open and not may_fork_unannounced():
            self._cause, self._is_needed = str(error), True
            self._unreachable = error.nodes if isinstance(error, NoNodeReachable) else ()
            self._probe, self._has_probe_ended = None, False
            with suppress(Closed):
                self._probe, self._stamp = start_probe(), ProcessStamp()

    async def probe(self, read: Read) -> None:
        # Any other error also ends the probe, so that the next call can raise that error itself.
        with suppress(KvorumError):
            while self._is_needed:
                self._is_needed = False
                with suppress(Unavailable, DeadlineExceeded):
                    await read(timeout=PROBE_SECONDS)
                    self.answered_at = next(_moments)
                    break
        self._has_probe_ended = True

    def _refusal(self) -> KvorumError:
        """An error of the class that the call would raise if it waited."""
        message = f"the store has not answered since an earlier call: {self._cause}"
        if self._unreachable:
            return NoNodeReachable(message, nodes=self._unreachable)
        return DeadlineExceeded(message, maybe_applied=False)


class _Opening(NamedTuple):
    """When a circuit breaker was last opened, and the timeout of its calls."""

    moment: int
    timeout: float


_opened: WeakKeyDictionary[object, dict[_CircuitBreaker, _Opening]] = WeakKeyDictionary()
"""The last opening of each circuit breaker, by connection."""

_breakers: WeakKeyDictionary[object, dict[tuple[float | None, int], list[_CircuitBreaker]]] = (
    WeakKeyDictionary()
)
"""The circuit breakers of each store, by the timeout and the number of partitions."""


def _breakers_of(store: object, timeout: float | None, partitions: int) -> list[_CircuitBreaker]:
    try:
        return _breakers[store][timeout, partitions]
    except KeyError:
        new = [_CircuitBreaker() for _ in range(partitions)]
        return _breakers.setdefault(store, {}).setdefault((timeout, partitions), new)
