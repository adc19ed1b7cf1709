"""Checks the options of calls before anything is sent.

The parameters accept any object, because callers may not use a type checker.
"""

import math
from typing import Final, Literal, TypedDict

from kvorum import limits
from kvorum._calls.ranges import check_not_empty, encode_listed
from kvorum.codecs import Key, encode_bound, encode_key
from kvorum.durations import to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument, InvalidCursor, LimitExceeded
from kvorumpb.v1 import kv_pb2
from kvorumpb.v1.command_pb2 import KeyRange
from kvorumpb.v1.kv_pb2 import GetRequest, ListRequest
from kvorumpb.v1.watch_pb2 import BeginWatch

Consistency = Literal["linearizable", "lease", "stale"]
StrongConsistency = Literal["linearizable", "lease"]
"""The consistencies with which a read sees all acknowledged writes."""

_CONSISTENCIES: Final[dict[Consistency, kv_pb2.Consistency.ValueType]] = {
    "linearizable": kv_pb2.LINEARIZABLE,
    "lease": kv_pb2.LEASE,
    "stale": kv_pb2.STALE,
}
_CONSISTENCY_NAMES: Final = tuple(_CONSISTENCIES)
"""Unlike the dictionary, this can be searched for an argument that is not hashable."""
_NUMBERS: Final = (int, float)


# The options of methods that read, except for those that determine the type of the result. The
# overloads of these methods use them instead of repeating all parameters. Only the last overload
# and the implementation have the complete signature.


class GetOptions(TypedDict, total=False):
    revision: int | None
    consistency: Consistency | None
    max_staleness: float | None
    timeout: float | None


class RangeOptions(TypedDict, total=False):
    start: Key | None
    end: Key | None
    limit: int | None
    cursor: str | None


class ScanOptions(TypedDict, total=False):
    start: Key | None
    end: Key | None
    index: str | None
    value: Key | None
    page_size: int
    reverse: bool
    revision: int | None
    snapshot: bool
    consistency: Consistency | None
    max_staleness: float | None


class ListOptions(TypedDict, total=False):
    start: Key | None
    end: Key | None
    index: str | None
    value: Key | None
    distinct: bool
    limit: int | None
    cursor: str | None
    reverse: bool
    count: bool
    revision: int | None
    snapshot: bool
    consistency: Consistency | None
    max_staleness: float | None
    timeout: float | None


class WatchOptions(TypedDict, total=False):
    key: Key | None
    start: Key | None
    end: Key | None
    since: int | None
    previous: bool
    puts: bool
    deletes: bool
    expiries: bool
    keys_only: bool
    progress_interval: float | None


def check_history(history: object) -> float:
    """Return the seconds of the argument `history`, at least one."""
    if history == math.inf:
        return limits.MAX_HISTORY_SECONDS
    milliseconds = to_milliseconds("history", history)
    if milliseconds < 1000:
        raise InvalidArgument(f"history must be at least one second, not {history!r}")
    return to_seconds(milliseconds)


def check_progress_interval(interval: object) -> int:
    """Return the milliseconds of the argument `progress_interval`. None becomes 0, the default."""
    if interval is None:
        return 0
    milliseconds = to_milliseconds("progress_interval", interval)
    least, most = limits.MIN_PROGRESS_INTERVAL_MS, limits.MAX_PROGRESS_INTERVAL_MS
    if not least <= milliseconds <= most:
        raise InvalidArgument(
            f"progress_interval must be {to_seconds(least):g} to {to_seconds(most):g} seconds, not"
            f" {interval!r}"
        )
    return milliseconds


def check_timeout(seconds: object) -> float:
    """Return the timeout of a call. Raises `InvalidArgument` unless it is a number above 0."""
    if not isinstance(seconds, _NUMBERS) or not 0 < seconds < math.inf:
        raise InvalidArgument(f"a timeout must be a number of seconds above 0, not {seconds!r}")
    return seconds


def check_amount(amount: object) -> int:
    """Return an amount for `KV.add`. Raises `InvalidArgument` unless it is an int of 64 bits."""
    return check_integer("an amount", amount)


def check_bool(name: str, given: object) -> bool:
    """Return the argument as a bool.

    None counts as False. Types other than bool and int are refused, because the text "false" would
    count as true.
    """
    if not isinstance(given, int | None):
        raise InvalidArgument(f"{name} must be True or False, not {given!r}")
    return bool(given)


def check_integer(what: str, number: object) -> int:
    """Return the number. Raises `InvalidArgument`, naming `what`, unless it has 64 bits."""
    if (
        isinstance(number, bool)
        or not isinstance(number, int)
        or not limits.MIN_INTEGER <= number <= limits.MAX_INTEGER
    ):
        raise InvalidArgument(f"{what} must be an int of at most 64 bits, not {number!r}")
    return number


def check_lease(lease: object) -> int:
    """Return the ID of a lease, which is given as an object or as the ID."""
    number = check_integer("the ID of a lease", getattr(lease, "id", lease))
    if number == 0:
        raise InvalidArgument("the ID of a lease cannot be 0: use None for no lease")
    return number


def check_revision(revision: object) -> int:
    return check_count("a revision", revision)


