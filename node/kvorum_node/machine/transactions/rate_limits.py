"""Rate limits: three algorithms that count requests and compute when the next one is allowed.

Rules:

- All numbers are integers, so that every node gets the same result.
- The time is log time in whole milliseconds.
- The cost of a request is limited by the size of the state, and the size of the state by the limit.

The window is half open: a request at time t counts up to t + window_ms - 1. A cost of 0 is always
allowed. A cost that is above the capacity of the limit is denied with the longest possible wait.

An adjustment corrects the cost of an earlier request. A charge counts like a request that needs no
room. After a refund, no less is counted than if the request had had the lower cost at once.

The state contains the settings with which it was counted. A request can have other settings:

    limit, burst   the new values apply immediately to everything that was counted
    window_ms      the new window also applies to earlier requests. A sliding log uses their times.
                   A sliding counter assigns each count to the latest new window that it can belong
                   to. GCRA keeps the same fraction of a cell, rounded up
    algorithm      requests that were counted by another algorithm do not count

The interpretation of a state never depends on the time of the read, and a state expires according
to its own settings. So `retry_after_ms` and `reset_after_ms` are exact, whether or not a sweep has
deleted the state in the meantime.

    state = algorithm u8 | CRC32 of all else u32 | numbers, each a varint
    SLIDING_LOG      window_ms, newest time, newest - oldest time, count at the newest time, sum of
                     all earlier counts, then for each earlier time, the oldest first: the distance
                     to the next time * 2 + (1 if a count follows, 0 if the count is 1), count
    SLIDING_COUNTER  window_ms, time, count in its fixed window, count in the previous window
    GCRA             window_ms, limit, time, level in 1/window_ms of a cell

The checksum detects corruption, because not every request reads all times of a sliding log.
"""

import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple, Protocol, Self
from zlib import crc32

from kvorum import limits
from kvorum.errors import StorageError
from kvorum_node.machine.commands import UnknownInstruction
from kvorum_node.storage.engine import REPLACE_NODE
from kvorumpb.v1.command_pb2 import RateLimit, RateLimitState

NEVER_MS: Final = limits.MAX_INTEGER
"""The wait for a request that can never be allowed."""

ALGORITHMS: Final = frozenset(
    (RateLimit.SLIDING_LOG, RateLimit.SLIDING_COUNTER, RateLimit.GCRA),
)
"""The algorithms that this version knows."""

_MARKERS: Final = b"\0adjusted:"
_MIN_MARKER_MS: Final = 600_000

_SEAL: Final = struct.Struct(">BI")


@dataclass(slots=True)  # Not frozen, which would make every request slower.
class Taken:
    """The result of one limit."""

    result: RateLimitState
    """The result if all limits of the operation allow it. `allowed` is the decision of this
    limit."""

    untaken: Callable[[], RateLimitState]
    """Computes the result if this limit or another one of the operation denies it. A requested
    `reset` has no effect then."""

    changes: bool
    """Whether this limit allows the request, and the state changes."""

    state: bytes
    """The new state. Empty if nothing needs to be stored."""

    expire_time_ms: int
    """The time at which the state expires."""


def take(limit: RateLimit, state: bytes, now_ms: int) -> Taken:
    """Decide on one limit, by its stored state (empty if there is none) and log time.

    Raises UnknownInstruction if this version does not know the algorithm, and StorageError if the
    state is damaged.
    """
    if limit.algorithm not in ALGORITHMS:
        raise UnknownInstruction(f"rate limit of algorithm {limit.algorithm}")
    if limit.limit < 1 or limit.window_ms < 1:
        none = RateLimitState(retry_after_ms=NEVER_MS)
        return Taken(none, lambda: none, False, state, 0)
    held = _load(limit, state, now_ms)
    counted = _nothing(limit) if limit.reset else held
    wait_ms = _wait_ms(counted, limit, now_ms)
    untaken = partial(_result, held, limit, now_ms, wait_ms)
    if limit.cost and not wait_ms:
        counted = counted.add(limit, limit.cost, now_ms)
    elif wait_ms or not limit.reset:
        return Taken(untaken(), untaken, False, state, held.expire_time_ms)
    result = _result(counted, limit, now_ms, 0)
    kept = counted.encode() if limit.cost else b""
    return Taken(result, untaken, kept != state, kept, counted.expire_time_ms)


