"""Numbers, sizes and times for people. Each function is a filter of the templates."""

import math
from datetime import UTC, datetime, timedelta
from typing import Final

from kvorum.units import format_duration, format_size

UNKNOWN: Final = "\N{EN DASH}"
"""The text for None."""


def number(value: float | None) -> str:
    """Format a number as 1,234,567. Only numbers below 100 keep decimal places: 0.25, 12.5."""
    if value is None:
        return UNKNOWN
    return f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 2):.3g}"


def counted(value: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun, such as "1 key" or "1,200 keys"."""
    return f"{value:,} {singular if value == 1 else plural or singular + 's'}"


def size(value: int | None) -> str:
    """Format a number of bytes, such as "512 B" or "1.5 KiB"."""
    return UNKNOWN if value is None else format_size(value)


def duration(value: float | timedelta | None) -> str:
    """Format seconds or a timedelta, such as "250ms", "5m3s" or "2d4h"."""
    if value is None:
        return UNKNOWN
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return "forever" if seconds == math.inf else format_duration(seconds)


def moment(value: datetime | None) -> str:
    """Format a time in the zone of the console's machine, such as "2026-03-01 14:05:09 CET"."""
    return UNKNOWN if value is None else value.astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")


def relative(value: datetime | None) -> str:
    """Format a time relative to now, such as "5m ago" or "in 42s"."""
    if value is None:
        return UNKNOWN
    seconds = round((value - datetime.now(UTC)).total_seconds())
    if seconds == 0:
        return "now"
    return f"in {duration(seconds)}" if seconds > 0 else f"{duration(-seconds)} ago"


FILTERS: Final = {
    function.__name__: function for function in (number, counted, size, duration, moment, relative)
}
