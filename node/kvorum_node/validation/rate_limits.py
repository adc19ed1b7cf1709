"""Validates rate limits before they are proposed.

machine/transactions/rate_limits.py can apply every rate limit that passes.
"""

from typing import Final

from kvorum import limits
from kvorum._base.protocol.operations import qualified_key
from kvorum.errors import InvalidArgument, LimitExceeded
from kvorum_node.validation.parts import shown, too_long
from kvorumpb.v1.command_pb2 import RateLimit, RateLimitOperation

_LARGEST: Final[dict[RateLimit.Algorithm.ValueType, str]] = {
    RateLimit.SLIDING_LOG: "MAX_SLIDING_LOG_LIMIT",
    RateLimit.SLIDING_COUNTER: "MAX_RATE_LIMIT",
    RateLimit.GCRA: "MAX_RATE_LIMIT",
}
"""The name of the maximum in kvorum.limits, by algorithm."""
_ID_BYTES: Final = 32


def validate_rate_limit(operation: RateLimitOperation, where: str, taken: set[bytes]) -> None:
    """Raises InvalidArgument or LimitExceeded.

    Args:
        operation: to be validated.
        where: the name of the operation for error messages.
        taken: the keys of the rate limits in earlier operations. This function adds the new ones.
    """
    count = len(operation.limits)
    if count == 0:
        raise InvalidArgument(f"{where} of the transaction has no rate limit: add at least one")
    if count > limits.MAX_RATE_LIMITS:
        raise _exceeded(
            f"{where} of the transaction has {count:,} rate limits, more than"
            f" {limits.MAX_RATE_LIMITS}: leave some out",
            "MAX_RATE_LIMITS",
            count,
        )
    for limit in operation.limits[:]:
        _validate_key(limit.key, where)
        if (key := qualified_key(limit)) in taken:
            raise InvalidArgument(
                f"{where} of the transaction uses the rate limit {shown(limit.key)} a second time:"
                " use it once, with the total cost"
            )
        taken.add(key)
        _validate_setting(limit)
        _validate_cost(limit)
        if limit.HasField("adjustment"):
            _validate_adjustment(limit)


def _validate_key(key: bytes, where: str) -> None:
    if not key:
        raise InvalidArgument(
            f"a key of a rate limit in {where} is empty: it must have at least one byte"
        )
    if len(key) > limits.MAX_KEY_BYTES:
        raise too_long("the key of the rate limit", key)


def _validate_setting(limit: RateLimit) -> None:
    name = _LARGEST.get(limit.algorithm)
    if name is None:
        raise InvalidArgument(
            f"the rate limit {shown(limit.key)} has the algorithm {limit.algorithm}, which this"
            " node does not know: set SLIDING_LOG, SLIDING_COUNTER or GCRA"
        )
    if limit.limit < 1:
        raise InvalidArgument(
            f"the rate limit {shown(limit.key)} allows {limit.limit}: give a limit of at least 1"
        )
    largest: int = getattr(limits, name)
    if limit.limit > largest:
        helps = (
            ": use SLIDING_COUNTER or GCRA, which do not store each event"
            if limit.algorithm == RateLimit.SLIDING_LOG
            else ": count in larger units"
        )
        raise _exceeded(
            f"the rate limit {shown(limit.key)} allows {limit.limit:,}, more than the {largest:,}"
            f" of its algorithm{helps}",
            name,
            limit.limit,
        )
    if limit.window_ms < 1:
        raise InvalidArgument(
            f"the rate limit {shown(limit.key)} has a window of {limit.window_ms} ms: give at"
            " least 1"
        )
    if limit.window_ms > limits.MAX_RATE_WINDOW_MS:
        raise _exceeded(
            f"the rate limit {shown(limit.key)} has a window of {limit.window_ms:,} ms, more than"
            f" {limits.MAX_RATE_WINDOW_MS:,}: shorten it",
            "MAX_RATE_WINDOW_MS",
            limit.window_ms,
        )


def _validate_cost(limit: RateLimit) -> None:
    if limit.burst:
        if limit.algorithm != RateLimit.GCRA:
            raise InvalidArgument(
                f"the rate limit {shown(limit.key)} has a burst, which only GCRA supports: leave it"
                " out"
            )
        if not 0 < limit.burst <= limit.limit:
            raise InvalidArgument(
                f"the rate limit {shown(limit.key)} has a burst of {limit.burst:,}: give 1 to its"
                f" limit, {limit.limit:,}, or 0 for the limit"
            )
    if limit.cost < 0:
        raise InvalidArgument(
            f"the cost {limit.cost} at the rate limit {shown(limit.key)} is negative: give at"
            " least 1, or 0 to read the state of the limit"
        )


def _validate_adjustment(limit: RateLimit) -> None:
    adjustment, what = limit.adjustment, f"the adjustment of the rate limit {shown(limit.key)}"
    if limit.cost or limit.reset:
        raise InvalidArgument(f"{what} has a cost or a reset: leave them out")
    if not 0 < len(adjustment.id) <= _ID_BYTES:
        raise InvalidArgument(f"{what} needs an id of 1 to {_ID_BYTES} bytes")
    if adjustment.taken < 0 or adjustment.taken_at_ms < 0:
        raise InvalidArgument(f"{what} needs the cost and the log time of the request")


def _exceeded(message: str, limit: str, actual: int) -> LimitExceeded:
    maximum: int = getattr(limits, limit)
    return LimitExceeded(message, limit=limit, maximum=maximum, actual=actual)
