"""Lets calls wait for a failover, but not for the whole of a long outage.

    closed: calls pass ───────────(a call times out)───────────> open: calls raise its error at once
        │                                                           ^
        └──(a peer opens)──> suspect: the probe runs ───────────────┘ (after SUSPECT_SECONDS)

Rules:

- A circuit breaker stands for the calls to one group that have one timeout. Each call passes a
  `Guard`. breaker_backend.py creates those for the calls of a store, and the integrations their
  own.
- All circuit breakers come from `breakers_of`. Calls with the same owner and kind share them. They
  end with their owner, and a forked process gets new ones, because it has no probes.
- One that opens makes its peers suspect. Otherwise, an outage would block a worker once for each
  namespace, partition and integration.
- This does not apply to peers with a longer timeout, whose calls may outlast a failover. Calls that
  need no leader are never suspect, because finding a node that answers can take longer.
- The probe is a read in the background, and its answer closes the circuit breaker. If requests
  tried the store instead, a worker that serves one at a time would be blocked for most of the
  outage. The probe also ends when no call has needed the store for PROBE_SECONDS.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.forks import may_fork_unannounced
from kvorum._base.platform.process_stamp import PerProcess
from kvorum.errors import (
    Closed,
    DeadlineExceeded,
    KvorumError,
    NoNodeReachable,
    TooStale,
    Unavailable,
)

PROBE_SECONDS: Final = 60.0
"""The timeout of each read of the probe."""
SUSPECT_SECONDS: Final = 1.0
"""How long a group has to answer the probe after a timeout of a peer."""
_POLL_SECONDS: Final = 0.005
"""Calls poll for the end of a probe, because they can be in other event loops."""

type Start = Callable[[Callable[[], Coroutine[Any, Any, None]]], asyncio.Task[None] | None]
"""Starts a probe, and returns its task if the program can cancel it. It may raise `Closed`."""

_probes: Final[set[asyncio.Task[None]]] = set()
"""An event loop has only weak references to its tasks."""

now: Final = count(1).__next__
"""Returns a moment that is later than all earlier ones."""


def start_here(probe: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
    """Start a probe in the running event loop."""
    # The context of the caller would keep the objects of its request alive.
    task = asyncio.create_task(probe(), name="kvorum probe", context=Context())
    _probes.add(task)
    task.add_done_callback(_probes.discard)
    return task


class Read(Protocol):
    """A call that changes nothing, and that is answered only if the group is available."""

    def __call__(self, *, timeout: float) -> Awaitable[object]: ...


class _Outage(NamedTuple):
    """What a call has found. Its error is not kept, because it refers to connections."""

    moment: int
    timeout_seconds: float
    cause: str
    unreachable: tuple[str, ...]

    def refusal(self) -> KvorumError:
        """Return an error of the class that a call would raise if it waited."""
        message = f"the store has not answered since an earlier call: {self.cause}"
        if self.unreachable:
            return NoNodeReachable(message, nodes=self.unreachable)
        return DeadlineExceeded(message, maybe_applied=False)


@dataclass(slots=True, eq=False)
class Peers:
    """Circuit breakers with the same object learn of outages from each other."""

    opened_at: int = 0
    """The moment of the last timeout that has opened one of them."""


class CircuitBreaker:
    """Refuses calls during an outage, while a probe waits for the store to answer.

    All threads may use it. At worst, a race starts a second probe or lets another call wait.
    """

    def __init__(
        self, peers: Peers, timeout_seconds: float, read: Read | None, *, needs_leader: bool = True
    ) -> None:
        """Without a `read`, it has no peers, and its guards have a read."""
        self.outage: _Outage | None = None
        """Why the probe runs. None if the circuit breaker is closed."""
        self.has_timed_out = False
        """One of its own calls has found the outage, and not only that of a peer."""
        self._peers, self._timeout_seconds, self._read = peers, timeout_seconds, read
        self._needs_leader = needs_leader
        self._suspect_until = 0.0
        self._is_needed = False
        """A call has failed since the last read of the probe began."""
        self._answered_at = 0

    @property
    def is_in_doubt(self) -> bool:
        """Whether a call has to await `admit` first."""
        return self.outage is not None or self._answered_at < self._peers.opened_at

    async def admit(self, start: Start, *, waits: bool) -> None:
        """Raise the error of an outage. A suspect call passes, or `waits` for the probe."""
        if self.outage is None:  # It may be younger than the outage, or its probe was not needed.
            self._inform_peers(start)
        await asyncio.sleep(0)  # A caller that retries at once must let the probe run.
        while self.outage is not None and monotonic() < self._suspect_until:
            if not waits:
                return
            await asyncio.sleep(_POLL_SECONDS)
        self.refuse()

    def refuse(self) -> None:
        """Raise the error of the outage if the probe runs."""
        if (outage := self.outage) is not None:
            self._is_needed = True
            raise outage.refusal()

    def on_answer(self) -> None:
        self._answered_at = now()

    def on_error(self, error: KvorumError, began: int, start: Start, read: Read | None) -> None:
        """If a call that began at this moment shows an outage, open, and make the peers suspect."""
        is_too_long = isinstance(error, DeadlineExceeded) and "limit" in error.metadata
        if is_too_long or isinstance(error, TooStale):
            return  # A node has answered with this error.
        # If other calls were answered in the meantime, only this call was slow.
        if not isinstance(error, Unavailable | DeadlineExceeded) or self._answered_at >= began:
            return
        # A probe would keep gRPC running while uWSGI forks, which breaks all workers.
        if may_fork_unannounced():
            return
        self._suspect_until, self.has_timed_out = 0.0, True
        if self.outage is None:
            nodes = error.nodes if isinstance(error, NoNodeReachable) else ()
            self._peers.opened_at = moment = now()
            outage = _Outage(moment, self._timeout_seconds, str(error), nodes)
            self._start_probe(outage, start, read)
            self._inform_peers(start)

    def suspect(self, outage: _Outage, start: Start) -> None:
        """Start the probe if the outage of a peer may affect the calls."""
        is_news = self.outage is None and self._answered_at < outage.moment
        if is_news and self._needs_leader and self._timeout_seconds <= outage.timeout_seconds:
            self._suspect_until = monotonic() + min(SUSPECT_SECONDS, self._timeout_seconds)
            self._start_probe(outage, start, None)

    def _inform_peers(self, start: Start) -> None:
        owners = _registry.get().values()
        every = (one for kinds in owners for known in kinds.copy().values() for one in known)
        peers = [one for one in every if one._peers is self._peers]  # noqa: SLF001 - of this class
        for outage in filter(None, {peer.outage for peer in peers}):
            for peer in peers:
                peer.suspect(outage, start)

    def _start_probe(self, outage: _Outage, start: Start, read: Read | None) -> None:
        read = self._read or read
        assert read is not None  # noqa: S101 - see __init__
        self.outage, self._is_needed = outage, True
        try:
            if task := start(partial(self._probe, read)):  # It can be cancelled before it begins.
                task.add_done_callback(lambda ended: self._close() if ended.cancelled() else None)
        except BaseException as error:  # A signal must not leave it open without a probe.
            self._close()
            if not isinstance(error, Closed):
                raise

    def _close(self) -> None:
        self.has_timed_out, self.outage = False, None

    async def _probe(self, read: Read) -> None:
        try:
            while self._is_needed:
                self._is_needed = False
                with suppress(Unavailable, DeadlineExceeded):
                    await read(timeout=PROBE_SECONDS)
                    self.on_answer()
                    break
        except KvorumError:  # The next call can raise this error itself.
            self.on_answer()
        finally:
            self._close()


_registry: Final = PerProcess(WeakKeyDictionary[object, dict[Hashable, list[Any]]])


def breakers_of[B: CircuitBreaker](
    owner: object, kind: Hashable, number: int, create: Callable[[int], B]
) -> list[B]:
    """Return this number of circuit breakers. At the first call, `create` gets each position.

    They must not refer to their owner, which would then stay in the registry forever.
    """
    registry = _registry.get()
    kinds = registry.get(owner) or registry.setdefault(owner, {})
    key = kind, number
    return kinds.get(key) or kinds.setdefault(key, list(map(create, range(number))))


def known_breakers(owner: object) -> list[list[CircuitBreaker]]:
    """Return each result that `breakers_of` has had for this owner."""
    return list(_registry.get().get(owner, {}).values())


@dataclass(slots=True)
class Guard:
    """The block of one call. `contextmanager` would take longer than an embedded read."""

    needed: Sequence[CircuitBreaker]
    start: Start | None
    """None if the call is too short to show an outage."""
    related: Sequence[CircuitBreaker] = ()
    """Without `admit`, only a timeout of one of these can refuse the call."""
    read: Read | None = None
    began: int = 0

    def __enter__(self) -> None:
        for breaker in self.needed:
            if breaker.outage is not None and any(one.has_timed_out for one in self.related):
                breaker.refuse()
        self.began = now()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        for breaker in self.needed:
            if error is None:
                breaker.on_answer()
            elif isinstance(error, KvorumError) and self.start is not None:
                breaker.on_error(error, self.began, self.start, self.read)
