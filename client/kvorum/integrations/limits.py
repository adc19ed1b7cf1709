"""Storages for the library `limits`, and so for Flask-Limiter and slowapi.

    import kvorum.integrations.limits  # registers the URI schemes

    storage = storage_from_string("kvorum://h1:7100,h2:7100,h3:7100")

Below the prefix of a storage, the strategies of `limits` use these keys:

    count:KEY           fixed window: a counter that expires at the end of the window
    count:KEY:NUMBER    sliding window counter: a counter for each window. Windows begin at
                        multiples of their length
    log:REVISION:KEY    moving window: a rate limit of the store, which has the time of each hit
    reset               the number of resets

Rate limits of the store cannot be deleted by prefix. Their keys therefore contain the revision of
the key `reset`. Each write of it begins new windows, and the store forgets the old ones when they
end. The key always exists: otherwise, deleting it would bring old windows back.

In a partitioned namespace, KEY is written as `{KEY}`, so that all its records are in one partition.
A transaction can only check a key of its own partition, so each one has a key `reset:{TAG}`.

Rules of this file: the store decides each hit in one transaction, so limits are exact whatever
the number of processes. Times come from the store; the clock of this process only translates
them for `limits`, which expects Unix time.
"""

import asyncio
import math
import os
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from hashlib import sha256
from typing import Any, Final

from kvorum import keys
from kvorum._base.security import TLS, TokenSource
from kvorum.codecs import encode_key
from kvorum.entry import Page
from kvorum.errors import Conflict, InvalidArgument, KvorumError, OutOfBounds, QuotaExceeded
from kvorum.integrations import missing
from kvorum.integrations._circuit_breaker import FAILOVER_SECONDS, guard_sync, is_partly_away
from kvorum.integrations._outage import Outage, ignoring
from kvorum.integrations.shared_store import shared_store
from kvorum.kv import KV
from kvorum.limits import (
    MAX_KEY_BYTES,
    MAX_RATE_WINDOW_MS,
    MAX_SLIDING_LOG_LIMIT,
)
from kvorum.model import RateLimit, RateLimitState
from kvorum.sync import SyncKV
from kvorum.toolkit import (
    check_timeout,
    has_hash_tag,
    partition_count,
    partition_of,
    tag_of_partition,
)
from kvorum.toolkit._inner import parse_target, split_namespace

try:
    from limits import RateLimitItem, parse_many
    from limits.aio import storage as aio
    from limits.errors import ConfigurationError
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
    from limits.storage.base import TimestampedSlidingWindow
except ImportError as error:
    raise missing("limits", error) from error


DEFAULT_TIMEOUT_SECONDS: Final = FAILOVER_SECONDS
"""How long a request waits for each answer of the store."""
RESET_RECORDS: Final = 1_000
"""How many counters a reset deletes at a time: few enough for the timeout."""


def check_moving_windows(*rates: str | RateLimitItem) -> None:
    """Raise `ConfigurationError` if one of the limits is too large for a moving window.

    Call it when the program starts, with limits such as "100 per minute": `limits` tells a storage
    nothing about a limit before its first hit, which raises the same error.
    """
    for rate in rates:
        for item in parse_many(rate) if isinstance(rate, str) else [rate]:
            _check_moving_window(item.amount, item.get_expiry())


def _check_moving_window(limit: int, expiry: int) -> None:
    if limit > MAX_SLIDING_LOG_LIMIT:
        raise ConfigurationError(
            f"a moving window has at most {MAX_SLIDING_LOG_LIMIT:,} hits in kvorum, not {limit:,}: "
            "use the strategy fixed-window or sliding-window-counter"
        )
    if expiry * 1000 > MAX_RATE_WINDOW_MS:
        days = MAX_RATE_WINDOW_MS // (24 * 3600 * 1000)
        raise ConfigurationError(
            f"a moving window lasts at most {days} days in kvorum, not {expiry:,} seconds: "
            "use the strategy fixed-window or sliding-window-counter"
        )