def marker_of(limit: RateLimit) -> RateLimit:
    """A limit that allows the adjustment once, for longer than its request can count.

    Its key does not contain that of the limit, for which the leader can choose another one later.
    """
    return RateLimit(
        key=_MARKERS + limit.adjustment.id,
        algorithm=RateLimit.SLIDING_LOG,
        limit=1,
        window_ms=max(2 * min(limit.window_ms, limits.MAX_RATE_WINDOW_MS), _MIN_MARKER_MS),
        cost=1,
    )


def adjust(limit: RateLimit, state: bytes, now_ms: int, *, is_repeated: bool) -> Taken:
    """Like `take`, for a limit with an adjustment. A repeated one is denied."""
    if limit.algorithm not in ALGORITHMS or limit.limit < 1 or limit.window_ms < 1:
        return take(limit, state, now_ms)
    held, adjustment = _load(limit, state, now_ms), limit.adjustment

    def untaken() -> RateLimitState:
        result = _result(held, limit, now_ms, 0)
        result.allowed = not is_repeated
        return result

    if is_repeated:
        return Taken(untaken(), untaken, False, state, held.expire_time_ms)
    if adjustment.amount > 0:
        counted = held.charge(limit, adjustment.amount, now_ms)
    else:
        counted = held.refund(limit, max(min(-adjustment.amount, adjustment.taken), 0), now_ms)
    kept = counted.encode() if counted.expire_time_ms > now_ms else b""
    result = _result(counted, limit, now_ms, 0)
    return Taken(result, untaken, kept != state, kept, counted.expire_time_ms)


def is_exhausted(limit: RateLimit, state: bytes, now_ms: int) -> bool:
    """Whether the stored state leaves no room for the cost. This is much cheaper than `take`."""
    if not state:
        return limit.cost > _capacity(limit)
    if limit.algorithm not in ALGORITHMS or limit.limit < 1 or limit.window_ms < 1:
        return False
    return _load(limit, state, now_ms).remaining(limit, now_ms) < limit.cost


class _Counted(Protocol):
    """The counts of one algorithm."""

    @property
    def expire_time_ms(self) -> int:
        """The time at which the stored requests stop counting. 0 if none are stored."""

    def remaining(self, limit: RateLimit, now_ms: int) -> int:
        """The cost that would be allowed now."""

    def room_after_ms(self, limit: RateLimit, cost: int, now_ms: int) -> int:
        """The time until `cost` is allowed. `cost` is at least 1, and at most the capacity."""

    def reset_after_ms(self, limit: RateLimit, now_ms: int) -> int:
        """The time until the full capacity is available again."""

    def add(self, limit: RateLimit, cost: int, now_ms: int) -> Self:
        """The counts after a request with this cost."""

    def charge(self, limit: RateLimit, cost: int, now_ms: int) -> Self:
        """Like `add`, for a cost that may exceed the limit by any amount."""

    def refund(self, limit: RateLimit, amount: int, now_ms: int) -> Self:
        """The counts without this much of the request that `limit.adjustment` describes."""

    def encode(self) -> bytes:
        """Encode the counts for `_load`."""


def _result(counted: _Counted, limit: RateLimit, now_ms: int, wait_ms: int) -> RateLimitState:
    # The fields are assigned one by one, because keyword arguments take three times as long.
    result, expires_ms = RateLimitState(), _expires_after_ms(counted, now_ms)
    result.allowed, result.retry_after_ms = not wait_ms, wait_ms
    result.remaining = remaining = counted.remaining(limit, now_ms)
    result.reset_after_ms = min(counted.reset_after_ms(limit, now_ms), expires_ms)
    if remaining < _capacity(limit):
        result.more_after_ms = min(counted.room_after_ms(limit, remaining + 1, now_ms), expires_ms)
    if not (remaining or limit.cost):
        result.overdrawn_ms = min(counted.room_after_ms(limit, 0, now_ms), expires_ms)
    return result


