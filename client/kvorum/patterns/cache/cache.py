"""`Cache`: the public methods, which check their arguments."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any, Final, Literal, Self, overload

from kvorum import keys, limits
from kvorum.codecs import Codec, Typed, ValueType, codec_of
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument, LimitExceeded
from kvorum.kv import KV
from kvorum.patterns.cache.computations import Computations
from kvorum.patterns.cache.function_types import CachedFunction, IgnoringFunction
from kvorum.patterns.cache.functions import CallKey, FunctionCalls, check_ignore
from kvorum.patterns.cache.groups import concurrently
from kvorum.patterns.cache.metadata import check_size, check_tags
from kvorum.patterns.cache.reader import Lookup, Reader
from kvorum.patterns.cache.records import MIN_TAG_SECONDS, Plan, Records, Slot, check_key
from kvorum.patterns.cache.result_types import encode_given, is_plain
from kvorum.patterns.cache.writer import Writer, Writes
from kvorum.patterns.near_cache import NearCache, NearCacheOptions, near_cache_options
from kvorum.patterns.shared.arguments import (
    Id,
    check_choice,
    check_function,
    check_type,
    check_writes,
)
from kvorum.toolkit import (
    DECLINED,
    Deadline,
    Declined,
    StrongConsistency,
    check_one_partition,
    check_partition_of_writes,
    check_strong_consistency,
    clean_up,
    enter_event_loop,
    has_hash_tag,
)
from kvorum.toolkit._fallback import guarded
from kvorum.toolkit._transactions import unguarded_methods

DEFAULT_MAX_TTL_SECONDS: Final = MIN_TAG_SECONDS
"""The default of `max_ttl`, unless the `ttl` of the cache is longer."""
DEFAULT_LEASE_SECONDS: Final = 30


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
    first, another caller had the lease, no copy could have replaced the result, an inherited
    tag was in another store, or the store was unavailable."""
    failed_refreshes: int = 0
    """Refreshes of stale values that raised an error."""


