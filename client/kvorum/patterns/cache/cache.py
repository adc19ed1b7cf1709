"""`Cache`: reads, computes and invalidates values.

Rule of this file: only the order of events decides which callers share a computed value. A caller
gets a value that may be older than its call only if an entry that was read after the call began
shows that the value is valid.
"""

import asyncio
import logging
import pickle
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial, wraps
from itertools import count
from math import inf
from typing import Any, Final, Generic, Literal, ParamSpec, Self, TypeVar, cast, overload

from kvorum import keys
from kvorum._toolkit.fallback import StoreIsAway, guarded
from kvorum.codecs import Codec, Typed, ValueType, codec_of, decode_value
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.entry import Entry
from kvorum.errors import Conflict, InvalidArgument, LimitExceeded
from kvorum.kv import KV
from kvorum.patterns.cache.function_keys import check_constant_tags, check_ignore, key_function
from kvorum.patterns.cache.function_types import CachedFunction, IgnoringFunction
from kvorum.patterns.cache.records import (
    FUNCTION_TAG,
    MIN_TAG_SECONDS,
    Lookup,
    Records,
    WritePlan,
    Writes,
    check_key,
    check_size,
    check_tags,
    has_room,
)
from kvorum.patterns.cache.result_types import (
    StoredModels,
    check_awaitable,
    encode_result,
    result_type,
)
from kvorum.patterns.near_cache import NearCacheOptions, near_cache_options
from kvorum.patterns.shared.arguments import (
    Id,
    check_choice,
    check_function,
    check_type,
    check_writes,
)
from kvorum.patterns.shared.marks import starts_in_calling_thread
from kvorum.patterns.shared.releasing import NO_ANSWER
from kvorum.patterns.shared.single_flight import Flight, Flights, Work
from kvorum.toolkit import (
    DECLINED,
    Declined,
    StrongConsistency,
    check_one_partition,
    check_partition_of_writes,
    check_strong_consistency,
    clean_up,
    enter_event_loop,
    has_hash_tag,
)

T = TypeVar("T")
R = TypeVar("R")
D = TypeVar("D")
K = TypeVar("K", bound=Id)
P = ParamSpec("P")

_logger: Final = logging.getLogger("kvorum.patterns")

DEFAULT_MAX_TTL_SECONDS: Final = MIN_TAG_SECONDS
"""The default of `max_ttl`, unless the `ttl` of the cache is longer."""
DEFAULT_LEASE_SECONDS: Final = 30
_MAX_FUTILE_WAITS: Final = 2
"""After so many computations of others that gave it no value, a caller stops waiting for the lease.
With 1, a single invalidation or crash would let all waiting processes compute at once."""
_OUTAGE_CHECK_SECONDS: Final = 1.0
"""With `on_unavailable="compute"`, a caller that waits for another process reads the store this
often. Its watch would not end in an outage."""


@dataclass(frozen=True, slots=True)
class CacheStatistics:
    """Counters of one `Cache`. Each `get`, `get_or_compute` and key of `get_many` counts as a hit,
    as stale or as a miss."""

    hits: int = 0
    stale: int = 0
    """Calls that found a value after its TTL, but within `stale_while_revalidate`."""
    misses: int = 0
    waits: int = 0
    """Misses that waited for a computation by another caller, in this process or in another one."""
    computations: int = 0
    refused: int = 0
    """Values that were not stored. An invalidation, another write or the end of the lease came
    first, another caller had the lease, a hit would have differed from the result, or the store was
    unavailable."""
    failed_refreshes: int = 0
    """Refreshes of stale values that raised an error."""


@dataclass(slots=True)
class _Computed(Generic[T]):
    """A value that this process has computed."""

    plan: WritePlan
    """The plan of the call whose function has computed the value. Only this call gets `value`."""
    value: T
    data: bytes | None
    """What other calls decode, as for a hit. None if a hit would differ from the value."""
    started_at: int
    """The moment at which the computation began."""
    valid_at: int = 0
    """A later moment until which none of its tags was invalidated. 0 if none is known."""
    pickled: bytes = b""
    """What other calls load if there is no `data`. It never leaves the process."""

    def serves(self, began: int, tags: Iterable[str]) -> bool:
        """Whether a call with these tags that began at this moment may get the value.

        No earlier invalidation affects a computation that began after the call.
        """
        return began < self.started_at or (began < self.valid_at and {*tags} <= {*self.plan.tags})


