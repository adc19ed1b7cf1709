"""Lets calls wait for a failover, but not for the whole of a long outage.

    closed: calls pass ───────────(a call times out)───────────> open: calls raise its error at once
        │                                                           ^
        └──(a peer opens)──> suspect: calls wait for the probe ─────┘ (after SUSPECT_SECONDS)

Rules:

- A circuit breaker stands for the calls to one group that have one timeout. guarded.py passes the
  calls of a store through it, and the integrations their own calls.
- The circuit breakers of one `open` are peers. One that opens makes the others suspect. Otherwise,
  an outage would block a worker once for each namespace, partition and integration.
- This does not apply to peers with a longer timeout, whose calls may outlast a failover. Calls that
  need no leader are suspect only if no node has answered, because finding one can take longer.
- The probe is a read in the background, and its answer closes the circuit breaker. If requests
  tried the store instead, a worker that serves one at a time would be blocked for most of the
  outage. The probe also ends when no call has needed the store for PROBE_SECONDS.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from itertools import count
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from kvorum._platform.forks import may_fork_unannounced
from kvorum._platform.process_stamp import ProcessStamp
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

Start = Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
"""Starts work in the event loop of the store. It may raise `Closed`."""

now: Final = count(1).__next__
"""Returns a moment that is later than all earlier ones."""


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


class Peers:
    """The circuit breakers of one `open`. All threads may use it."""

    def __init__(self) -> None:
        self.opened_at = 0
        """The moment of the last timeout that has opened one of them."""
        self._all = WeakValueDictionary[int, "CircuitBreaker"]()

    def add(self, breaker: "CircuitBreaker") -> None:
        self._all[now()] = breaker

    def in_this_process(self) -> list["CircuitBreaker"]:
        found = (reference() for reference in self._all.valuerefs())
        return [one for one in found if one is not None and not one.stamp.is_inherited()]


class CircuitBreaker:
    """Refuses calls during an outage, while a probe waits for the store to answer.

    All threads may use it. At worst, a race starts a second probe or lets another call wait.
    """

    def __init__(
        self, peers: Peers, timeout_seconds: float, read: Read, *, needs_leader: bool = True
    ) -> None:
        self.stamp: Final = ProcessStamp()
        """A forked process needs a new circuit breaker, because it has no probe."""
        self.outage: _Outage | None = None
        """Why the probe runs. None if the circuit breaker is closed."""
        self._peers, self._timeout_seconds, self._read = peers, timeout_seconds, read
        self._needs_leader = needs_leader
        self._suspect_until = 0.0
        self._is_needed = False
        """A call has failed since the last read of the probe began."""
        self._answered_at = 0
        peers.add(self)

    @property
    def is_in_doubt(self) -> bool:
        """Whether a call has to await `admit` first."""
        return self.outage is not None or self._answered_at < self._peers.opened_at

    async def admit(self, timeout_seconds: float, start: Start) -> None:
        """Return if a call with this timeout may be sent. Otherwise raise its error."""
        if self.outage is None:  # It may be younger than the outage, or its probe was not needed.
            self._inform_peers(start)
        deadline = monotonic() + timeout_seconds
        await asyncio.sleep(0)  # A caller that retries at once must let the probe run.
        while (outage := self.outage) is not None:
            if monotonic() >= min(self._suspect_until, deadline):
                self._is_needed = True
                raise outage.refusal()
            await asyncio.sleep(_POLL_SECONDS)

    def on_answer(self) -> None:
        self._answered_at = now()

    def is_outage(self, error: KvorumError, began: int) -> bool:
        """Whether the error of a call that began at this moment shows an outage."""
        if isinstance(error, TooStale) or (
            isinstance(error, DeadlineExceeded) and "limit" in error.metadata
        ):
            return False  # A node has answered with this error.
        # If other calls were answered in the meantime, only this call was slow.
        return isinstance(error, Unavailable | DeadlineExceeded) and self._answered_at < began

    def open(self, error: KvorumError, start: Start) -> None:
        """Refuse calls until the probe ends, and make the peers suspect."""
        self._suspect_until = 0.0
        # A probe would keep gRPC running while uWSGI forks, which breaks all workers.
        if self.outage is None and not may_fork_unannounced():
            nodes = error.nodes if isinstance(error, NoNodeReachable) else ()
            self._peers.opened_at = moment = now()
            self._start_probe(_Outage(moment, self._timeout_seconds, str(error), nodes), start)
            self._inform_peers(start)

    def suspect(self, outage: _Outage, start: Start) -> None:
        """Start the probe if the outage of a peer may affect the calls."""
        is_news = self.outage is None and self._answered_at < outage.moment
        is_affected = self._needs_leader or outage.unreachable
        if is_news and is_affected and self._timeout_seconds <= outage.timeout_seconds:
            self._suspect_until = monotonic() + min(SUSPECT_SECONDS, self._timeout_seconds)
            self._start_probe(outage, start)

    def _inform_peers(self, start: Start) -> None:
        peers = self._peers.in_this_process()
        for outage in filter(None, {peer.outage for peer in peers}):
            for peer in peers:
                peer.suspect(outage, start)

    def _start_probe(self, outage: _Outage, start: Start) -> None:
        self.outage, self._is_needed = outage, True
        try:
            start(self._probe)
        except BaseException as error:  # A signal must not leave it open without a probe.
            self.outage = None
            if not isinstance(error, Closed):
                raise

    async def _probe(self) -> None:
        try:
            while self._is_needed:
                self._is_needed = False
                with suppress(Unavailable, DeadlineExceeded):
                    await self._read(timeout=PROBE_SECONDS)
                    self.on_answer()
                    break
        except KvorumError:  # The next call can raise this error itself.
            self.on_answer()
        finally:
            self.outage = None