class _Windows:
    """The operations of both storages, to run in the event loop of the store."""

    def __init__(self, key_prefix: str, timeout: float) -> None:
        self._counts = keys.prefix(key_prefix, "count")
        self._logs = keys.prefix(key_prefix, "log")
        self._has_hash_tag = has_hash_tag(key_prefix)
        self._reset_key = keys.build(key_prefix, "reset")
        self._reset_revisions: defaultdict[str, int] = defaultdict(lambda: 1)
        """The last known revision of each `reset` key. The initial value is a guess."""
        self._timeout = timeout

    # Fixed windows

    async def incr(self, kv: KV, key: str, expiry: int, amount: int) -> int:
        name = await self._count(kv, key)
        return await kv.add(name, amount, ttl=expiry, timeout=self._timeout)

    async def get(self, kv: KV, key: str) -> int:
        entry = await kv.get(await self._count(kv, key), timeout=self._timeout)
        return entry.value if entry else 0

    async def get_expiry(self, kv: KV, key: str) -> float:
        seconds_left = await kv.ttl(await self._count(kv, key), timeout=self._timeout)
        return time.time() + (seconds_left or 0)

    async def clear(self, kv: KV, key: str) -> None:
        """Clear the windows of all strategies: `limits` up to 5.0 does not say which one."""
        await self._limit(kv, key, limit=1, expiry=1, reset=True)

    # Moving windows

    async def acquire_entry(self, kv: KV, key: str, limit: int, expiry: int, amount: int) -> bool:
        _check_moving_window(limit, expiry)
        if amount > limit:
            return False
        return (await self._limit(kv, key, limit=limit, expiry=expiry, cost=amount)).allowed

    async def get_moving_window(
        self, kv: KV, key: str, limit: int, expiry: int
    ) -> tuple[float, int]:
        _check_moving_window(limit, expiry)
        # With the highest limit, `more_after` is the time until the oldest hit leaves the window.
        highest = MAX_SLIDING_LOG_LIMIT
        state = await self._limit(kv, key, limit=highest, expiry=expiry)
        count, now = highest - state.remaining, time.time()
        if count == 0:
            return now, 0
        # The answer to a repeated request has no `more_after`.
        return now + (state.more_after or state.reset_after) - expiry, count

    async def _limit(
        self, kv: KV, key: str, *, limit: int, expiry: int, cost: int = 0, reset: bool = False
    ) -> RateLimitState:
        """Use the moving window. With `reset`, also delete the counters of the other strategies."""
        partitions = await self._partitions(kv)
        part = _part(key, partitions)
        reset_key = self._reset_key_of(partition_of(part, partitions), partitions)
        while True:
            revision = self._reset_revisions[reset_key]
            name = f"{self._logs}{revision}:{part}"
            transaction = (
                kv.atomic()
                .check(reset_key, revision=revision)
                .rate_limit(RateLimit(name, limit, expiry, cost=cost, reset=reset), required=False)
            )
            if reset:
                transaction.delete(self._counts + part).delete_range(f"{self._counts}{part}:")
            try:
                result = await transaction.commit(timeout=self._timeout)
            except Conflict:
                await self._read_reset_revision(kv, reset_key)
            else:
                [state] = result.results[0].states
                return state  # type: ignore[no-any-return]  # results have the type of their call

    async def _read_reset_revision(self, kv: KV, reset_key: str) -> None:
        entry = await kv.get(reset_key, timeout=self._timeout)
        if entry is not None:
            self._reset_revisions[reset_key] = entry.revision
            return
        with suppress(Conflict):  # another process has created it since
            self._reset_revisions[reset_key] = await kv.put(
                reset_key, 0, exists=False, timeout=self._timeout
            )

    # Sliding window counters

    async def acquire_sliding_window_entry(
        self, kv: KV, key: str, limit: int, expiry: int, amount: int
    ) -> bool:
        while True:
            now = await self._read_counters(kv, key, expiry)
            highest = limit - math.floor(now.previous * now.previous_share)
            if now.current + amount > highest:
                return False
            # Other processes may have counted since the read, also in the next window.
            transaction = (
                kv.atomic()
                .check(now.name(-1), revision=now.previous_revision)
                .check(now.name(+1), exists=False)
                .add(now.name(0), amount, max=highest, ttl=2 * expiry)
            )
            try:
                await transaction.commit(timeout=self._timeout)
            except OutOfBounds:
                return False
            except Conflict:
                continue
            return True

    async def get_sliding_window(
        self, kv: KV, key: str, expiry: int
    ) -> tuple[int, float, int, float]:
        now = await self._read_counters(kv, key, expiry)
        seconds_left = now.previous_share * expiry
        previous_ttl = seconds_left if now.previous else 0.0
        return now.previous, previous_ttl, now.current, seconds_left + expiry

    async def clear_sliding_window(self, kv: KV, key: str) -> None:
        await kv.delete_range(await self._count(kv, key) + ":", timeout=self._timeout)

    async def _read_counters(self, kv: KV, key: str, expiry: int) -> _Counters:
        prefix = await self._count(kv, key) + ":"
        return _Counters(prefix, expiry, await kv.list(prefix, timeout=self._timeout))

    # All windows

    async def reset(self, kv: KV) -> int:
        """Reset all limits.

        Return the number of deleted counters; moving windows cannot be counted.
        """
        partitions = await self._partitions(kv)
        count = 0
        for number in range(partitions):
            reset_key = self._reset_key_of(number, partitions)
            await kv.add(reset_key, timeout=self._timeout)
            partition = kv if partitions == 1 else kv.partition(reset_key)
            while deleted := await partition.delete_range(
                self._counts, limit=RESET_RECORDS, timeout=self._timeout
            ):
                count += deleted
        return count

    async def check(self, kv: KV) -> bool:
        partitions = await self._partitions(kv)
        for number in range(partitions):
            await kv.get(self._reset_key_of(number, partitions), timeout=self._timeout)
        return True

    async def _partitions(self, kv: KV) -> int:
        """Over how many partitions the keys are spread."""
        return 1 if self._has_hash_tag else await partition_count(kv, self._timeout)

    async def _count(self, kv: KV, key: str) -> str:
        return self._counts + _part(key, await self._partitions(kv))

    def _reset_key_of(self, partition: int, partitions: int) -> str:
        if partitions == 1:
            return self._reset_key
        return f"{self._reset_key}:{tag_of_partition(partition, partitions)}"

    def guard(
        self, store: SyncKV, key: str | None = None, *, blocks: bool = True
    ) -> AbstractContextManager[None]:
        """The circuit breaker for an operation on one key or on all, in the caller's thread."""
        used = None if key is None else (self._counts + _part(one, 2) for one in [key])
        return guard_sync(store, self._timeout, used=used, blocks=blocks)