@unguarded_methods
class Cache[T]:
    """A cache for computed values with tags. One caller at a time computes a missing value.

        pages = Cache(kv, "pages", ttl=300)
        page = await pages.get_or_compute("home", render, tags=["user:1"])
        await pages.invalidate("user:1")

    A key or a tag is text, an integer or a UUID. 42 and "42" are the same.

    Guarantee: after `invalidate`, `delete` or `set` has returned, no call that begins later gets an
    older value. This is true for all processes, for slow computations and after failures. If
    several callers miss a key at the same time, in any process, only one of them computes the
    value. After two computations that stored nothing, a caller stops waiting for other processes.

    Cost in round trips: a hit 1; a miss 3, of which 2 write; waiting for a computation in another
    process 2 and a watch; `set` 1, with tags 2; `delete` and `invalidate` 1, regardless of how many
    entries a tag has. `get_many` and `set_many` need as many as `get` and `set`. The first hit of a
    key needs 2 if the entry has tags that the call does not name. The object then remembers them,
    for 10,000 keys. A miss can need one more read if the entry of an earlier hit was removed before
    its end, for example by another process.

    `ttl` is the default TTL of the values. No entry can live longer than `max_ttl`, which is one
    day by default, or `ttl` if that is longer. Programs that share a cache can use different
    values. A computation reserves its key for `lease`, and renews this while it runs. If its
    process dies, another caller thus takes over after one lease. If it hangs, one takes over after
    20 leases, and the late value is not stored. `lease` can be at most `max_ttl` too. These
    durations are in seconds, or timedeltas. `type` is the type of the values, as in `KV.put`.

    `consistency` is that of the reads, as in `KV.get`. With "linearizable", hits are slower, and
    the guarantee does not depend on the clocks of the nodes.

    With `near_cache`, hits come from a `NearCache` in this process. The option is True, or a dict
    with `max_staleness` and `max_bytes`. The guarantee then holds at once only for the writes of
    this object, and after `max_staleness` for those of others and for `invalidate_in`.

    `refresh` says who computes a stale value again. With "caller", the first call after the TTL
    computes it as for a miss, and the other calls get the old value. If this fails, the call logs
    the error and returns the old value. With "background", the function runs after its call has
    returned, so it must not use a context, an argument or a variable that its caller changes.

    With `on_unavailable="compute"`, `get_or_compute` and cached functions return the result of the
    function if the store is unavailable, full or closed. Only the first calls wait for a timeout.
    The log says when the outage begins and ends. All other methods still raise the error.
    Each result of `KV.partition` finds an outage separately, so keep it between requests.

    `close`, or the end of an `async with`, cancels refreshes in the background, and ends the near
    cache. A cache without them needs neither.
    """

    @overload
    def __init__(
        self: Cache[str],
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: Literal["text"],
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["caller", "background"] = "caller",
        on_unavailable: Literal["raise", "compute"] = "raise",
    ) -> None: ...

    @overload
    def __init__(
        self: Cache[bytes],
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: Literal["bytes"],
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["caller", "background"] = "caller",
        on_unavailable: Literal["raise", "compute"] = "raise",
    ) -> None: ...

    @overload
    def __init__(
        self: Cache[T],
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: Typed[T],
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["caller", "background"] = "caller",
        on_unavailable: Literal["raise", "compute"] = "raise",
    ) -> None: ...

    @overload
    def __init__(
        self: Cache[Any],
        kv: KV,
        name: str,
        *,
        ttl: Duration,
        max_ttl: Duration | None = None,
        lease: Duration = DEFAULT_LEASE_SECONDS,
        type: ValueType | None = None,
        consistency: StrongConsistency = "lease",
        near_cache: bool | NearCacheOptions = False,
        refresh: Literal["caller", "background"] = "caller",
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
        refresh: Literal["caller", "background"] = "caller",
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
        lease_ms = self._check_max_ttl("lease", to_milliseconds("lease", lease))
        consistency = check_strong_consistency(consistency)
        self._codec: Codec[T] = codec_of(kv.value_type if type is None else type)
        self._refuses_models = type is None and is_plain(self._codec)
        near = None
        if (options := near_cache_options(near_cache)) is not None:
            near = NearCache(self._store, f"cache:{name}:", consistency=consistency, **options)
        self._records = records = Records(self._store, name, self._max_ttl_ms, near)
        self._reader = Reader(records, self._codec, consistency)
        self._writer = Writer(records, lease_ms)
        guard = None
        if check_choice("on_unavailable", on_unavailable, "raise", "compute") == "compute":
            # The caches of a store learn of an outage together, unless a name selects a partition.
            scope = f"cache {name}" if has_hash_tag(name) else "cache"
            guard = partial(guarded, kv, scope, records.entry_key(Slot("probe")))
        check_choice("refresh", refresh, "caller", "background")
        self._computations = Computations(
            records, self._reader, self._writer, refresh=refresh, guard=guard
        )

    @property
    def statistics(self) -> CacheStatistics:
        """The counters of this object. They do not include other objects or processes."""
        return CacheStatistics(**self._computations.counts)

    @property
    def value_type(self) -> Codec[T]:
        """The type of the values, unless a call has another one."""
        return self._codec

    @overload
    async def get(self, key: Id, *, timeout: float | None = None) -> T | None: ...

    @overload
    async def get[D](self, key: Id, default: D, *, timeout: float | None = None) -> T | D: ...

    async def get(self, key: Id, default: Any = None, *, timeout: float | None = None) -> Any:
        """Return the value, or the default if there is no fresh value.

        A key is also a miss while two cached functions, or two releases of one, share it.

        Raises `InvalidArgument` if `set` has stored models, and the cache has no `type` for them.
        """
        key = check_key(key)
        seen = await self._reader.load(key, None, timeout)
        return self._value(seen or (await self._reader.read([key], None, timeout))[key], default)

    def _get_at_once(self, key: Id, default: Any, timeout: float | None) -> Any:
        """The result of `get` if this process has the records."""
        seen = self._reader.peek(check_key(key), None, timeout)
        return DECLINED if seen is None else self._value(seen, default)

    def _value(self, seen: Lookup, default: object) -> Any:
        if not seen.is_fresh:
            self._computations.counts["misses"] += 1
            return default
        if seen.metadata.has_models and self._refuses_models:
            raise InvalidArgument(
                f"the cache {self._name!r} would return dicts for the models or dataclasses that "
                "were stored in it: give it their type, as in Cache(..., type=list[Book]). To get "
                "dicts, pass type='json'"
            )
        return self._computations.hit(seen)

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
        return await self._set([(self._plan(key, tags, ttl), value)], timeout)

    async def get_many[K: Id](
        self, keys: Iterable[K], *, timeout: float | None = None
    ) -> dict[K, T]:
        """Return the fresh values by their keys, in the order of `keys`. Misses are left out.

        The call needs as many round trips as a `get`. Many entries are read in several concurrent
        transactions, each of which can return `limits.MAX_RESULT_BYTES`.
        """
        given: object = keys
        if isinstance(given, str | bytes) or not isinstance(given, Iterable):
            raise InvalidArgument(f"keys must be a list: pass [{keys!r}], not {keys!r}")
        wanted = [(key, check_key(key)) for key in keys]
        deadline = Deadline.of(self._store, timeout)
        texts = {text for _, text in wanted}
        found = await self._copies_of(texts, deadline) if self._records.near else {}
        if others := texts - found.keys():
            found |= await self._reader.read(others, None, deadline.left())
        values = {key: self._value(found[text], DECLINED) for key, text in wanted}
        return {key: value for key, value in values.items() if value is not DECLINED}

    async def _copies_of(self, wanted: Iterable[str], deadline: Deadline) -> dict[str, Lookup]:
        """What the near cache knows. Only keys that it has to load get a task."""
        copies = {key: self._reader.peek(key, None, None) for key in wanted}

        async def load(key: str) -> None:
            copies[key] = await self._reader.load(key, None, deadline.left())

        missing = [key for key, seen in copies.items() if seen is None]
        await concurrently(load, missing, at_once=limits.MAX_TRANSACTION_OPERATIONS)
        return {key: seen for key, seen in copies.items() if seen is not None}

    async def set_many[K: Id](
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
            plan = self._plan(key, tags_of(key) if callable(tags_of) else tags_of, ttl)
            entries[plan.key] = plan, value
        return await self._set(entries.values(), timeout)

    async def _set(self, entries: Iterable[tuple[Plan, T]], timeout: float | None) -> bool:
        encoded = {
            plan: encode_given(self._records.entry_key(Slot(plan.key)), value, self._codec)
            for plan, value in entries
        }
        refused = await self._writer.set(encoded, timeout)
        self._computations.counts["refused"] += refused
        return not refused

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

        A result of None is stored like any other.

        An entry that lacks one of the tags counts as missing. The new entry also gets the tags of
        the cached values that `fn` uses, however many, and in whichever namespace they are.

        If another caller is already computing the value, this call waits for the result. An error
        of `fn` is raised to all callers in this process that wait for it, and nothing is stored. If
        a tag is invalidated during the computation, the value is not stored. Only calls that began
        before the computation then get the value.

        Every caller gets its own copy of the stored value, also the one that has computed it.

        `type` is the type of this value, by default that of the cache. A model or a dataclass
        needs it. Without it, the copy keeps tuples, sets, Decimals and times, and a subclass of
        dict, list, str, int or float becomes its base class. A result with a named tuple or another
        unknown class is returned as it is, and not stored. This logs a warning.

        `stale_while_revalidate` is how long after its `ttl` a value is still returned, while it is
        computed again as the option `refresh` says. An invalidated value is not returned.

        `timeout` applies to each round trip, and not to the computation. Raises `Closed` if the
        value has to be computed and the cache was closed. Raises `InvalidArgument` if `fn` asks for
        its own key, directly or through other computations, because it would wait for itself.

        Use `asyncio.timeout` to limit the whole call. A computation is cancelled when its last
        caller is cancelled. This can take one round trip, which releases the lease of the
        computation. If it fails after its own caller was cancelled, another caller computes again.
        """
        plan = self._plan(key, tags, ttl, stale_while_revalidate, type)
        check_function("fn", fn)
        value: T = await self._computations.get_or_compute(plan, fn, timeout)
        return value

    def _get_or_compute_at_once(  # noqa: PLR0917 - the generated method passes all arguments
        self,
        key: Id,
        fn: object,
        tags: Iterable[Id],
        ttl: Duration | None,
        stale: Duration | None,
        type: ValueType | None,
        timeout: float | None,
    ) -> T | Declined:
        """The result of `get_or_compute` if this process has the records of a hit."""
        # An iterator would be empty when `get_or_compute` reads it again.
        if callable(fn) and (tags.__class__ is tuple or not isinstance(tags, Iterator)):
            plan = self._plan(key, tags, ttl, stale, type)
            if (seen := self._reader.peek(plan.key, plan, timeout)) is not None and seen.is_fresh:
                value: T = self._computations.hit(seen)
                return value
        return DECLINED

    @overload
    def cached[**P, R](
        self,
        *,
        key: Id | Callable[..., Id],
        tags: Iterable[Id] | Callable[..., Iterable[Id]] = (),
        ttl: Duration | None = None,
        stale_while_revalidate: Duration | None = None,
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]: ...

    @overload
    def cached[**P, R](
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
    def cached[**P, R](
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

    def cached[**P, R](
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

        The default key consists of the qualified name of the function and its arguments. These can
        be JSON values, bytes, UUIDs, Decimals, times, enums, tuples and sets. A call with another
        object, such as `self`, raises `InvalidArgument`. So does the decoration of a function that
        uses variables of an enclosing function, `flask.g`, `request` or a context variable.
        `ignore` names the parameters and the variables that the result does not depend on, such as
        a database session.

        `key` is a function of the arguments, which replaces the default key. `tags` is such a
        function or a list. Each release of the function has its own entry. `forget` deletes all.

        Results are stored as the type of the return annotation, such as `list[User]` or `Decimal`.
        Every caller gets the stored copy. Without an annotation, or with one that names only JSON
        types, its classes are those of `get_or_compute`. If the copy would lose data, such as the
        fields of a subclass, the result is returned as it is, and not stored. This logs a warning.

        Type checkers know `forget` only for the default key. Pass a key of your own to `delete`.
        """
        tags_of = tags if callable(tags) else check_tags(tags)
        ignored = check_ignore(ignore, key)

        def decorate(function: Callable[..., Any]) -> Any:
            calls = FunctionCalls(function, key, ignored, tags_of, self.value_type)

            @wraps(function)
            async def call(*args: Any, **kwargs: Any) -> Any:
                return await self.get_or_compute(
                    calls.key(args, kwargs),
                    lambda: function(*args, **kwargs),
                    tags=calls.tags(args, kwargs),
                    ttl=ttl,
                    stale_while_revalidate=stale_while_revalidate,
                    type=calls.type,
                )

            async def forget(*args: Any, **kwargs: Any) -> bool:
                return (
                    sum([await self.delete(one) for one in calls.keys_to_forget(args, kwargs)]) > 0
                )

            vars(call)["forget"] = forget
            return call

        return decorate

    async def delete(self, key: Id, *, timeout: float | None = None) -> bool:
        """Delete an entry. Return whether it existed. A running computation will not be stored."""
        is_call = isinstance(key, CallKey)
        self._reader.expect_miss(key := check_key(key))
        return await self._writer.delete(key, timeout, with_variants=is_call)

    async def clear(self, *, timeout: float | None = None) -> None:
        """Delete all entries. Running computations will not be stored, in any process.

        The call deletes 1,000 entries at a time, and `timeout` applies to each round trip. After an
        error, some entries may remain: call it again. The records of the tags stay.
        """
        await self._writer.clear(timeout)

    async def invalidate(self, *tags: Id, timeout: float | None = None) -> None:
        """Invalidate all entries with one of these tags. Each tag needs one write.

        Each cache has its own tags. There are no patterns such as `home:*`, so give such entries a
        common tag.
        """
        if not tags:
            return
        writing = self._store.atomic().use_headroom()
        self.invalidate_in(writing, *tags)
        try:
            await writing.commit(timeout=timeout)
        finally:
            self._records.forget(None, self._records.tags(tags))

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
        self._writer.invalidate_in(writes, self._records.tags(tags))

    async def close(self) -> None:
        """Cancel all computations of this object, also in the background. Can be repeated."""
        await enter_event_loop()
        await clean_up(self._kv, self._close())

    async def _close(self) -> None:
        near, self._records.near = self._records.near, None
        if near is not None:
            await near.close()
        await self._computations.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *outcome: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<Cache {self._name!r}>"

    def _plan(
        self,
        key: Id,
        tags: Iterable[Id],
        ttl: Duration | None,
        stale: Duration | None = None,
        type: ValueType | None = None,
    ) -> Plan:
        """Check the arguments, before anything is computed or written."""
        call, is_default = (key.call, key.is_default) if isinstance(key, CallKey) else (None, False)
        key, checked = check_key(key), self._records.tags(tags)
        check_size(key, checked)
        ttl_ms = self._ttl_ms if ttl is None else to_milliseconds("ttl", ttl)
        stale_ms = 0 if stale is None else to_milliseconds("stale_while_revalidate", stale)
        if ttl is not None or stale_ms:
            self._check_max_ttl(f"ttl and stale_while_revalidate of {key!r}", ttl_ms + stale_ms)
        codec = self._codec if type is None else codec_of(type)
        return Plan(key, checked, ttl_ms, stale_ms, codec, call, is_default)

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