def check_count(what: str, number: object) -> int:
    """Return the number. Raises `InvalidArgument`, naming `what`, unless it is an int from 0."""
    if isinstance(number, bool) or not isinstance(number, int) or number < 0:
        raise InvalidArgument(f"{what} must be an int of at least 0, not {number!r}")
    if number > limits.MAX_INTEGER:
        raise InvalidArgument(f"{what} must be at most {limits.MAX_INTEGER:,}")
    return number


def check_past_revision(revision: object) -> int:
    """Return the revision for a read request. None becomes 0, the newest revision."""
    if revision is None:
        return 0
    if not isinstance(revision, int) or not 1 <= revision <= limits.MAX_INTEGER:
        raise InvalidArgument(
            f"the revision must be an int of at least 1 and below 2^63, not {revision!r}"
        )
    return revision


def check_index(name: object) -> str:
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"the name of an index must be a str that is not empty, not {name!r}")
    return name


def check_consistency(consistency: Consistency) -> Consistency:
    """Return the consistency. Raise `InvalidArgument` if it is unknown."""
    if consistency not in _CONSISTENCY_NAMES:
        known = ", ".join(_CONSISTENCY_NAMES)
        raise InvalidArgument(f"the consistency must be one of {known}, not {consistency!r}")
    return consistency


def check_strong_consistency(consistency: StrongConsistency) -> StrongConsistency:
    """Return the consistency. Raise `InvalidArgument` unless it is "linearizable" or "lease"."""
    if consistency not in ("linearizable", "lease"):
        raise InvalidArgument(f"the consistency must be linearizable or lease, not {consistency!r}")
    return consistency


def set_consistency(
    request: GetRequest | ListRequest, consistency: Consistency, max_staleness: object
) -> None:
    """Write the consistency into the request."""
    if consistency != "linearizable":
        request.consistency = _CONSISTENCIES[check_consistency(consistency)]
    if max_staleness is None:
        return
    if consistency != "stale":
        raise InvalidArgument('max_staleness needs the consistency "stale"')
    if not isinstance(max_staleness, int | float) or not 0 < max_staleness < math.inf:
        raise InvalidArgument(
            f"max_staleness must be a number of seconds above 0, not {max_staleness!r}"
        )
    request.max_staleness_ms = max(1, int(max_staleness * 1000))


def check_cursor(cursor: object) -> str:
    """Return the page token for a request. None becomes "", the first page.

    Raises `InvalidCursor` for values that cannot be sent, because cursors can come from untrusted
    users.
    """
    if cursor is None:
        return ""
    if not isinstance(cursor, str):
        raise InvalidCursor(f"the cursor must be str, not {cursor.__class__.__name__}")
    if not cursor.isascii():
        raise InvalidCursor(
            "the cursor is not valid: pass the cursor of the previous page unchanged, or None "
            "for the first page"
        )
    return cursor


def check_limit(limit: object) -> int:
    """Return the `limit` of a page. Raises `InvalidArgument` or `LimitExceeded`."""
    if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
        raise InvalidArgument(f"the limit of a page must be an int of at least 1, not {limit!r}")
    if limit > limits.MAX_PAGE_RECORDS:
        raise LimitExceeded(
            f"the limit of a page is {limit}; at most {limits.MAX_PAGE_RECORDS} entries are "
            "allowed: continue with the cursor of the page, or use scan",
            limit="MAX_PAGE_RECORDS",
            maximum=limits.MAX_PAGE_RECORDS,
            actual=limit,
        )
    return limit


def select(
    request: ListRequest,
    prefix: Key,
    *,
    start: Key | None,
    end: Key | None,
    index: str | None,
    value: Key | None,
) -> None:
    """Write the selection of a list into the request: keys, or values of an index.

    Keys are selected by a prefix, a range or both. Index values are also selected by one value.
    """
    if index is not None:
        request.index.index = check_index(index)
    if value is not None:
        if index is None:
            raise InvalidArgument("a value needs the name of an index")
        if prefix or start is not None or end is not None:
            raise InvalidArgument("a list by index takes a value, a prefix, or a start and an end")
        request.index.value = encode_bound(value)
        return
    target = request if index is None else request.index
    if start is None and end is None:
        if prefix or index is None:
            target.prefix = encode_bound(prefix)
        return
    if prefix:
        target.range.CopyFrom(encode_listed(prefix, start, end))
    else:
        _set_range(target.range, start, end)


def select_watched(
    begin: BeginWatch, prefix: Key, key: Key | None, start: Key | None, end: Key | None
) -> None:
    """Write the selection of a watch into the request: a key, a prefix or a range."""
    is_range = start is not None or end is not None
    if (key is not None) + is_range + bool(prefix) > 1:
        raise InvalidArgument("a watch takes only one of prefix, key, and start with end")
    if key is not None:
        begin.key = encode_key(key)
    elif not is_range:
        begin.prefix = encode_bound(prefix)
    else:
        _set_range(begin.range, start, end)


def _set_range(selected: KeyRange, start: Key | None, end: Key | None) -> None:
    selected.start = b"" if start is None else encode_bound(start)
    selected.end = b"" if end is None else encode_bound(end)
    check_not_empty(start, end)
