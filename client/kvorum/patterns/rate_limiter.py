"""Rate limits that the store decides with its own clock.

    rate_limit:NAME:IDENTIFIER      the events of one user, address, ...

Rate limits are not records: `list` does not return them, and they have no history. The store
deletes them when their events no longer count.

Rule of this file: the store counts events and measures time. The client only waits.

A *receipt* describes an allowed check, so that the store needs no state for checks that are never
adjusted. Its form is `RANDOM:LOG_TIME_MS:COST:ALGORITHM:WINDOW_MS:KEY`.
"""

import math
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from random import SystemRandom
from typing import Final

from kvorum import keys
from kvorum.durations import Duration, to_milliseconds, to_seconds, window_to_milliseconds
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.model import Adjustment, Algorithm, RateLimit, RateLimitState
from kvorum.patterns.counter import Adding
from kvorum.patterns.shared.arguments import Id, check_id, check_text, check_type, check_writes
from kvorum.patterns.shared.computed_windows import windows_of
from kvorum.toolkit import Deadline, check_partition_of_writes, check_store, sleep_while_open
from kvorum.toolkit._inner import monotonic

_FIRST_JITTER_SECONDS: Final = 0.01
"""The maximum that `acquire` adds to its first pause. It doubles with each refusal, because each
one shows that other callers wait for the same moment."""
_MAX_JITTER_SECONDS: Final = 1.0
_RECEIPT: Final = re.compile(
    "([0-9a-f]{24}):([0-9]{1,18}):([0-9]{1,18}):([^:]+:[^:]+):(.+)", re.DOTALL
)


@dataclass(frozen=True, slots=True)
class RateStanding:
    """The state of a limit for one identifier. True if it has room."""

    name: str
    """The name of the limiter."""

    limit: int
    """The maximum number of events in a window."""

    remaining: int
    """How much can be taken now."""

    reset_after: float
    """Seconds until the full limit is available, if nothing is taken in the meantime."""

    reset_at: datetime
    """The same as a time, by the clock of the store (log time)."""

    more_after: float = field(default=0.0, kw_only=True)
    """Seconds until more than `remaining` is available. 0 if the full limit is available."""

    @property
    def allowed(self) -> bool:
        """Whether a check with a cost of 1 would be allowed now."""
        return self.remaining > 0

    def __bool__(self) -> bool:
        return self.allowed


@dataclass(frozen=True, slots=True)
class RateDecision(RateStanding):
    """Whether a limit has allowed a request, and its state after that. True if allowed."""

    # Without `field`, the inherited property would be the default.
    allowed: bool = field()
    """The limit had room for the cost. If another limit of the same call had none, nothing was
    taken."""

    retry_after: float
    """Seconds until the limit has room for the same cost. 0 if it had room."""

    is_too_large: bool = field(default=False, kw_only=True)
    """The cost is above the limit or the burst, so waiting does not help. `retry_after` is then one
    window."""

    receipt: str = field(default="", kw_only=True, repr=False, compare=False)
    """Identifies this check for `RateLimiter.adjust`, in any process. Empty after a refusal. Do not
    accept it from a client, who could raise the cost in it."""


@dataclass(frozen=True, slots=True)
class RateDecisions:
    """The result of checking several limits: all of them were charged, or none. True if allowed."""

    allowed: bool
    """All limits had room."""

    decisions: tuple[RateDecision, ...]
    """The decision of each limit, in the order of the checks."""

    @property
    def refused_by(self) -> tuple[str, ...]:
        """The names of the limiters that had no room."""
        return tuple(decision.name for decision in self.decisions if not decision.allowed)

    @property
    def retry_after(self) -> float:
        """Seconds until all limits have room. 0 if they had room."""
        return max(decision.retry_after for decision in self.decisions)

    @property
    def is_too_large(self) -> bool:
        """Whether a limit can never allow its cost."""
        return any(decision.is_too_large for decision in self.decisions)

    @property
    def tightest(self) -> RateDecision:
        """The decision to show to a client: the longest `retry_after`, or else the lowest
        `remaining`."""
        return min(self.decisions, key=lambda decision: (-decision.retry_after, decision.remaining))

    def __bool__(self) -> bool:
        return self.allowed