class _Counters:
    """The sliding window counters of a key, at the time of the store when it read them."""

    def __init__(self, prefix: str, expiry: int, page: Page[Any]) -> None:
        assert page.at is not None  # noqa: S101 - pages of KV.list have it
        windows = page.at.timestamp() / expiry
        self._prefix, self._window = prefix, int(windows)
        self.previous_share = 1 - (windows - self._window)
        """The share of the previous window that is not older than `expiry`."""
        counters = {entry.key: entry for entry in page}
        current, previous = counters.get(self.name(0)), counters.get(self.name(-1))
        self.current: int = current.value if current else 0
        self.previous: int = previous.value if previous else 0
        self.previous_revision = previous.revision if previous else 0

    def name(self, offset: int) -> str:
        """The key of the current window (0), the previous one (-1) or the next one (1)."""
        return f"{self._prefix}{self._window + offset}"


def _part(key: str, partitions: int) -> str:
    """The key of `limits` as a part of a key. If it is too long or no valid text, its hash."""
    if partitions > 1:
        return "{" + _part(key, 1).replace("}", "%7D") + "}"
    try:
        part = keys.escape(key)
        if len(encode_key(part)) <= MAX_KEY_BYTES // 2:  # leaves room for what is added
            return part
    except InvalidArgument:
        pass
    return sha256(key.encode("utf-8", "surrogatepass")).hexdigest()


