"""Lets calls wait for a failover, but not for the whole of a long outage.

    calls wait for the store ──(a call times out)──> calls raise its error at once
               ^                                                   │
               └────────────(the store answers the probe)──────────┘

The probe is a read in the background. No request waits for it, because a worker that serves one
request at a time would then be blocked for most of the outage. The probe also ends when no call has
needed the store for PROBE_SECONDS.

guarded.py uses this class for all calls of a store, and the integrations for their own calls.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from typing import Final, Protocol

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
"""The timeout of the read that checks a namespace after a timeout in another one."""

Probe = Future[None] | asyncio.Task[None]

_moments: Final = count(1)
"""Orders the beginnings of calls and their answers."""


class Read(Protocol):
    """A call that changes nothing, and that the store answers only if it has a leader."""

    def __call__(self, *, timeout: float) -> Awaitable[object]: ...


class CircuitBreaker:
    """Refuses calls during an outage, while a probe waits for the store to answer.

    All threads may use it. At worst, a race starts a second probe or lets another call wait.
    """

    def __init__(self) -> None:
        self._probe: Probe | None = None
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

    @staticmethod
    def now() -> int:
        """Return a moment that is later than all earlier ones."""
        return next(_moments)

    def on_answer(self) -> None:
        self.answered_at = next(_moments)

    def is_outage(self, error: KvorumError, began: int) -> bool:
        """Whether the error of a call that began at this moment shows an outage."""
        if isinstance(error, TooStale) or (
            isinstance(error, DeadlineExceeded) and "limit" in error.metadata
        ):
            return False  # A node has answered with this error.
        # If other calls were answered in the meantime, only this call was slow.
        return isinstance(error, Unavailable | DeadlineExceeded) and self.answered_at < began

    def admit(self) -> None:
        if self.is_open:
            self._is_needed = True
            raise self._refusal()

    def open(self, error: KvorumError, start_probe: Callable[[], Probe]) -> bool:
        """Refuse calls until the probe ends. Return False if nothing has changed."""
        # A probe would keep gRPC running while uWSGI forks, which breaks all workers.
        if self.is_open or may_fork_unannounced():
            return False
        self._cause, self._is_needed = str(error), True
        self._unreachable = error.nodes if isinstance(error, NoNodeReachable) else ()
        self._probe, self._has_probe_ended = None, False
        with suppress(Closed):
            self._probe, self._stamp = start_probe(), ProcessStamp()
        return True

    async def probe(self, read: Read) -> None:
        # Any other error also ends the probe, so that the next call can raise that error itself.
        with suppress(KvorumError):
            while self._is_needed:
                self._is_needed = False
                with suppress(Unavailable, DeadlineExceeded):
                    await read(timeout=PROBE_SECONDS)
                    self.on_answer()
                    break
        self._has_probe_ended = True

    def _refusal(self) -> KvorumError:
        """An error of the class that the call would raise if it waited."""
        message = f"the store has not answered since an earlier call: {self._cause}"
        if self._unreachable:
            return NoNodeReachable(message, nodes=self._unreachable)
        return DeadlineExceeded(message, maybe_applied=False)