def _wait_ms(counted: _Counted, limit: RateLimit, now_ms: int) -> int:
    """The time until the cost is allowed. 0 if it is allowed now."""
    if not limit.cost:
        return 0
    if not 0 < limit.cost <= _capacity(limit):
        return NEVER_MS
    room_after_ms = counted.room_after_ms(limit, limit.cost, now_ms)
    return room_after_ms and min(room_after_ms, _expires_after_ms(counted, now_ms))


def _expires_after_ms(counted: _Counted, now_ms: int) -> int:
    return max(counted.expire_time_ms - now_ms, 0)


def _capacity(limit: RateLimit) -> int:
    """The largest cost that can be allowed."""
    return (limit.burst or limit.limit) if limit.algorithm == RateLimit.GCRA else limit.limit


# Sliding log


@dataclass(slots=True)  # Never changed, but not frozen: see Taken.
class _Log:
    """The time and the cost of each request.

    The newest request and the sums are separate from the other requests. A new request therefore
    only reads the oldest entries, which leave the window, and adds one at the end.
    """

    window_ms: int
    newest_ms: int = 0
    oldest_ms: int = 0
    newest: int = 0
    """The cost at the newest time."""
    older: int = 0
    """The sum of the costs at all earlier times."""
    runs: bytes = b""
    """The earlier times and their costs, the oldest first."""

    @classmethod
    def load(cls, body: bytes) -> _Log:
        (window_ms, newest_ms, span_ms, newest, older), end = _numbers(body, 5)
        return cls(window_ms, newest_ms, newest_ms - span_ms, newest, older, body[end:])

    @property
    def expire_time_ms(self) -> int:
        return self.newest_ms + self.window_ms if self.newest else 0

    def remaining(self, limit: RateLimit, now_ms: int) -> int:
        return max(limit.limit - self.newest - self.older, 0)

    def room_after_ms(self, limit: RateLimit, cost: int, now_ms: int) -> int:
        needed = self.newest + self.older + cost - limit.limit
        if needed <= 0:
            return 0
        return max(self._time_to_free(needed) + limit.window_ms - now_ms, 0)

    def reset_after_ms(self, limit: RateLimit, now_ms: int) -> int:
        return max(self.newest_ms + limit.window_ms - now_ms, 0) if self.newest else 0

    def add(self, limit: RateLimit, cost: int, now_ms: int) -> _Log:
        if not self.newest:
            return _Log(limit.window_ms, now_ms, now_ms, cost)
        if now_ms <= self.newest_ms:
            return replace(self, window_ms=limit.window_ms, newest=self.newest + cost)
        return _Log(
            window_ms=limit.window_ms,
            newest_ms=now_ms,
            oldest_ms=self.oldest_ms,
            newest=cost,
            older=self.older + self.newest,
            runs=self.runs + _run(self.newest, now_ms - self.newest_ms),
        )

    def charge(self, limit: RateLimit, cost: int, now_ms: int) -> _Log:
        # The size of the state stays limited: beyond the highest limit, a charge gets no entry.
        is_full = self.newest + self.older > limits.MAX_SLIDING_LOG_LIMIT
        is_long = is_full and len(self.runs) > limits.MAX_SLIDING_LOG_LIMIT
        return self.add(limit, cost, self.newest_ms if is_long else now_ms)

    def refund(self, limit: RateLimit, amount: int, now_ms: int) -> _Log:
        at_ms = limit.adjustment.taken_at_ms
        if at_ms == self.newest_ms and amount < self.newest:
            return replace(self, newest=self.newest - amount)
        # The positions in `runs` of the entry at `time_ms`, and of the one before it.
        time_ms, begin, before = self.oldest_ms, 0, 0
        while time_ms < at_ms and begin < len(self.runs):
            _, distance_ms, end = _read_run(self.runs, begin)
            time_ms, begin, before = time_ms + distance_ms, end, begin
        if time_ms != at_ms or not self.newest:
            return self
        if begin == len(self.runs):
            return self._without_newest(before)
        count, distance_ms, end = _read_run(self.runs, begin)
        head, rest, older = self.runs[:begin], self.runs[end:], self.older - min(amount, count)
        if amount < count:
            return replace(self, older=older, runs=head + _run(count - amount, distance_ms) + rest)
        if not head:
            return replace(self, older=older, runs=rest, oldest_ms=time_ms + distance_ms)
        earlier, gap_ms, _ = _read_run(head, before)
        runs = head[:before] + _run(earlier, gap_ms + distance_ms) + rest
        return replace(self, older=older, runs=runs)

    def _without_newest(self, last: int) -> _Log:
        """`last` is the position of the last entry in `runs`, which becomes the newest one."""
        if not self.runs:
            return _Log(self.window_ms)
        count, distance_ms, _ = _read_run(self.runs, last)
        newest_ms, older = self.newest_ms - distance_ms, self.older - count
        return replace(self, newest_ms=newest_ms, newest=count, older=older, runs=self.runs[:last])

    def encode(self) -> bytes:
        span_ms = self.newest_ms - self.oldest_ms
        numbers = (self.window_ms, self.newest_ms, span_ms, self.newest, self.older)
        return _seal(RateLimit.SLIDING_LOG, numbers, self.runs)

    def after(self, time_ms: int) -> _Log:
        """The requests after the given time."""
        if self.oldest_ms > time_ms:
            return self
        if self.newest_ms <= time_ms:
            return _Log(self.window_ms)
        oldest_ms, older, end = self.oldest_ms, self.older, 0
        while oldest_ms <= time_ms:
            count, distance_ms, end = _read_run(self.runs, end)
            oldest_ms += distance_ms
            older -= count
        return replace(self, oldest_ms=oldest_ms, older=older, runs=self.runs[end:])

    def _time_to_free(self, needed: int) -> int:
        """The time of the request that must leave the window to free `needed`.

        If the sum of all requests is not enough, the newest time.
        """
        time_ms, end = self.oldest_ms, 0
        while end < len(self.runs):
            count, distance_ms, end = _read_run(self.runs, end)
            needed -= count
            if needed <= 0:
                return time_ms
            time_ms += distance_ms
        return self.newest_ms


