"""A model of the rate limits, which stores the time of every request.

In the model, the settings of a key never change, except for the algorithm.
"""

from dataclasses import dataclass
from fractions import Fraction
from math import ceil

from kvorumpb.v1.command_pb2 import RateLimit

type Events = tuple[tuple[int, Fraction], ...]
"""Times with their costs. A refund has a negative cost."""


@dataclass(frozen=True, slots=True)
class Taken:
    """The requests that a rate limit has allowed."""

    algorithm: RateLimit.Algorithm.ValueType
    events: Events
    expire_time_ms: int


def has_room(limit: RateLimit, events: Events, now: int) -> bool:
    return not limit.cost or counted(limit, events, now) + limit.cost <= limit.limit


def counted(limit: RateLimit, events: Events, now: int) -> Fraction:
    """The sum of the costs that count now, by the definition of the algorithm."""
    window = limit.window_ms
    match limit.algorithm:
        case RateLimit.SLIDING_LOG:
            return Fraction(sum(cost for time, cost in events if time + window > now))
        case RateLimit.SLIDING_COUNTER:
            current, previous = _sum_at(limit, events, now), _sum_at(limit, events, now - window)
            return current + previous * (1 - Fraction(now % window, window))
        case _:
            level, last = Fraction(0), 0
            for time, cost in (*events, (now, Fraction(0))):
                level = max(level - Fraction(limit.limit * (time - last), window), Fraction(0))
                level, last = max(level + cost, Fraction(0)), time
            return level


def adjusted(limit: RateLimit, events: Events, now: int) -> Events:
    """The events after the adjustment of the limit."""
    adjustment = limit.adjustment
    amount, cost, time = adjustment.amount, adjustment.taken, adjustment.taken_at_ms
    if amount > 0:
        return (*events, (now, Fraction(amount)))
    if limit.algorithm == RateLimit.GCRA:
        left = cost - Fraction(limit.limit * max(now - time, 0), limit.window_ms)
        return (*events, (now, -Fraction(max(min(-amount, left), 0))))
    return (*events, (time, -Fraction(min(-amount, cost, _sum_at(limit, events, time)))))


def taken(limit: RateLimit, events: Events, now: int) -> Taken:
    """The stored requests, until none of them counts."""
    window = limit.window_ms
    last = max((time for time, _ in events if _sum_at(limit, events, time)), default=-2 * window)
    match limit.algorithm:
        case RateLimit.SLIDING_LOG:
            expire_time_ms = last + window
        case RateLimit.SLIDING_COUNTER:
            expire_time_ms = last - last % window + 2 * window
        case _:
            expire_time_ms = now + ceil(counted(limit, events, now) * window / limit.limit)
    return Taken(limit.algorithm, events, expire_time_ms)


def _sum_at(limit: RateLimit, events: Events, at: int) -> Fraction:
    """The costs at this time. A sliding counter only knows the fixed window of a time."""
    length = limit.window_ms if limit.algorithm == RateLimit.SLIDING_COUNTER else 1
    return Fraction(sum(cost for time, cost in events if time // length == at // length))
