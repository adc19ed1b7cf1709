"""How long a store waits for a node that owes an answer, before it turns to another one.

Leaving a node wastes the work that the node has begun. It helps only if another node will answer
sooner. The evidence for this is a silence that is much longer than the recent answers of the
cluster have taken. A fixed limit would add work exactly when the cluster is overloaded.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from kvorum._base.platform.clocks import monotonic
from kvorum._transport.cluster.known_node import Session

MIN_PATIENCE_SECONDS: Final = 0.5
_MARGIN: Final = 4
"""The patience is this multiple of the slowest recent answer. A request on a new connection
needs three round trips."""
_DECAY: Final = 0.85
"""An answer loses weight by this factor for each later one, or for each second if they are rare."""
_INITIAL_SECONDS: Final = 0.75
"""The time of an answer until there is one."""
_CHECK_SECONDS: Final = 0.4
"""The longest time between two checks of a `SilenceTimer`, because the patience can shrink."""
_CONFIRM_SECONDS: Final = 0.1


class Patience:
    """The answer times of the calls of one store. This class does no I/O.

    Any thread may use it, because a lost update does no harm.
    """

    def __init__(self) -> None:
        self._slowest_seconds = _INITIAL_SECONDS
        self._noted_at = -math.inf

    def note_answer(self, seconds: float) -> None:
        now = monotonic()
        weight = _DECAY ** max(1.0, now - self._noted_at)
        self._slowest_seconds, self._noted_at = max(seconds, weight * self._slowest_seconds), now

    def seconds(self, timeout_seconds: float) -> float:
        """Return the patience for a call. Half of its timeout is left for another node."""
        return max(MIN_PATIENCE_SECONDS, min(_MARGIN * self._slowest_seconds, timeout_seconds / 2))

    def of(self, session: Session) -> float:
        """Return the patience for the calls on a stream. Only the event loop may call this."""
        timeouts = (pending.timeout_seconds for pending in session.calls.in_flight.values())
        return self.seconds(min(timeouts, default=math.inf))


class SilenceTimer:
    """Calls `on_silence` once, when the patience that `seconds_left` returns is used up.

    Two checks must agree. After a pause of this process, such as a long garbage collection, the
    first one runs before the answers have been read.
    """

    def __init__(self, seconds_left: Callable[[], float], on_silence: Callable[[], None]) -> None:
        self._seconds_left, self._on_silence = seconds_left, on_silence
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(_CHECK_SECONDS, self._check)

    def cancel(self) -> None:
        self._timer.cancel()

    def _check(self) -> None:
        until_due = self._seconds_left() - _CONFIRM_SECONDS
        if until_due > 0:
            self._timer = self._loop.call_later(min(until_due, _CHECK_SECONDS), self._check)
        else:
            self._timer = self._loop.call_later(_CONFIRM_SECONDS, self._confirm)

    def _confirm(self) -> None:
        if self._seconds_left() <= _CONFIRM_SECONDS:
            self._on_silence()
        else:
            self._check()