class RateLimiter:
    """Allows at most `limit` events in a `window` (seconds, or a timedelta) for each identifier.

    Guarantee: the store decides all checks one after the other, by log time. Clocks of clients and
    followers have no influence. A check that was retried counts once. The `algorithm` decides how
    exact the limit is:

    - "sliding_log": no window, wherever it begins, contains more than `limit` events (up to
      10,000).
    - "sliding_counter": approximate, with two numbers instead of a log. It assumes that the events
      of the previous window were spread evenly.
    - "gcra": evenly spaced events after a `burst`, which is `limit` by default.

    Cost: one round trip for each check, `adjust`, `peek` and `reset`. A refusal writes nothing.

    Limiters with the same name count separately if their windows or algorithms differ. The window
    must therefore be constant. A window that is computed for each request would limit nothing, so a
    check raises `InvalidArgument` if this process uses more than 16 windows for its identifier.
    """

    def __init__(
        self,
        kv: KV,
        name: str,
        *,
        limit: int,
        window: Duration,
        algorithm: Algorithm = "sliding_log",
        burst: int | None = None,
    ) -> None:
        check_store(kv)
        self._kv = kv  # not the result of the check: stores are compared by identity
        self._name = keys.check_name(name, "a rate limiter")
        self._prefix = keys.prefix("rate_limit", name)
        self._limit = limit
        self._window = window
        self._algorithm = algorithm
        self._burst = burst
        self._windows = windows_of(kv, name, self.window)
        self._counting = f"{algorithm}:{window_to_milliseconds(window)}"
        # Raise errors for an invalid limit now, and not at the first check.
        kv.atomic().rate_limit(self.rule("anybody", cost=0))

    @property
    def kv(self) -> KV:
        """The store that decides."""
        return self._kv

    @property
    def name(self) -> str:
        return self._name

    @property
    def limit(self) -> int:
        """The maximum number of events in a window."""
        return self._limit

    @property
    def window(self) -> float:
        """The length of the window in seconds."""
        return to_seconds(window_to_milliseconds(self._window))

    def rule(self, identifier: Id, cost: int = 1, *, reset: bool = False) -> RateLimit:
        """The argument for `KV.rate_limit`, or for a transaction that also does something else.

        The identifier can be any text, including an empty one. An int or a UUID means its text.
        """
        key = keys.below(self._prefix, check_id("the identifier", identifier))
        if cost and self._windows.are_many:
            self._windows.note(key, self.window)
        return RateLimit(
            key,
            self._limit,
            self._window,
            self._algorithm,
            cost=cost,
            burst=self._burst,
            reset=reset,
        )

    async def check(
        self, identifier: Id, cost: int = 1, *, timeout: float | None = None
    ) -> RateDecision:
        """Take `cost` for the identifier if there is room. Return the decision.

        A cost that the limit can never allow gets a refusal with `is_too_large`. A cost of 0 is
        refused only while `adjust` has overdrawn the limit.
        """
        decisions = await self.check_all([(self, identifier, cost)], timeout=timeout)
        return decisions.decisions[0]

    async def acquire(
        self,
        identifier: Id,
        cost: int = 1,
        *,
        wait: Duration | None = None,
        timeout: float | None = None,
    ) -> RateDecision:
        """Wait until there is room, and take `cost` for the identifier. Return the last decision.

        `wait` limits the waiting (seconds, or a timedelta). The result is a refusal as soon as its
        `retry_after` is longer than the rest of this time. Callers are not served in order.
        `timeout` applies to each check, and an error of `check` ends the waiting. Without `wait`,
        a cost that the limit can never allow raises `InvalidArgument`.
        """
        end = math.inf if wait is None else monotonic()
        if wait:
            end += to_seconds(to_milliseconds("wait", wait))
        jitter = _FIRST_JITTER_SECONDS
        while True:
            decision = await self.check(identifier, cost, timeout=timeout)
            spare = end - monotonic() - decision.retry_after
            if decision.is_too_large and wait is None:
                raise InvalidArgument(f"the cost {cost:,} is more than {self!r} ever allows")
            if decision or decision.is_too_large or spare < 0:
                return decision
            extra = SystemRandom().uniform(0, min(jitter, spare))
            await sleep_while_open(self._kv, decision.retry_after + extra)
            jitter = min(2 * jitter, _MAX_JITTER_SECONDS)

    @staticmethod
    async def check_all(
        checks: Sequence[tuple[RateLimiter, Id, int]], *, timeout: float | None = None
    ) -> RateDecisions:
        """Take from all limits if all of them have room, and otherwise from none. One round trip.

        Each check consists of a limiter, an identifier and a cost. There can be up to
        `limits.MAX_RATE_LIMITS` checks. All limiters must use the same store. In a partitioned
        namespace, they need the same identifier, or the same hash tag in their names. A cost of 0
        beside other costs needs a second round trip.
        """
        if not all(map(_is_check, check_type("checks", checks, Sequence, "a list"))):
            raise InvalidArgument("check_all needs a list of tuples (limiter, identifier, cost)")
        if not checks:
            raise InvalidArgument("check_all needs at least one check")
        kv = checks[0][0].kv
        if any(limiter.kv is not kv for limiter, _, _ in checks):
            raise InvalidArgument("limiters that are checked together must use the same store")
        rules = [limiter.rule(identifier, cost) for limiter, identifier, cost in checks]
        states, at = await _decide(kv, rules, timeout)
        allowed, at_ms = all(states), round(at.timestamp() * 1000)
        return RateDecisions(
            allowed=allowed,
            decisions=tuple(
                RateDecision(
                    *_standing_fields(limiter, state, at),
                    state.allowed,
                    limiter.window if state.retry_after == math.inf else state.retry_after,
                    more_after=state.more_after,
                    is_too_large=state.retry_after == math.inf,
                    receipt=limiter._receipt(rule, at_ms) if allowed else "",  # noqa: SLF001 - of this class
                )
                for (limiter, _, _), rule, state in zip(checks, rules, states, strict=True)
            ),
        )

    async def adjust(self, receipt: str, amount: int, *, timeout: float | None = None) -> bool:
        """Correct the cost of an allowed check by `amount`. `receipt` is that of its decision.

        A positive amount counts from now on. It may exceed the limit, and then delays later checks.
        A negative amount gives back at most what the check has taken, and only what it still
        occupies, so a late refund has no effect.

        Each check can be adjusted once. Returns False, and changes nothing, if it was adjusted
        before. The store remembers this for two windows, and for at least ten minutes.
        """
        rule = self._adjusting(receipt, amount)
        return (await self._kv.rate_limit(rule, timeout=timeout)).allowed

    def adjust_in(self, transaction: Adding, receipt: str, amount: int) -> None:
        """Adjust as a part of a transaction: `kv.atomic()` or an attempt of `kv.transaction()`.

        If the check was adjusted before, only the other writes take effect.
        """
        check_partition_of_writes(self._kv, check_writes(transaction))
        transaction.rate_limit(self._adjusting(receipt, amount), required=False)

    async def peek(self, identifier: Id, *, timeout: float | None = None) -> RateStanding:
        """Return the state of the limit without taking anything. It is true if it has room."""
        rule = self.rule(identifier, cost=0)
        answer = await self._kv.atomic().rate_limit(rule).commit(timeout=timeout)
        [state] = answer.results[0].states
        return RateStanding(*_standing_fields(self, state, answer.at), more_after=state.more_after)

    async def reset(self, identifier: Id, *, timeout: float | None = None) -> None:
        """Forget the events of the identifier."""
        await self._kv.rate_limit(self.rule(identifier, cost=0, reset=True), timeout=timeout)

    def _receipt(self, rule: RateLimit, at_ms: int) -> str:
        return f"{os.urandom(12).hex()}:{at_ms}:{rule.cost}:{self._counting}:{rule.key!s}"

    def _adjusting(self, receipt: str, amount: int) -> RateLimit:
        if not check_text("the receipt", receipt):
            raise InvalidArgument("a refused check has taken nothing, so it cannot be adjusted")
        found = _RECEIPT.fullmatch(receipt)
        if not found or found[4] != self._counting or not found[5].startswith(self._prefix):
            raise InvalidArgument(
                f"this is no receipt of {self!r}: pass `decision.receipt` of a check with the same"
                " name, window and algorithm"
            )
        adjustment = Adjustment(bytes.fromhex(found[1]), int(found[2]), int(found[3]), amount)
        return replace(self.rule("", cost=0), key=found[5], adjustment=adjustment)

    def __repr__(self) -> str:
        return f"<RateLimiter {self._name}: {self._limit} in {self._window}, {self._algorithm}>"


