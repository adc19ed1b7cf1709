"""Patterns for keys, as in the command SCAN of Redis. They match bytes, not characters.

    *           any bytes
    ?           one byte
    [ab] [a-c]  one of these bytes; with ^ after the bracket, any other byte

A backslash makes the next byte plain text. `fnmatch` knows neither the backslash nor `^`.
"""

import re
from typing import Final

_TOKEN: Final = re.compile(rb"\[(\^?)((?:\\.|[^]])*)]?|\\?(.)", re.DOTALL)
_RANGE: Final = re.compile(rb"\\?(.)(?:-\\?(.))?", re.DOTALL)


def escape(text: str) -> str:
    """Return the pattern that matches only this text."""
    return re.sub(r"[*?\[\\]", r"\\\g<0>", text)


def prefix_of(pattern: bytes) -> bytes:
    """Return bytes with which all matching keys begin."""
    return re.split(rb"[*?\[\\]", pattern, maxsplit=1)[0]


def translate(pattern: bytes) -> re.Pattern[bytes]:
    """Return a regular expression for `match`."""
    parts = [b""]
    for token in _TOKEN.finditer(pattern):
        negation, members, plain = token.groups()
        if token[0] == b"*":
            parts.append(b"")
        elif token[0] == b"?":
            parts[-1] += b"."
        elif plain is not None:
            parts[-1] += re.escape(plain)
        else:
            parts[-1] += (b"(?!%b)." if negation else b"(?=%b).") % _any_of(members)
    parts[-1] += rb"\Z"
    # Without atomic groups, the time would grow exponentially with the number of asterisks.
    return re.compile(parts[0] + b"".join(b"(?>.*?%b)" % part for part in parts[1:]), re.DOTALL)


def _any_of(members: bytes) -> bytes:
    ranges = (sorted(first + (last or first)) for first, last in _RANGE.findall(members))
    return b"|".join(rb"[\x%02x-\x%02x]" % (low, high) for low, high in ranges) or b"(?!)"