class Cache(Generic[T]):
    """A cache for computed values with tags. One caller at a time computes a missing value.

        pages = Cache(kv, "pages", ttl=300)
        page = await pages.get_or_compute("home", render, tags=["user:1"])
        await pages.invalidate("user:1")

    A key or a tag is text, an integer or a UUID. 42 and "42" are the same.

    Guarantee: after `invalidate`, `delete` or `set` has returned, no call that begins later gets an
    older value. This is true for all processes, for slow computations and after failures. If
    several callers miss a key at the same time, in any process, only one of them computes the
    value. After two computations that stored nothing, a caller stops waiting for other processes.

    Cost in round trips: a hit 1 (2 for the first `get` of a tagged key by this object); a miss 3,
    of which 2 write; waiting for a computation in another process 2 and a watch; `set` 1, with tags
    2; `delete` and `invalidate` 1, regardless of how many entries a tag has. `get_many` and
    `set_many` need as many as `get` and `set`. The object remembers the tags of 10,000 keys.

    `ttl` is the default TTL of the values. No entry can live longer than `max_ttl`, which is one
    day by default, or `ttl` if that is longer. Programs that share a cache can use different
    values. `lease` is the maximum duration of a computation. After this time, its value is not
    stored, and another caller can compute it. It can be at most `max_ttl` too. These durations are
    in seconds, or timedeltas. `type` is the type of the values, as in `KV.put`.

    `consistency` is that of the reads, as in `KV.get`. With "linearizable", hits are slower, and
    the guarantee does not depend on the clocks of the nodes.

    With `near_cache`, hits come from a `NearCache` in this process. The option is True, or a dict
    with `max_staleness` and `max_bytes`. The guarantee then holds at once only for the writes of
    this object, and after `max_staleness` for those of others and for `invalidate_in`.

    `refresh` says who computes a stale value again. With "caller", the first call after the TTL
    computes it as for a miss, and the other calls get the old value. If this fails, the call logs
    the error and returns the old value.

    With `on_unavailable="compute"`, `get_or_compute` and cached functions return the result of the
    function if the store is unavailable, full or closed. Only the first calls wait for a timeout.
    The log says when the outage begins and ends. All other methods still raise the error.
    Each result of `KV.partition` finds an outage separately, so keep it between requests.
    If calls use a closed store, the log can wrongly report that it is available again.

    `close`, or the end of an `async with`, cancels refreshes in the background, and ends the near
    cache. A cache without them needs neither.
    """

    @overload
    def __init__(
        self: "Cache[str]",
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: Literal["text"],
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["background", "caller"] = "background",
        on_unavailable: Literal["raise", "compute"] = "raise",
    ) -> None: ...

    @overload
    def __init__(
        self: "Cache[bytes]",
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: Literal["bytes"],
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["background", "caller"] = "background",
        on_unavailable: Literal["raise", "compute"] = "raise",
    ) -> None: ...

    @overload
    def __init__(
        self: "Cache[T]",
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: Typed[T],
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["background", "caller"] = "background",
        on_unavailable: Literal["raise", "compute"] = "raise",
    ) -> None: ...

    @overload
    def __init__(
        self: "Cache[Any]",
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: ValueType | None = None,
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["background", "caller"] = "background",
        on_unavailable: Literal["raise", "compute"] = "raise",
    ) -> None: ...

    def __init__(
        self,
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: ValueType | None = None,
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["background", "caller"] = "background",
        on_unavailable: Literal["raise", "compute"] = "raise",
    ) -> None:
        self._kv = kv
        self._store = check_one_partition(kv, name, "the cache", allow_eviction=True)
        self._name = keys.check_name(name, "a cache")
        ttl_ms = to_milliseconds("ttl", ttl)
        if max_ttl is None:
            self._max_ttl_ms = max(ttl_ms, DEFAULT_MAX_TTL_SECONDS * 1000)
        else:
            self._max_ttl_ms = to_milliseconds("max_ttl", max_ttl)
        self._ttl_ms = self._check_max_ttl("ttl", ttl_ms)
        self._records: Records[T] = Records(
            self._store,
            name,
            max_ttl_ms=self._max_ttl_ms,
            lease_ms=self._check_max_ttl("lease", to_milliseconds("lease", lease)),
            type=type,
            consistency=check_strong_consistency(consistency),
            near_cache=near_cache_options(near_cache),
        )
        self._refresh_in = check_choice("refresh", refresh, "background", "caller")
        self._guard: Callable[[], AbstractContextManager[None]] = nullcontext
        """The block around calls of the store that a computation can do without."""
        self._max_wait_seconds = inf
        if check_choice("on_unavailable", on_unavailable, "raise", "compute") == "compute":
            # The caches of a store learn of an outage together, unless a name selects a partition.
            scope = f"cache {name}" if has_hash_tag(name) else "cache"
            self._guard = partial(guarded, kv, scope, self._records.entry_key("probe"))
            self._max_wait_seconds = _OUTAGE_CHECK_SECONDS
        self._flights: Flights[_Computed[T] | None] = Flights()
        self._impatient_flights: Flights[_Computed[T] | None] = Flights()
        """The computations of callers that have stopped waiting for other processes. They are
        separate because a flight in `_flights` may still wait for another process."""
        self._models = StoredModels(name, self._records.codec)
        self._order = count()
        self._counts: Counter[str] = Counter()

    @property
    def statistics(self) -> CacheStatistics:
        """The counters of this object. They do not include other objects or processes."""
        return CacheStatistics(**self._counts)

    @property
    def value_type(self) -> Codec[T]:
        """The type of the values, unless a call has another one."""
        return self._records.codec

    @overload
    async def get(self, key: Id, *, timeout: float | None = None) -> T | None: ...

    @overload
    async def get(self, key: Id, default: D, *, timeout: float | None = None) -> T | D: ...

    @starts_in_calling_thread
    async def get(self, key: Id, default: Any = None, *, timeout: float | None = None) -> Any:
        """Return the value, or the default if there is no fresh value."""
        key = check_key(key)
        if (near := self._records.near) is not None:
            return self._count(key, await self._records.find(near, key, (), timeout), default)
        seen = await self._records.look(key, (), timeout)
        return self._count(key, seen.entry if seen.is_fresh else None, default)

    def _get_at_once(self, key: Id, default: Any, _timeout: object) -> Any:
        """The result of `get` if the near cache has it."""
        if (near := self._records.near) is not None:
            key = check_key(key)
            with suppress(KeyError):
                return self._count(key, self._records.peek(near, key, ()), default)
        return DECLINED

    def _count(self, key: str, entry: Entry[T] | None, default: D) -> T | D:
        self._counts["misses" if entry is None else "hits"] += 1
        if entry is None:
            return default
        self._models.note_get(key)
        return entry.value

    @starts_in_calling_thread
    async def set(
        self,
        key: Id,
        value: T,
        *,
        tags: Iterable[Id] = (),
        ttl: Duration | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Store a value. Return whether the cache contains it now.

        The result is False if one of the tags was invalidated during the call. The entry is then
        deleted. The result of a computation that is still running for the key will not be stored.

        `set` does not detect an invalidation before the call. If the value was computed from data
        that may be invalidated, use `get_or_compute`.
        """
        key = check_key(key)
        return await self._set({key: (self._plan(key, tags, ttl), value)}, timeout)

    @starts_in_calling_thread
    async def get_many(self, keys: Iterable[K], *, timeout: float | None = None) -> dict[K, T]:
        """Return the fresh values by their keys, in the order of `keys`. Misses are left out.

        The call needs as many round trips as a `get`. Many entries are read in several concurrent
        transactions, each of which can return `limits.MAX_RESULT_BYTES`.
        """
        given: object = keys
        if isinstance(given, str | bytes) or not isinstance(given, Iterable):
            raise InvalidArgument(f"keys must be a list: pass [{keys!r}], not {keys!r}")
        wanted = [(key, check_key(key)) for key in keys]
        found = await self._records.get_many({text for _, text in wanted}, timeout)
        values = {key: self._count(text, found[text], DECLINED) for key, text in wanted}
        return {key: value for key, value in values.items() if value is not DECLINED}

    @starts_in_calling_thread
    async def set_many(
        self,
        values: Mapping[K, T],
        *,
        tags: Iterable[Id] | Callable[[K], Iterable[Id]] = (),
        ttl: Duration | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Store several values, like `set`. Return whether the cache contains all of them now.

        `tags` are those of all entries, or a function from a key to its tags. If one of them is
        invalidated during the call, its entries are deleted, and other entries of the call may be.

        The call needs as many round trips as a `set`. Many entries are written in several
        concurrent transactions, each of which can have `limits.MAX_TRANSACTION_BYTES`. After an
        error, some entries may therefore be stored. An invalid value prevents all writes.
        """
        check_type("values", values, Mapping, "a dict from keys to values")
        tags_of = tags if callable(tags) else check_tags(tags)
        entries = {}
        for key, value in values.items():
            own = tags_of(key) if callable(tags_of) else tags_of
            plan = self._plan(check_key(key), own, ttl)
            entries[plan.key] = plan, value
        return await self._set(entries, timeout)

    async def _set(self, entries: Mapping[str, tuple[WritePlan, T]], timeout: float | None) -> bool:
        refused = await self._records.set(entries.values(), timeout)
        for key, (_, value) in entries.items():
            self._models.note_set(key, value)
        self._counts["refused"] += refused
        return not refused

    @starts_in_calling_thread
    async def get_or_compute(
        self,
        key: Id,
        fn: Callable[[], Awaitable[T]],
        *,
        tags: Iterable[Id] = (),
        ttl: Duration | None = None,
        stale_while_revalidate: Duration | None = None,
        type: ValueType | None = None,
        timeout: float | None = None,
    ) -> T:
        """Return the value. If it is missing, call `fn`, and store the result with the tags.

        An entry that lacks one of the tags counts as missing.

        If another caller is already computing the value, this call waits for the result. An error
        of `fn` is raised to all callers in this process that wait for it, and nothing is stored. If
        a tag is invalidated during the computation, the value is not stored. Only calls that began
        before the computation then get the value. Each caller gets its own object.

        `type` is the type of this value, by default that of the cache. A model or a dataclass
        needs it, because a value of the type JSON is read as a dict.

        `stale_while_revalidate` is how long after its `ttl` a value is still returned, while it is
        computed again as the option `refresh` says. An invalidated value is not returned.

        `timeout` applies to each round trip, and not to the computation. Raises `Closed` if the
        value has to be computed and the cache was closed. Raises `InvalidArgument` if `fn` asks for
        its own key, directly or through other computations, because it would wait for itself.

        Use `asyncio.timeout` to limit the whole call. A computation is cancelled when its last
        caller is cancelled. This can take one round trip, which releases the lease of the
        computation. If it fails after its own caller was cancelled, another caller computes again.
        """
        key = check_key(key)
        codec: Codec[T] = self.value_type if type is None else codec_of(type)
        plan = self._plan(key, tags, ttl, stale_while_revalidate, codec)
        check_function("fn", fn)
        try:
            if (near := self._records.near) is not None:
                entry: Entry[T] | Declined | None = DECLINED
                # A copy does not show that the store answers, so a guard must not see this hit.
                # Without a guard, `find` is better: it lets other tasks run in a loop of hits.
                if self._guard is not nullcontext:
                    with suppress(KeyError):
                        entry = self._records.peek(near, key, plan.tags, codec)
                if entry is DECLINED:
                    with self._guard():
                        entry = await self._records.find(near, key, plan.tags, timeout, codec)
                if entry is not None:
                    self._counts["hits"] += 1
                    return entry.value
            began = next(self._order)
            with self._guard():
                seen = await self._records.look(
                    key, plan.tags, timeout, codec, restart_timeout=True
                )
                if seen.entry is not None and seen.is_fresh:
                    self._counts["hits"] += 1
                    return seen.entry.value
                await enter_event_loop()
        except StoreIsAway:
            self._counts["misses"] += 1
        else:
            if seen.entry is not None and seen.is_valid and plan.stale_ms:
                self._counts["stale"] += 1
                computed = await self._refresh(plan, seen, fn, timeout)
                return seen.entry.value if computed is None else computed.value
            self._counts["misses"] += 1
            with suppress(StoreIsAway):
                if (value := await self._share(plan, seen, fn, began, timeout)) is not DECLINED:
                    return value
        self._counts["refused"] += 1
        return await self._compute(key, fn)

    async def _share(
        self,
        plan: WritePlan,
        seen: Lookup[T],
        fn: Callable[[], Awaitable[T]],
        began: int,
        timeout: float | None,
    ) -> T | Declined:
        """Compute a missing value, or wait for it. Decline if the caller has to compute it alone.

        Once `fn` has run, this neither declines nor raises `StoreIsAway`.
        """
        codec: Codec[T] = plan.codec or self.value_type
        self._counts["waits"] += self._is_being_computed(seen, plan)
        # The lease may be that of another function with this name, even of the calling one.
        futile_waits = _MAX_FUTILE_WAITS * any(tag.startswith(FUNCTION_TAG) for tag in plan.tags)
        while True:
            may_wait = futile_waits < _MAX_FUTILE_WAITS
            flights = self._flights if may_wait else self._impatient_flights
            work = self._work(plan, seen, fn, timeout, may_wait=may_wait)
            computed = await flights.share(plan.flight, work)
            if computed is None and not may_wait:
                return DECLINED  # Callers with little time could keep starting doomed computations.
            if computed is not None and computed.serves(began, plan.tags):
                if computed.plan is plan:
                    return computed.value
                with suppress(Exception):
                    if computed.data is None:
                        return cast("T", pickle.loads(computed.pickled))  # noqa: S301 - our own bytes
                    return decode_value(computed.data, codec, plan.key)
                return DECLINED
            with self._guard():
                before, seen = (
                    seen,
                    await self._records.look(plan.key, plan.tags, timeout, codec),
                )
            if seen.entry is not None and seen.is_fresh:
                return seen.entry.value
            is_replaced = before.lease_revision not in (0, seen.lease_revision)
            futile_waits += seen.lease_seconds is None or is_replaced

    def _get_or_compute_at_once(
        self,
        key: Id,
        _fn: object,
        tags: Iterable[Id],
        _ttl: object,
        _stale: object,
        type: ValueType | None,
        _timeout: object,
    ) -> T | Declined:
        """The result of `get_or_compute` if the near cache has it."""
        # An iterator would be empty when `get_or_compute` reads it again.
        if (near := self._records.near) is not None and not isinstance(tags, Iterator):
            codec = None if type is None else codec_of(type)
            with suppress(KeyError):
                entry = self._records.peek(near, check_key(key), check_tags(tags), codec)
                if entry is not None:
                    self._counts["hits"] += 1
                    return entry.value
        return DECLINED

    @overload
    def cached(
        self,
        *,
        key: Id | Callable[..., Id],
        tags: Iterable[Id] | Callable[..., Iterable[Id]] = (),
        ttl: Duration | None = None,
        stale_while_revalidate: Duration | None = None,
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]: ...

    @overload
    def cached(
        self,
        *,
        key: None = None,
        tags: Iterable[Id] | Callable[..., Iterable[Id]] = (),
        ttl: Duration | None = None,
        stale_while_revalidate: Duration | None = None,
    ) -> Callable[
        [Callable[P, Awaitable[R]]],
        CachedFunction[P, Coroutine[Any, Any, R], Coroutine[Any, Any, bool]],
    ]: ...

    @overload
    def cached(
        self,
        *,
        key: None = None,
        ignore: Iterable[str],
        tags: Iterable[Id] | Callable[..., Iterable[Id]] = (),
        ttl: Duration | None = None,
        stale_while_revalidate: Duration | None = None,
    ) -> Callable[
        [Callable[P, Awaitable[R]]],
        IgnoringFunction[P, Coroutine[Any, Any, R], Coroutine[Any, Any, bool]],
    ]: ...

    def cached(
        self,
        *,
        key: Id | Callable[..., Id] | None = None,
        ignore: Iterable[str] = (),
        tags: Iterable[Id] | Callable[..., Iterable[Id]] = (),
        ttl: Duration | None = None,
        stale_while_revalidate: Duration | None = None,
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
        """A decorator for async functions. Their calls go through `get_or_compute`.

            @pages.cached(tags=lambda user: [f"user:{user}"])
            async def home(user): ...

            await home.forget(42)  # deletes the entry of home(42)

        `key` and `tags` are values, or functions of the arguments of the call. They are not
        templates.

        Results are stored as the type of the return annotation, such as `list[User]` or `Decimal`.
        A hit equals the result, and an instance of a subclass comes back as the annotated class. If
        that is impossible, the result is returned but not stored, and a warning is logged.

        The default key consists of the qualified name of the function and its arguments. These can
        be JSON values, bytes, UUIDs, Decimals, times, enums, tuples and sets. A call with another
        object, such as `self`, raises `InvalidArgument`. `ignore` names the parameters that the key
        leaves out, such as a database session. Functions with the same name replace each other's
        entries, and a warning is logged.

        Type checkers know `forget` only for the default key. Pass a key of your own to `delete`.
        """
        tags_of = tags if callable(tags) else check_tags(tags)
        ignored = check_ignore(ignore, key)

        def decorate(function: Callable[..., Any]) -> Any:
            key_of, keys_to_forget = key_function(self._kv, repr(self), function, key, ignored)
            check_constant_tags(function, () if callable(tags_of) else tags_of)
            # Evaluated at the first call, because the annotation can use names that are defined
            # later.
            type_of = cache(lambda: result_type(function, self.value_type))

            @wraps(function)
            async def call(*args: Any, **kwargs: Any) -> Any:
                entry, marks = key_of(*args, **kwargs)
                given = check_tags(tags_of(*args, **kwargs)) if callable(tags_of) else tags_of
                if not has_room(given, marks):
                    return await function(*args, **kwargs)
                return await self.get_or_compute(
                    entry,
                    lambda: function(*args, **kwargs),
                    tags=given + marks,
                    ttl=ttl,
                    stale_while_revalidate=stale_while_revalidate,
                    type=type_of(),
                )

            async def forget(*args: Any, **kwargs: Any) -> bool:
                return sum([await self.delete(one) for one in keys_to_forget(*args, **kwargs)]) > 0

            vars(call)["forget"] = forget
            return call

        return decorate

    @starts_in_calling_thread
    async def delete(self, key: Id, *, timeout: float | None = None) -> bool:
        """Delete an entry. Return whether it existed. A running computation will not be stored."""
        return await self._records.delete(check_key(key), timeout)

    async def clear(self, *, timeout: float | None = None) -> None:
        """Delete all entries. Running computations will not be stored, in any process.

        The call deletes 1,000 entries at a time, and `timeout` applies to each round trip. After an
        error, some entries may remain: call it again. The records of the tags stay.
        """
        await self._records.clear(timeout)

    @starts_in_calling_thread
    async def invalidate(self, *tags: Id, timeout: float | None = None) -> None:
        """Invalidate all entries with one of these tags. Each tag needs one write."""
        if not tags:
            return
        writing = self._store.atomic().use_headroom()
        self.invalidate_in(writing, *tags)
        try:
            await writing.commit(timeout=timeout)
        finally:
            self._records.forget(None, check_tags(tags))

    def invalidate_in(self, writes: Writes, *tags: Id) -> None:
        """Invalidate tags together with other writes, in a `kv.atomic()` or `kv.transaction()`.

        atomic = kv.atomic().put("user:1", user)
        pages.invalidate_in(atomic, "user:1")
        await atomic.commit()
        """
        given: tuple[object, ...] = tags
        if any(isinstance(tag, Iterable) and not isinstance(tag, str | bytes) for tag in given):
            raise InvalidArgument("each tag is an argument: unpack a list of tags with *tags")
        check_partition_of_writes(self._store, check_writes(writes))
        self._records.invalidate_in(writes, check_tags(tags))

    async def close(self) -> None:
        """Cancel all computations of this object, also in the background. Can be repeated."""
        await clean_up(self._kv, self._close())

    async def _close(self) -> None:
        near, self._records.near = self._records.near, None
        if near is not None:
            await near.close()
        await asyncio.gather(self._flights.close(), self._impatient_flights.close())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *outcome: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<Cache {self._name!r}>"

    def _is_being_computed(self, seen: Lookup[T], plan: WritePlan) -> bool:
        """Whether this or another process is computing the value."""
        return seen.lease_seconds is not None or self._flights.is_under_way(plan.flight)

    async def _compute(self, key: str, fn: Callable[[], Awaitable[T]]) -> T:
        self._counts["computations"] += 1
        return await check_awaitable(key, fn())

    async def _refresh(
        self,
        plan: WritePlan,
        seen: Lookup[T],
        fn: Callable[[], Awaitable[T]],
        timeout: float | None,
    ) -> _Computed[T] | None:
        """Compute a stale value, unless a computation is already running.

        The result is None if the caller gets the old value.
        """
        if self._is_being_computed(seen, plan):
            return None
        work = self._work(plan, seen, fn, timeout)
        message = f"a refresh of {plan.key!r} in the cache {self._name!r} failed"

        async def refresh(flight: Flight[_Computed[T] | None]) -> _Computed[T] | None:
            try:
                return await work(flight)
            except StoreIsAway:
                return None
            except Exception as error:
                self._counts["failed_refreshes"] += 1
                # There may be no caller to which the error can be raised, so the event loop reports
                # it.
                asyncio.get_running_loop().call_exception_handler(
                    {"message": message, "exception": error}
                )
                raise

        if self._refresh_in == "background":
            self._flights.keep(plan.flight, refresh)
            return None
        try:
            return await self._flights.share(plan.flight, work)
        except StoreIsAway:
            pass  # The log already shows the outage.
        except Exception:
            self._counts["failed_refreshes"] += 1
            _logger.exception("%s, so the old value is returned", message)
        return None

    def _work(
        self,
        plan: WritePlan,
        seen: Lookup[T],
        fn: Callable[[], Awaitable[T]],
        timeout: float | None,
        *,
        may_wait: bool = True,
    ) -> Work[_Computed[T] | None]:
        """The work of a flight: wait for a computation in another process, or compute the value.

        The result is None if the caller has to read the store again. Without `may_wait`, the value
        is also computed if another caller has the lease. It is not stored then.
        """

        async def work(flight: Flight[_Computed[T] | None]) -> _Computed[T] | None:
            computed = None
            if seen.lease_seconds is None:
                computed = await self._compute_with_lease(
                    plan, seen, lambda: flight.breakable(self._compute(plan.key, fn)), timeout
                )
            elif may_wait:
                seconds = min(seen.lease_seconds, self._max_wait_seconds)
                with self._guard():
                    waiting = self._records.await_release(plan.key, seen.revision, seconds)
                    await flight.breakable(waiting)
            if computed is None and not may_wait:
                started_at = next(self._order)
                value = await flight.breakable(self._compute(plan.key, fn))
                self._counts["refused"] += 1
                codec = plan.codec or self.value_type
                data = encode_result(self._records.entry_key(plan.key), value, codec)
                computed = _Computed(plan, value, data, started_at)
            if computed is not None and computed.data is None and flight.is_shared:
                with suppress(Exception):  # Each call then runs its own function.
                    computed.pickled = pickle.dumps(computed.value)
            return computed

        return work

    async def _compute_with_lease(
        self,
        plan: WritePlan,
        seen: Lookup[T],
        compute: Callable[[], Awaitable[T]],
        timeout: float | None,
    ) -> _Computed[T] | None:
        """Compute and store the value. Return None if another caller was faster."""
        records, token = self._records, secrets.token_hex(8)
        with self._guard():
            try:
                lease = await records.acquire(plan, seen, token, timeout)
            except Conflict:
                return None
            except NO_ANSWER:
                records.release_after_outage(plan.key, token)
                raise
        must_release = True
        try:
            started_at = next(self._order)
            value = await compute()
            computed_at = next(self._order)
            data = encode_result(records.entry_key(plan.key), value, plan.codec or records.codec)
            stored = False
            try:
                if data is not None:
                    with self._guard():
                        stored = await records.fill(plan, data, lease, timeout)
                must_release = not stored
            except (*NO_ANSWER, StoreIsAway) as error:
                must_release = False  # The caller should not wait for a second timeout.
                records.release_after_outage(plan.key, token)
                if not isinstance(error, StoreIsAway):
                    raise
            self._counts["refused"] += not stored
            return _Computed(plan, value, data, started_at, computed_at if stored else 0)
        finally:
            if must_release and not await records.release(plan.key, lease.revision, timeout):
                records.release_after_outage(plan.key, token)

    def _plan(
        self,
        key: str,
        tags: Iterable[Id],
        ttl: Duration | None,
        stale: Duration | None = None,
        codec: Codec[Any] | None = None,
    ) -> WritePlan:
        """Check the arguments, before anything is computed or written."""
        checked = check_tags(tags)
        check_size(key, checked)
        ttl_ms = self._ttl_ms if ttl is None else to_milliseconds("ttl", ttl)
        stale_ms = 0 if stale is None else to_milliseconds("stale_while_revalidate", stale)
        self._check_max_ttl(f"ttl and stale_while_revalidate of {key!r}", ttl_ms + stale_ms)
        return WritePlan(key, checked, ttl_ms, stale_ms, codec)

    def _check_max_ttl(self, what: str, milliseconds: int) -> int:
        if milliseconds > self._max_ttl_ms:
            raise LimitExceeded(
                f"{what}: {to_seconds(milliseconds):g} s is longer than the max_ttl of "
                f"{to_seconds(self._max_ttl_ms):g} s of the cache {self._name!r}",
                limit="max_ttl",
                maximum=self._max_ttl_ms,
                actual=milliseconds,
            )
        return milliseconds
