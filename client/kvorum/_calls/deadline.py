"""The timeout of a call that needs several round trips, and its pauses after conflicts."""

import asyncio
from random import SystemRandom
from typing import Final, Protocol, Self

from kvorum._base.platform.clocks import monotonic
from kvorum._base.threads.caller import enter_event_loop
from kvorum._calls.arguments import check_timeout
from kvorum.errors import Conflict, DeadlineExceeded
from kvorum.limits import DEFAULT_TRANSACTION_ATTEMPTS

FIRST_PAUSE_SECONDS: Final = 0.004
"""The maximum pause before the second attempt. It doubles for each further attempt."""
MAX_PAUSE_SECONDS: Final = 0.25


class _Store(Protocol):
    @property
    def timeout(self) -> float: ...


class Deadline:
    """One timeout for all round trips and attempts of a call. It begins with the object.

        deadline = Deadline.of(kv, timeout)
        while old := await kv.get(key, timeout=deadline.left()):
            try:
                return await kv.put(key, f(old), revision=old.revision, timeout=deadline.left())
            except Conflict as conflict:
                await deadline.back_off(conflict)

    Its errors say that nothing was written, so the write must be the last step that uses `left`.
    """

    __slots__ = ("_began", "_conflicts", "_seconds")

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._began = monotonic()
        self._conflicts = 0

    @classmethod
    def of(cls, kv: _Store, timeout: float | None) -> Self:
        """Begin a call with this `timeout` in seconds. None stands for the default of the store."""
        return cls(kv.timeout if timeout is None else check_timeout(timeout))

    @property
    def seconds_left(self) -> float:
        """The rest of the timeout, or 0. It falls in steps of 10 ms, because errors show it."""
        return max(self._seconds - (monotonic() - self._began) // 0.01 / 100, 0.0)

    def left(self) -> float:
        """Return the timeout for the next round trip. Raises `DeadlineExceeded` if none is left."""
        if seconds := self.seconds_left:
            return seconds
        raise self._exceeded()

    async def back_off(
        self, conflict: Conflict | None = None, *, attempts: int = DEFAULT_TRANSACTION_ATTEMPTS
    ) -> None:
        """Pause after an attempt that has lost against another writer.

        Raises the `conflict` if this was the last of the `attempts`, or if there is no time for
        another one. Without a `conflict`, only the timeout ends the attempts: `DeadlineExceeded`.
        """
        self._conflicts += 1
        pause = _pause_seconds(self._conflicts)
        is_late = pause >= self.seconds_left
        if conflict is not None and (is_late or self._conflicts >= attempts):
            raise Conflict(
                f"{conflict.message} (attempt {self._conflicts} of {attempts})",
                check=conflict.check,
                key=conflict.key,
                range=conflict.range,
            ) from None
        if is_late:
            raise self._exceeded()
        await enter_event_loop()
        await asyncio.sleep(pause)

    def _exceeded(self) -> DeadlineExceeded:
        cause = f" (conflicts with other writers: {self._conflicts})" if self._conflicts else ""
        return DeadlineExceeded(
            f"the call has not ended within {self._seconds:g} s{cause}; nothing was written"
        )


def _pause_seconds(attempts: int) -> float:
    """Return a random pause, so that conflicting writers do not run together again."""
    longest = min(MAX_PAUSE_SECONDS, FIRST_PAUSE_SECONDS * 2.0 ** min(attempts - 1, 16))
    return SystemRandom().uniform(0, longest)