class _Options(ABC):
    """What both storages have in common.

    Each method returns what `_run` returns: a result, or a coroutine for it.
    """

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        *,
        target: str | os.PathLike[str] | None = None,
        key_prefix: str = "limits",
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
        ignore_errors: bool = False,
        tls: TLS | str | os.PathLike[str] | bool | None = None,
        token: TokenSource | None = None,
        store_namespace: str | None = None,
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)  # type: ignore[call-arg]  # Storage
        self._target = _target_of(uri, target)
        split_namespace(parse_target(self._target), store_namespace)
        self._tls, self._token, self._namespace = tls, token, store_namespace
        self._windows = _Windows(key_prefix, check_timeout(timeout))
        outage = Outage("rate limits", lambda: is_partly_away(self._store()))
        self._outage = outage if ignore_errors else None

    @property
    def base_exceptions(self) -> type[Exception]:
        """What `wrap_exceptions` wraps."""
        return KvorumError

    def incr(self, key: str, expiry: int, amount: int = 1, *, elastic_expiry: bool = False) -> Any:
        if elastic_expiry:  # limits 5 has removed this strategy.
            raise ConfigurationError(
                "kvorum does not support the strategy fixed-window-elastic-expiry: use "
                "fixed-window or moving-window"
            )
        return self._run(self._incr, 0, key, expiry, amount)

    async def _incr(self, kv: KV, key: str, expiry: int, amount: int) -> int:
        """Count a hit. If a full store is ignored, the hits that it has counted still apply."""
        try:
            return await self._windows.incr(kv, key, expiry, amount)
        except QuotaExceeded:
            with ignoring(self._outage):  # This logs the error, or raises it.
                raise
        return await self._windows.get(kv, key) + amount

    def get(self, key: str) -> Any:
        return self._run(self._windows.get, 0, key)

    def get_expiry(self, key: str) -> Any:
        return self._run(self._windows.get_expiry, time.time(), key)

    def reset(self) -> Any:
        return self._run(self._windows.reset, None)

    def clear(self, key: str) -> Any:
        return self._run(self._windows.clear, None, key)

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> Any:
        return self._run(self._windows.acquire_entry, True, key, limit, expiry, amount)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> Any:
        return self._run(self._windows.get_moving_window, (time.time(), 0), key, limit, expiry)

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> Any:
        acquire = self._windows.acquire_sliding_window_entry
        return self._run(acquire, True, key, limit, expiry, amount)

    def get_sliding_window(self, key: str, expiry: int) -> Any:
        return self._run(self._windows.get_sliding_window, (0, 0.0, 0, 0.0), key, expiry)

    def clear_sliding_window(self, key: str, expiry: int) -> Any:
        return self._run(self._windows.clear_sliding_window, None, key)

    @abstractmethod
    def _run[T](self, work: Callable[..., Awaitable[T]], default: T | None, *arguments: Any) -> Any:
        """Call `work` with the store and the arguments, of which the first is the key.

        If an error is ignored, return the default.
        """

    def _store(self) -> SyncKV:
        return shared_store(
            self._target, tls=self._tls, token=self._token, namespace=self._namespace
        )


def _target_of(uri: str | None, target: str | os.PathLike[str] | None) -> str | os.PathLike[str]:
    """The target of `kvorum.open`. Raises `ConfigurationError`."""
    address = (uri or "").removeprefix("async+").removeprefix("kvorum://")
    if target is None:
        target = f"kvorum://{address}"
    elif address:
        raise ConfigurationError(f"give the store as {uri!r} or as the option target, not both")
    return target


class KvorumStorage(
    _Options, Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow
):
    """Counts in kvorum, for all strategies of `limits`. Threads and forked processes may share it.

        storage_from_string("kvorum://h1:7100,h2:7100,h3:7100", ignore_errors=True)
        storage_from_string("kvorum://", target="memory:")

    `target`, `tls` and `token` are those of `kvorum.open`, and `store_namespace` is its
    `namespace`. All keys begin with `key_prefix`: applications with different ones do not share
    limits, and `reset` clears only its own.

    A call that waits longer than `timeout` seconds for the store raises an error of
    `kvorum.integrations.STORE_IS_AWAY`. Further calls raise at once, until the store answers again.
    With `ignore_errors`, hits are allowed instead while the store is unavailable, and the log says
    when that begins and ends. A full store still refuses the keys that have reached their limit.
    """

    STORAGE_SCHEME = ["kvorum"]  # noqa: RUF012 - declared so by limits

    def check(self) -> bool:
        try:
            return bool(self._run(self._windows.check, False))
        except KvorumError:
            return False

    def _run[T](self, work: Callable[..., Awaitable[T]], default: T | None, *arguments: Any) -> Any:
        with ignoring(self._outage):
            store = self._store()
            with self._windows.guard(store, *arguments[:1]):
                return store.run(lambda kv: work(kv, *arguments), start_here=True)
        return default


class AsyncKvorumStorage(
    _Options,
    aio.Storage,
    aio.MovingWindowSupport,
    aio.SlidingWindowCounterSupport,
    TimestampedSlidingWindow,
):
    """`KvorumStorage` for `limits.aio`: `storage_from_string("async+kvorum://h1,h2,h3")`."""

    STORAGE_SCHEME = ["async+kvorum"]  # noqa: RUF012 - declared so by limits

    async def check(self) -> bool:
        try:
            return bool(await self._run(self._windows.check, False))
        except KvorumError:
            return False

    async def _run[T](
        self, work: Callable[..., Awaitable[T]], default: T | None, *arguments: Any
    ) -> Any:
        with ignoring(self._outage):
            store = self._store()
            with self._windows.guard(store, *arguments[:1], blocks=False):
                return await asyncio.wrap_future(store.submit(lambda kv: work(kv, *arguments)))
        return default
