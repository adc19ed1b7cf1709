"""Converts prefixes and ranges of keys to messages."""

import logging
from functools import cache

from kvorum import limits
from kvorum.codecs import Key, decode_key, encode_bound
from kvorum.errors import InvalidArgument, LimitExceeded
from kvorumpb.v1.command_pb2 import KeyRange


def encode_range(prefix: Key, start: Key | None, end: Key | None) -> KeyRange:
    """Return the range of a prefix, or the one from `start` (included) to `end` (excluded).

    Raises `InvalidArgument` if both are given or if the range is empty, and `LimitExceeded` if a
    bound is too long.
    """
    if start is None and end is None:
        first = _bound(prefix)
        return KeyRange(start=first, end=prefix_end(first))
    if prefix:
        raise InvalidArgument("pass a prefix, or a start and an end, but not both")
    selected = KeyRange(
        start=b"" if start is None else _bound(start), end=b"" if end is None else _bound(end)
    )
    check_not_empty(start, end)
    return selected


def encode_listed(prefix: Key, start: Key | None, end: Key | None) -> KeyRange:
    """Like `encode_range`, but for a prefix together with a range, return their intersection."""
    if not prefix or (start is None and end is None):
        return encode_range(prefix, start, end)
    outer, inner = encode_range(prefix, None, None), encode_range("", start, end)
    first = max(outer.start, inner.start)
    last = min(filter(None, (outer.end, inner.end)), default=b"")
    if last and last <= first:
        # This empty range has the permissions and the partition of the prefix, and is not NO_KEYS.
        first = last = outer.start.ljust(2, b"\0")
    return KeyRange(start=first, end=last)


def check_not_empty(start: Key | None, end: Key | None) -> None:
    if end is not None and encode_bound(end) <= encode_bound(start or b""):
        raise InvalidArgument(
            f"the range is empty: its end {end!r} is not after its start {start!r}"
        )


def note_empty(selected: KeyRange) -> None:
    """Call this if a range has no keys. Warns if its prefix looks like a pattern of Redis."""
    if selected.start.endswith(b"*") and selected.end == prefix_end(selected.start):
        _warn_of_wildcard()


@cache
def _warn_of_wildcard() -> None:
    """Warn once in a process. The message has no prefix, because keys can be secret."""
    # Unlike "kvorum.client", this logger is also shown if the program has not configured logging.
    logging.getLogger("kvorum.prefixes").warning(
        "a prefix that ends in * has selected no keys: * is not a wildcard, so pass 'user:' instead"
        " of 'user:*'"
    )


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys with the prefix. Empty if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b""


def contains(selected: KeyRange, key: bytes) -> bool:
    return selected.start <= key and (not selected.end or key < selected.end)


def describe_range(selected: KeyRange) -> str:
    start, end = decode_key(selected.start), decode_key(selected.end)
    if not selected.end:
        return f"the range from {start!r}" if start else "the range of all keys"
    return f"the range from {start!r} to {end!r}"


def _bound(key: Key) -> bytes:
    data = encode_bound(key)
    if len(data) > limits.MAX_KEY_BYTES:
        raise LimitExceeded(
            f"the bound {data[:32]!r}... has {len(data)} bytes; at most {limits.MAX_KEY_BYTES} "
            "are allowed, as in a key",
            limit="MAX_KEY_BYTES",
            maximum=limits.MAX_KEY_BYTES,
            actual=len(data),
        )
    return data
