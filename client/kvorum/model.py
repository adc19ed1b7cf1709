"""Arguments and results of operations: sums, rate limits and the result of a commit."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, Protocol, Self

from kvorum.durations import Duration

Algorithm = Literal["sliding_log", "sliding_counter", "gcra"]
"""The algorithm of a rate limit: see `RateLimit`."""

type Comparison = Literal["==", "!=", "<", ">"]
"""How a check compares the field of a record, on the left, with its argument."""


class HasLeaseId(Protocol):
    @property
    def id(self) -> int: ...


type LeaseOrId = HasLeaseId | int
"""A `KeyLease`, a `LeaseInfo`, or the ID of a lease."""


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """A lease of keys, as the store has it."""

    id: int
    """A signed number of 64 bits, other than 0."""

    ttl: float
    """The seconds for which it was granted. Each renewal starts them again."""

    remaining: float
    """The seconds until it expires, unless it is renewed."""

    expires_at: datetime
    """The log time at which the lease expires, unless it is renewed."""

    keys: tuple[str, ...] | None
    """The attached keys that the user may read, in their order. None unless they were requested."""

    revision: int
    """The revision of the store at the call."""


class Sum(int):
    """The result of `add`: the value after the addition, with the attribute `applied`."""

    applied: int
    """The amount that was added. It is smaller than requested if `saturate` stopped at a bound."""

    has_ttl: bool
    """Confirms to a call with a `ttl` that the record has a TTL, or was absent. After a retry,
    False can also mean that this is unknown."""

    def __new__(cls, value: int, applied: int, *, has_ttl: bool = False) -> Self:
        self = super().__new__(cls, value)
        self.applied = applied
        self.has_ttl = has_ttl
        return self

    def __getnewargs__(self) -> tuple[int, int]:  # type: ignore[override]  # copies keep `applied`
        return int(self), self.applied


@dataclass(frozen=True, slots=True)
class Adjustment:
    """Corrects the cost of a call that a rate limit has allowed."""

    id: bytes
    """Up to 32 random bytes, chosen once for the call. A second adjustment with them is refused."""

    taken_at_ms: int
    """The log time of the call, in milliseconds since 1970."""

    taken: int
    """The cost of the call."""

    amount: int
    """A further cost, or a refund if it is negative."""


@dataclass(frozen=True, slots=True)
class RateLimit:
    """A limit on how often something may happen. Time is the log time of the store.

    The state of a limit is stored under a key of its own, apart from the records. It is deleted
    automatically when the limit has recovered completely. Use the same limit, window and algorithm
    in all calls for a key.
    """

    key: str | bytes

    limit: int
    """How much can be taken in a window, up to `limits.MAX_RATE_LIMIT`."""

    window: Duration
    """The window in seconds or as a timedelta, up to 366 days."""

    algorithm: Algorithm = "sliding_log"
    """`sliding_log` is exact: no window of this length has more than `limit`, wherever it begins.
    It stores every event, so `limit` is at most `limits.MAX_SLIDING_LOG_LIMIT`. `sliding_counter`
    is approximate: it stores two numbers, and counts the previous window in proportion. `gcra`
    spaces the events evenly, after a burst."""

    cost: int = 1
    """How much to take. 0 takes nothing, and returns the state of the limit."""

    burst: int | None = None
    """Only for `gcra`: how much can be taken at once. The maximum and the default are `limit`."""

    reset: bool = False
    """Forget everything that was taken before."""

    adjustment: Adjustment | None = None
    """Correct the cost of an earlier call instead, as in `RateLimiter.adjust`. Needs `cost=0`."""


@dataclass(frozen=True, slots=True)
class RateLimitState:
    """The state of one rate limit after the call. It is true if this limit had room."""

    allowed: bool
    """True if this limit had room."""

    remaining: int
    """How much can still be taken now."""

    retry_after: float
    """Seconds until this limit has room for the same cost; 0 if it had room. Infinite if the cost
    is above the limit or the burst."""

    reset_after: float
    """Seconds until the whole limit can be taken again, if nothing is taken until then."""

    more_after: float = 0.0
    """Seconds until more than `remaining` can be taken; 0 if the whole limit can be taken."""

    overdrawn_for: float = 0.0
    """Only for a cost of 0: seconds until no more than the limit is counted. An adjustment can
    exceed the limit."""

    def __bool__(self) -> bool:
        return self.allowed


@dataclass(frozen=True, slots=True)
class RateLimitResult:
    """The result of `rate_limit`. It is true if all limits had room. If not, nothing was taken."""

    allowed: bool
    """True if every limit had room."""

    states: tuple[RateLimitState, ...]
    """The state of each limit, in the order of the call."""

    @property
    def remaining(self) -> int:
        """How much can still be taken from every limit."""
        return min(state.remaining for state in self.states)

    @property
    def retry_after(self) -> float:
        """Seconds until all limits have room; 0 if they had room."""
        return max(state.retry_after for state in self.states)

    @property
    def reset_after(self) -> float:
        """Seconds until all limits can be taken completely again."""
        return max(state.reset_after for state in self.states)

    def __bool__(self) -> bool:
        return self.allowed

    def __iter__(self) -> Iterator[RateLimitState]:
        return iter(self.states)


@dataclass(frozen=True, slots=True)
class AtomicResult:
    """The result of `Atomic.commit`. It is true if all checks held."""

    revision: int
    """The revision of the writes. If there were none, the revision at which the transaction was
    evaluated."""

    at: datetime
    """The log time of the commit. Records with a `ttl` expire this long after it.

    For a transaction that only reads, it is the time of the newest write that it has seen.
    """

    results: tuple[Any, ...]
    """One result for each operation that ran, in order: what the method of `KV` with the same name
    returns. The page of a `list` has no cursor: continue after its last key."""

    succeeded: bool = True
    """True if all checks held. False if the operations after `otherwise` ran instead."""

    failed_check: int | None = None
    """The position of the first check that did not hold, from 0."""

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True)
class Touches:
    """The result of `KV.touches`."""

    keys: tuple[str, ...] | None
    """The keys whose expiry time has changed after `since`. It can contain some that were touched
    before. None if the store does not know them, or without `since`: any key may have changed."""

    position: int
    """Pass it as `since` to the next call. It is not a revision, because a touch creates none."""

    revision: int
    """The revision of the store at the read."""


@dataclass(slots=True)
class Size:
    """The space that a key or a prefix uses in one replica, before compression."""

    name: str
    """The key or the prefix."""

    live_bytes: int = 0
    """The current records with their index entries, and the states of rate limits."""

    history_bytes: int = 0
    """The changes in the history, with the records that they have replaced or deleted."""

    live_keys: int = 0
    """The number of records and rate limits. Expired ones count until the store deletes them."""

    old_versions: int = 0
    """The number of records in the history."""

    @property
    def total_bytes(self) -> int:
        """The live data and the history together."""
        return self.live_bytes + self.history_bytes


@dataclass(frozen=True, slots=True)
class Usage:
    """The result of `KV.usage`."""

    total: Size
    """All keys with the requested prefix."""

    prefixes: tuple[Size, ...]
    """The largest prefixes that end with `:` or `/`, up to eight levels deep, the largest first. A
    prefix is left out if it contains only one key, or only one longer prefix."""

    keys: tuple[Size, ...]
    """The largest keys, including deleted ones, the largest first."""