async def _decide(
    kv: KV, rules: Sequence[RateLimit], timeout: float | None
) -> tuple[Sequence[RateLimitState], datetime]:
    """Return the decision for each rule, and their log time.

    The store allows each cost of 0, so such limits are read before the others take anything.
    """
    if not all(rule.cost for rule in rules):
        deadline = Deadline.of(kv, timeout)
        reading = kv.atomic().rate_limit(*(replace(rule, cost=0) for rule in rules))
        answer = await reading.commit(timeout=timeout)
        states = [
            replace(state, allowed=False, retry_after=state.overdrawn_for)
            if state.overdrawn_for and not rule.cost
            else state
            for rule, state in zip(rules, answer.results[0].states, strict=True)
        ]
        if not (all(states) and any(rule.cost for rule in rules)):
            return states, answer.at
        timeout = deadline.left()
    answer = await kv.atomic().rate_limit(*rules, required=False).commit(timeout=timeout)
    return answer.results[0].states, answer.at


def _is_check(given: object) -> bool:
    match given:
        case (RateLimiter(), _, _):
            return True
        case _:
            return False


def _standing_fields(
    limiter: RateLimiter, state: RateLimitState, at: datetime
) -> tuple[str, int, int, float, datetime]:
    """The positional fields of a `RateStanding`."""
    reset_at = at + timedelta(seconds=state.reset_after)
    return limiter.name, limiter.limit, state.remaining, state.reset_after, reset_at