def _run(count: int, distance_ms: int) -> bytes:
    """Encode the cost at one time, and the distance to the next time."""
    if count == 1:
        return _varints(distance_ms << 1)
    return _varints(distance_ms << 1 | 1, count)


def _read_run(runs: bytes, begin: int) -> tuple[int, int, int]:
    """Decode cost and distance. Also returns the position of the next one."""
    first, end = _read_varint(runs, begin)
    if not first & 1:
        return 1, first >> 1, end
    count, end = _read_varint(runs, end)
    return count, first >> 1, end


# Sliding counter


@dataclass(frozen=True, slots=True)
class _Counter:
    """The counts of the current fixed window and of the previous one.

    Fixed windows start at multiples of their length. The previous window counts by the fraction
    that overlaps the sliding window. The total is therefore a fraction with the denominator
    window_ms, and is compared without dividing.
    """

    window_ms: int
    at_ms: int = 0
    current: int = 0
    previous: int = 0

    @property
    def expire_time_ms(self) -> int:
        begin_ms = self.at_ms - self.at_ms % self.window_ms
        if self.current:
            return begin_ms + 2 * self.window_ms
        return begin_ms + self.window_ms if self.previous else 0

    def remaining(self, limit: RateLimit, now_ms: int) -> int:
        window_ms = limit.window_ms
        current, previous = self._counts_at(window_ms, now_ms)
        counted = current * window_ms + previous * (window_ms - now_ms % window_ms)
        return max(limit.limit * window_ms - counted, 0) // window_ms

    def room_after_ms(self, limit: RateLimit, cost: int, now_ms: int) -> int:
        window_ms, room = limit.window_ms, limit.limit - cost
        current, previous = self._counts_at(window_ms, now_ms)
        elapsed_ms = now_ms % window_ms
        if current <= room:
            return max(_faded_ms(previous, room - current, window_ms) - elapsed_ms, 0)
        return window_ms - elapsed_ms + _faded_ms(current, room, window_ms)

    def reset_after_ms(self, limit: RateLimit, now_ms: int) -> int:
        current, previous = self._counts_at(limit.window_ms, now_ms)
        windows = 2 if current else 1 if previous else 0
        return windows * limit.window_ms - now_ms % limit.window_ms if windows else 0

    def add(self, limit: RateLimit, cost: int, now_ms: int) -> _Counter:
        current, previous = self._counts_at(limit.window_ms, now_ms)
        return _Counter(limit.window_ms, now_ms, current + cost, previous)

    def charge(self, limit: RateLimit, cost: int, now_ms: int) -> _Counter:
        return self.add(limit, cost, now_ms)

    def refund(self, limit: RateLimit, amount: int, now_ms: int) -> _Counter:
        window_ms = limit.window_ms
        counts = list(self._counts_at(window_ms, now_ms))
        age = now_ms // window_ms - limit.adjustment.taken_at_ms // window_ms
        if 0 <= age < len(counts):
            counts[age] = max(counts[age] - amount, 0)
        return _Counter(window_ms, now_ms, *counts)

    def encode(self) -> bytes:
        numbers = (self.window_ms, self.at_ms, self.current, self.previous)
        return _seal(RateLimit.SLIDING_COUNTER, numbers)

    def _counts_at(self, window_ms: int, now_ms: int) -> tuple[int, int]:
        """The counts of the fixed window of `now_ms` and of the previous one."""
        number = now_ms // window_ms
        before_ms = self.at_ms - self.at_ms % self.window_ms - 1
        counts = {number: 0, number - 1: 0}
        for taken, latest_ms in ((self.current, self.at_ms), (self.previous, before_ms)):
            if latest_ms // window_ms in counts:
                counts[latest_ms // window_ms] += taken
        return counts[number], counts[number - 1]


def _faded_ms(previous: int, room: int, window_ms: int) -> int:
    """The time within a fixed window at which the previous window counts for at most `room`."""
    return max(window_ms - room * window_ms // previous, 0) if previous else 0


# Generic cell rate algorithm


@dataclass(frozen=True, slots=True)
class _Level:
    """GCRA as a continuous-state leaky bucket (ITU-T I.371, annex A).

    The state contains the level of the bucket instead of the theoretical arrival time, which is the
    time when the bucket is empty. The level decreases by `limit` per millisecond and increases by
    window_ms per cell. It is therefore an integer for every emission interval, and stays valid when
    the limit changes.
    """

    window_ms: int
    limit: int
    at_ms: int = 0
    level: int = 0

    @property
    def expire_time_ms(self) -> int:
        return self.at_ms + _divide_rounding_up(self.level, self.limit) if self.level else 0

    def remaining(self, limit: RateLimit, now_ms: int) -> int:
        room = _capacity(limit) * limit.window_ms - self._level_at(limit, now_ms)
        return max(room, 0) // limit.window_ms

    def room_after_ms(self, limit: RateLimit, cost: int, now_ms: int) -> int:
        room = (_capacity(limit) - cost) * limit.window_ms
        return max(_divide_rounding_up(self._level_at(limit, now_ms) - room, limit.limit), 0)

    def reset_after_ms(self, limit: RateLimit, now_ms: int) -> int:
        return _divide_rounding_up(self._level_at(limit, now_ms), limit.limit)

    def add(self, limit: RateLimit, cost: int, now_ms: int) -> _Level:
        level = self._level_at(limit, now_ms) + cost * limit.window_ms
        return _Level(limit.window_ms, limit.limit, now_ms, level)

    def charge(self, limit: RateLimit, cost: int, now_ms: int) -> _Level:
        # The expiry time must fit into 64 bits.
        highest = limit.limit * (limit.window_ms + limits.MAX_RATE_WINDOW_MS)
        charged = self.add(limit, cost, now_ms)
        return replace(charged, level=min(charged.level, highest))

    def refund(self, limit: RateLimit, amount: int, now_ms: int) -> _Level:
        # The state does not tell whose cells have leaked out. They may all be of this request, and
        # a refund of them would take away those of later requests.
        adjustment = limit.adjustment
        leaked = limit.limit * max(now_ms - adjustment.taken_at_ms, 0)
        left = max(adjustment.taken * limit.window_ms - leaked, 0)
        level = self._level_at(limit, now_ms) - min(amount * limit.window_ms, left)
        return _Level(limit.window_ms, limit.limit, now_ms, max(level, 0))

    def encode(self) -> bytes:
        numbers = (self.window_ms, self.limit, self.at_ms, self.level)
        return _seal(RateLimit.GCRA, numbers)

    def _level_at(self, limit: RateLimit, now_ms: int) -> int:
        """The level at `now_ms`, in 1/window_ms of a cell, with the settings of the request."""
        level = self.level
        if self.window_ms != limit.window_ms:
            level = _divide_rounding_up(level * limit.window_ms, self.window_ms)
        return max(level - limit.limit * (now_ms - self.at_ms), 0)


def _divide_rounding_up(number: int, by: int) -> int:
    return -(-number // by)


# Stored state


class Counting(NamedTuple):
    """The settings that decide how long a state keeps a request."""

    algorithm: int
    window_ms: int


def counting_of(state: bytes) -> Counting:
    """The settings of a stored state. Raises StorageError if the state is damaged."""
    algorithm, body = _unseal(state)
    return Counting(algorithm, _read_varint(body, 0)[0])


def _nothing(limit: RateLimit) -> _Counted:
    match limit.algorithm:
        case RateLimit.SLIDING_LOG:
            return _Log(limit.window_ms)
        case RateLimit.SLIDING_COUNTER:
            return _Counter(limit.window_ms)
        case RateLimit.GCRA:
            return _Level(limit.window_ms, limit.limit)
        case unexpected:
            raise AssertionError(f"unknown algorithm {unexpected}")


def _load(limit: RateLimit, state: bytes, now_ms: int) -> _Counted:
    """Decode the state. Expired counts and counts of another algorithm are dropped."""
    if not state:
        return _nothing(limit)
    algorithm, body = _unseal(state)
    if algorithm != limit.algorithm:
        return _nothing(limit)
    held: _Counted
    try:
        match algorithm:
            case RateLimit.SLIDING_LOG:
                held = _Log.load(body)
            case RateLimit.SLIDING_COUNTER:
                held = _Counter(*_numbers(body, 4)[0])
            case _:
                held = _Level(*_numbers(body, 4)[0])
    except IndexError as error:
        raise _damaged() from error
    if held.expire_time_ms <= now_ms:
        return _nothing(limit)
    return held.after(now_ms - limit.window_ms) if isinstance(held, _Log) else held


def _seal(algorithm: int, numbers: Iterable[int], rest: bytes = b"") -> bytes:
    body = _varints(*numbers) + rest
    return _SEAL.pack(algorithm, crc32(body, algorithm)) + body


def _unseal(state: bytes) -> tuple[int, bytes]:
    """Check the checksum. Returns algorithm and body."""
    if len(state) < _SEAL.size:
        raise _damaged()
    algorithm, checksum = _SEAL.unpack_from(state)
    body = state[_SEAL.size :]
    if algorithm not in ALGORITHMS or crc32(body, algorithm) != checksum:
        raise _damaged()
    return algorithm, body


def _damaged() -> StorageError:
    return StorageError(
        f"the state of a rate limit is damaged: the disk has altered it; {REPLACE_NODE}"
    )


def _varints(*numbers: int) -> bytes:
    """Encode seven bits per byte, the lowest first. The last byte of a number is below 128."""
    encoded = []
    for number in numbers:
        rest = number
        while rest > 0x7F:
            encoded.append(rest & 0x7F | 0x80)
            rest >>= 7
        encoded.append(rest)
    return bytes(encoded)


def _read_varint(data: bytes, begin: int) -> tuple[int, int]:
    """The number, and the position of the next one. Raises IndexError if the data is too short."""
    byte = data[begin]
    if byte < 0x80:
        return byte, begin + 1
    number, shift, end = byte & 0x7F, 7, begin + 1
    while True:
        byte = data[end]
        end += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, end
        shift += 7


def _numbers(body: bytes, count: int) -> tuple[list[int], int]:
    """Decode `count` varints. Also returns the position after them."""
    numbers, end = [], 0
    for _ in range(count):
        number, end = _read_varint(body, end)
        numbers.append(number)
    return numbers, end
