"""Converts durations to milliseconds, the unit of the protocol.

A duration is a number of seconds or a timedelta, and at least one millisecond. 0 is refused,
because it means "forever" in the protocol. Callers leave the argument out for this. The parameters
accept any object, because callers may not use a type checker.

A number within a year of the present Unix time, in seconds or milliseconds, is refused. It is
almost certainly a point in time, and would keep a key for more than 50 years.
"""

import time
from datetime import timedelta
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidArgument, LimitExceeded

Duration = float | timedelta
"""Seconds, or a timedelta."""

_YEAR_SECONDS: Final = 365 * 24 * 3600
_MIN_UNIX_SECONDS: Final = 10**9
"""Shorter durations are not compared with the clock."""


class Seconds(float):
    """Seconds that are known to be a duration, such as a stored TTL, whatever their number."""

    __slots__ = ()


def to_milliseconds(name: str, duration: object) -> int:
    """Return the milliseconds of the argument with this name.

    Raises:
        InvalidArgument: it is not a duration of at least one millisecond, or is a Unix time.
        LimitExceeded: it is longer than 100 years.
    """
    return _milliseconds(name, duration, "MAX_TTL_MS", limits.MAX_TTL_MS)


def ttl_to_milliseconds(ttl: object) -> int:
    """Like `to_milliseconds`, for a TTL. None becomes 0: the key does not expire."""
    return 0 if ttl is None else to_milliseconds("ttl", ttl)


def window_to_milliseconds(window: object) -> int:
    """Like `to_milliseconds`, for the window of a rate limit, which has up to 366 days."""
    return _milliseconds("window", window, "MAX_RATE_WINDOW_MS", limits.MAX_RATE_WINDOW_MS)


def to_seconds(milliseconds: int) -> float:
    """Convert milliseconds to the seconds that the methods of a store accept."""
    seconds = milliseconds / 1000
    return seconds if seconds < _MIN_UNIX_SECONDS else Seconds(seconds)


def refuse_unix_time(name: str, given: float) -> None:
    """Raise `InvalidArgument` if the number is a point in time, and not a duration.

    Whole years are accepted, so that a constant for "forever" does not fail when its time comes.
    """
    if not _MIN_UNIX_SECONDS < given < limits.MAX_INTEGER or isinstance(given, Seconds):
        return
    now = time.time()
    is_near = any(abs(given - now * unit) < _YEAR_SECONDS * unit for unit in (1, 1000))
    if is_near and given % _YEAR_SECONDS:
        raise InvalidArgument(
            f"{name} is {given!r}, which is a Unix time: give the seconds from now, such as"
            " expires_at - time.time()"
        )


def _milliseconds(name: str, given: object, limit: str, maximum: int) -> int:
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    # `not seconds >= 0.001` also refuses NaN.
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds >= 0.001:
        raise InvalidArgument(
            f"{name} must be a number of seconds from 0.001, or a timedelta, not {given!r}"
        )
    if seconds > _MIN_UNIX_SECONDS and not isinstance(given, timedelta):
        refuse_unix_time(name, seconds)
    if seconds > maximum / 1000:
        raise LimitExceeded(
            f"{name} is {given!r}, more than {maximum // 86_400_000:,} days",
            limit=limit,
            maximum=maximum,
            # Infinity cannot be rounded.
            actual=round(seconds * 1000) if seconds < limits.MAX_INTEGER else limits.MAX_INTEGER,
        )
    return round(seconds * 1000)
