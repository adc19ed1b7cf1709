"""`NearCache`: reads through the copies, and writes to the store.

Rule of this file: after every write, and every read that does not go through the updater, the copy
of the key is forgotten, also after an error. The copy could otherwise be older than what the caller
has just seen.

Copies are compared by revisions, and each partition has its own. In a partitioned namespace, a near
cache therefore passes its reads to one near cache for each partition, and has no copies itself.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from typing import Any, Final, Literal, Self, TypedDict, Unpack, overload
from weakref import finalize

from kvorum import limits
from kvorum.codecs import (
    BYTES,
    Codec,
    Key,
    Typed,
    ValueType,
    codec_of,
    decode_key,
    decode_value,
    encode_bound,
    encode_key,
)
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import Closed, InvalidArgument
from kvorum.kv import KV
from kvorum.model import Sum
from kvorum.patterns.near_cache.copies import Copies
from kvorum.patterns.near_cache.updater import Calls, Updater
from kvorum.toolkit import (
    DECLINED,
    Consistency,
    Deadline,
    Declined,
    GetOptions,
    Mutex,
    StrongConsistency,
    check_count,
    check_store,
    check_strong_consistency,
    check_timeout,
    clean_up,
    enter_event_loop,
    has_hash_tag,
    partition_count,
    partition_of,
    steady_ns,
)
from kvorum.toolkit._moved_time import moved_time
from kvorum.transaction import outside_transaction

DEFAULT_MAX_BYTES: Final = 32 * limits.MIB


class NearCacheOptions(TypedDict, total=False):
    """The arguments of `NearCache` that the option `near_cache` of other caches can have."""

    max_staleness: Duration
    max_bytes: int


def near_cache_options(option: bool | NearCacheOptions | None) -> NearCacheOptions | None:
    """Check the option `near_cache` of another cache. Return None if it is off."""
    given: object = option
    if option is None or isinstance(option, bool):
        return NearCacheOptions() if option else None
    if not isinstance(given, dict) or not given.keys() <= {"max_staleness", "max_bytes"}:
        raise InvalidArgument(
            f"near_cache must be True, False, or a dict with max_staleness and max_bytes, not"
            f" {option!r}"
        )
    to_milliseconds("max_staleness", option.get("max_staleness", 1))
    check_count("max_bytes", option.get("max_bytes", 0))
    return option


@dataclass(frozen=True, slots=True)
class NearCacheStatistics:
    """The counters and the size of one `NearCache`."""

    hits: int
    """Calls that were answered from memory."""
    misses: int
    """Calls that have waited for the store."""
    keys: int
    """The number of copies in memory."""
    bytes: int
    """Their approximate size. It is at most `max_bytes`."""


class NearCache:
    """Answers `get` from the memory of the process, for the keys that begin with `prefix`.

        async with NearCache(kv, "config:") as near:
            entry = await near.get("config:theme")

    Guarantees, also during partitions, failovers and pauses of the process:

    - A result is at most `max_staleness` old, in seconds or as a timedelta. A watch usually
      invalidates a copy within milliseconds. If the store has not confirmed a copy in time, `get`
      reads from the store, and raises its errors.
    - A value is not returned after its TTL. A change by `touch` takes effect within
      `max_staleness`.
    - Writes through this object are visible to it at once, and no key goes back in time.

    Cost: a hit needs no round trip and no thread switch. A miss needs one round trip, which
    concurrent misses of a key share. Absent keys are cached too. While the cache is in use, it has
    a watch that receives no values, and makes three small calls within each `max_staleness`.

    The copies take at most `max_bytes`, including about 600 bytes for each key. `consistency` is
    that of the reads from the store, as in `KV.get`. In a partitioned namespace, each partition has
    its own watch, its own small calls, and an equal share of `max_bytes`. The watch ends with
    `close`, or when nothing refers to the near cache any more.

    Do not use it for sessions, locks or other data whose changes must take effect at once.
    """

    def __init__(
        self,
        kv: KV,
        prefix: Key,
        max_staleness: Duration = 1.0,
        max_bytes: int = DEFAULT_MAX_BYTES,
        *,
        consistency: StrongConsistency = "lease",
    ) -> None:
        self._kv = check_store(kv)
        self._prefix = encode_bound(prefix)
        self._max_staleness_ms = to_milliseconds("max_staleness", max_staleness)
        self._max_bytes = check_count("max_bytes", max_bytes)
        self._consistency = check_strong_consistency(consistency)
        self._codec = kv.value_type
        self._copies = self._new_copies()
        self._updater: Updater | None = None
        self._finalizer: finalize[[], NearCache] | None = None
        self._parts: list[NearCache] = []
        """One near cache for each partition, once the keys are known to be in several."""
        self._starting = Mutex()
        self._is_closed = False
        self._calls = Calls()
        moved_time(kv).add_listener(self.forget_all)

    @property
    def statistics(self) -> NearCacheStatistics:
        """The counters of this object. They do not include other objects or processes."""
        own = (self._calls.hits, self._calls.misses, len(self._copies), self._copies.size)
        parts = (astuple(part.statistics) for part in self._parts)
        return NearCacheStatistics(*map(sum, zip(own, *parts, strict=True)))

    # Reading.

    @overload
    async def get(
        self, key: Key, *, type: Literal["text"], **options: Unpack[GetOptions]
    ) -> Entry[str] | None: ...

    @overload
    async def get(
        self, key: Key, *, type: Literal["bytes"], **options: Unpack[GetOptions]
    ) -> Entry[bytes] | None: ...

    @overload
    async def get[T](
        self, key: Key, *, type: Typed[T], **options: Unpack[GetOptions]
    ) -> Entry[T] | None: ...

    @overload
    async def get(
        self, key: Key, *, type: ValueType | None = None, **options: Unpack[GetOptions]
    ) -> Entry[Any] | None: ...

    async def get(
        self,
        key: Key,
        *,
        revision: int | None = None,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Entry[Any] | None:
        """Like `KV.get`. The key includes the prefix. Each call decodes its own value.

        The store answers if the call has a `revision`, the `consistency` "linearizable" or "lease",
        or a shorter `max_staleness` than the cache.

        Raises `InvalidArgument` for a key without the prefix, and `Closed` after `close`.
        """
        found = self._get_at_once(key, revision, type, consistency, max_staleness, timeout)
        if found is not DECLINED:
            return found
        name, codec = self._name(key), self._codec if type is None else codec_of(type)
        deadline = Deadline.of(self._kv, timeout)
        if max_staleness is not None:
            to_milliseconds("max_staleness", max_staleness)
            if consistency not in (None, "stale"):
                raise InvalidArgument('max_staleness needs the consistency "stale"')
        if await self._has_parts(deadline.left()):
            return await self._part(name).get(
                key,
                revision=revision,
                type=codec,
                consistency=consistency,
                max_staleness=max_staleness,
                timeout=deadline.left(),
            )
        await enter_event_loop()
        updater = self._updater_here()
        self._calls.misses += 1
        if updater is not None and self._allows_copy(revision, consistency, max_staleness):
            return _decode(await updater.read(name, deadline.left()), codec)
        # A stale read of the store could be older than a copy that was returned before.
        if consistency is None or consistency == "stale":
            consistency = self._consistency
        with self._forgetting(key):
            return await self._kv.get(
                key, revision=revision, type=codec, consistency=consistency, timeout=deadline.left()
            )

    def peek(self, key: Key, *, type: ValueType | None = None) -> Entry[Any] | None:
        """Like `get`, but never wait: raise `KeyError` if the store would have to answer."""
        found = self._get_at_once(key, None, type, None, None, None)
        if found is DECLINED:
            raise KeyError(key)
        return found

    def _get_at_once(  # noqa: PLR0917 - keyword arguments would slow down each hit
        self,
        key: Key,
        revision: int | None,
        type: ValueType | None,
        consistency: Consistency | None,
        max_staleness: float | None,
        timeout: float | None,
    ) -> Entry[Any] | Declined | None:
        """The result of `get` if it is a hit. Any thread may call this."""
        has_options = not (revision is None and consistency is None and max_staleness is None)
        if has_options and not self._allows_copy(revision, consistency, max_staleness):
            return DECLINED
        if timeout is not None:
            check_timeout(timeout)
        copy = self._copies.find(key if isinstance(key, str) else self._name(key), steady_ns())
        if copy is None:
            if not self._parts:
                return DECLINED
            return self._part(self._name(key))._get_at_once(key, None, type, None, None, None)  # noqa: SLF001 - of this class
        self._calls.hits += 1
        if type == "bytes":
            return copy.entry
        return _decode(copy.entry, self._codec if type is None else codec_of(type))

    def _allows_copy(self, revision: object, consistency: object, max_staleness: object) -> bool:
        is_long_enough = max_staleness is None or (
            isinstance(max_staleness, int | float)
            and max_staleness >= to_seconds(self._max_staleness_ms)
        )
        return revision is None and consistency in (None, "stale") and is_long_enough

    # Writing.

    async def put(
        self,
        key: Key,
        value: Any,
        *,
        ttl: Duration | None = None,
        metadata: bytes | None = None,
        index_entries: Iterable[IndexEntry] | None = None,
        keep_ttl: bool = False,
        revision: int | None = None,
        exists: bool | None = None,
        type: ValueType | None = None,
        timeout: float | None = None,
    ) -> int:
        """Like `KV.put`. The next `get` sees the write."""
        with self._forgetting(key):
            return await self._kv.put(
                key,
                value,
                ttl=ttl,
                metadata=metadata,
                index_entries=index_entries,
                keep_ttl=keep_ttl,
                revision=revision,
                exists=exists,
                type=type,
                timeout=timeout,
            )

    async def delete(
        self, key: Key, *, revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Like `KV.delete`. The next `get` sees the write."""
        with self._forgetting(key):
            return await self._kv.delete(key, revision=revision, timeout=timeout)

    async def add(
        self,
        key: Key,
        amount: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        saturate: bool = False,
        ttl: Duration | None = None,
        exists: bool | None = None,
        timeout: float | None = None,
    ) -> Sum:
        """Like `KV.add`. The next `get` sees the write."""
        with self._forgetting(key):
            return await self._kv.add(
                key,
                amount,
                min=min,
                max=max,
                saturate=saturate,
                ttl=ttl,
                exists=exists,
                timeout=timeout,
            )

    async def touch(self, key: Key, ttl: Duration, *, timeout: float | None = None) -> bool:
        """Like `KV.touch`. The next `get` sees the new TTL."""
        with self._forgetting(key):
            return await self._kv.touch(key, ttl, timeout=timeout)

    async def persist(self, key: Key, *, timeout: float | None = None) -> bool:
        """Like `KV.persist`. The next `get` sees that the key has no TTL."""
        with self._forgetting(key):
            return await self._kv.persist(key, timeout=timeout)

    def forget(self, key: Key) -> None:
        """Let the next `get` of the key read from the store.

        Call this after a write that does not go through this object, such as a transaction.
        """
        name = self._name(key)
        self._copies.forget(name)
        if self._parts:
            self._part(name).forget(name)

    def forget_all(self) -> None:
        """Like `forget`, for all keys."""
        self._copies.forget_all()
        for part in self._parts:
            part.forget_all()

    @contextmanager
    def _forgetting(self, key: Key) -> Iterator[None]:
        name = self._name(key)
        try:
            with outside_transaction():  # Nobody expects a commit to check a cache.
                yield
        finally:
            self.forget(name)

    # Opening and closing.

    async def close(self) -> None:
        """End the watch, and free the copies. Can be called again."""
        await enter_event_loop()
        self._is_closed = True
        self._copies.forget_all()
        await clean_up(self._kv, self._end_watches())

    async def _end_watches(self) -> None:
        for part in self._parts:
            await part.close()
        if self._updater is not None:
            await self._updater.close()

    async def __aenter__(self) -> Self:
        """Begin the watch. Without a block, the first miss begins it."""
        self._is_closed = False
        try:
            if await self._has_parts(None):
                for part in self._parts:
                    await part.__aenter__()
            elif (updater := self._updater_here()) is not None:
                await updater.begin()
        except BaseException:  # also if the task is cancelled
            await self.close()
            raise
        return self

    async def __aexit__(self, *outcome: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<NearCache {decode_key(self._prefix)!r}>"

    async def _has_parts(self, timeout: float | None) -> bool:
        """Whether the keys are in several partitions. This creates their near caches."""
        if self._parts:
            return True
        if await partition_count(self._kv, timeout) == 1 or has_hash_tag(self._prefix):
            return False
        stores = await self._kv.partitions(timeout=timeout)
        seconds, max_bytes = to_seconds(self._max_staleness_ms), self._max_bytes // len(stores)
        with self._starting.held():
            if not self._is_closed:
                self._parts = self._parts or [
                    NearCache(kv, self._prefix, seconds, max_bytes, consistency=self._consistency)
                    for kv in stores
                ]
        return bool(self._parts)

    def _part(self, name: str) -> NearCache:
        return self._parts[partition_of(name, len(self._parts))]

    def _updater_here(self) -> Updater | None:
        """Return the updater; None if it belongs to another event loop that still exists."""
        if self._is_closed:
            raise Closed("the near cache was closed")
        with self._starting.held():
            if self._updater is None or self._updater.is_gone:
                self._copies = self._new_copies()
                self._updater = Updater(
                    self._kv,
                    decode_key(self._prefix),
                    self._copies,
                    consistency=self._consistency,
                    calls=self._calls,
                )
                if self._finalizer is not None:
                    self._finalizer.detach()
                self._finalizer = finalize(self, self._updater.close_soon)
                self._finalizer.atexit = False
            return self._updater if self._updater.runs_here else None

    def _new_copies(self) -> Copies:
        staleness_ns = self._max_staleness_ms * 1_000_000
        return Copies(max_staleness_ns=staleness_ns, max_bytes=self._max_bytes)

    def _name(self, key: Key) -> str:
        """The key as the watch reports it."""
        encoded = encode_key(key)
        if not encoded.startswith(self._prefix):
            raise InvalidArgument(
                f"the key {key!r} does not begin with the prefix {decode_key(self._prefix)!r} of"
                " the near cache"
            )
        return decode_key(encoded)


def _decode(entry: Entry[bytes] | None, codec: Codec[Any]) -> Entry[Any] | None:
    """Return the entry with its value decoded. An entry of bytes is immutable and needs no copy."""
    if entry is None or codec is BYTES:
        return entry
    # `dataclasses.replace` takes twice as long.
    return Entry(
        entry.key,
        decode_value(entry.value, codec, entry.key),
        entry.revision,
        entry.created_revision,
        entry.version,
        entry.updated_at,
        entry.expires_at,
        entry.metadata,
        entry.index_entries,
        None,
        entry.lease,
    )
