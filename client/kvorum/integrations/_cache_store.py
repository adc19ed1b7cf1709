"""What the cache backends for Django and cachelib have in common.

    django:product:7      the key "product:7" with the prefix "django"
    cachelib:shop:home    the key "home" with the prefix "cachelib" and the key prefix "shop"

Rules of this module:

- Values are bytes here. Backends encode and decode them in the calling thread, because unpickling
  runs code of the application, which must not block the event loop of the store.
- An integer is stored as its decimal text, so that the store can increment it atomically.
- Operations on many keys are separate calls that are sent together. A transaction has limits for
  its number of keys and its size, and a cache does not need its guarantees. Only reads try one
  transaction first, which costs half as much and needs no other thread.
- With a near cache, every call that goes past it forgets the copies of its keys, also after an
  error. They could be older than what the call has seen.
- `clear` deletes only the keys with the prefix, because the store may contain other data.
"""

import os
import pickle
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from typing import Any, Final
from weakref import WeakKeyDictionary

from kvorum import keys, limits
from kvorum._base.security import TLS, TokenSource
from kvorum.codecs import encode_key
from kvorum.durations import Duration, refuse_unix_time, to_seconds
from kvorum.entry import Entry
from kvorum.errors import (
    Conflict,
    IntegerOverflow,
    KvorumError,
    NamespaceNotFound,
    NotAnInteger,
    QuotaExceeded,
    ResultTooLarge,
)
from kvorum.integrations import _evicting_store, _key_patterns
from kvorum.integrations._circuit_breaker import FAILOVER_SECONDS, guard_sync, is_partly_away
from kvorum.integrations._outage import Outage, ignoring
from kvorum.integrations.shared_store import DEFAULT_HISTORY_SECONDS, shared_store
from kvorum.kv import KV
from kvorum.patterns.near_cache import NearCache, NearCacheOptions, near_cache_options
from kvorum.sync import SyncKV
from kvorum.toolkit import (
    StrongConsistency,
    async_store,
    check_strong_consistency,
    check_timeout,
    enter_event_loop,
    known_partition_count,
    partition_of,
    unwrap,
)
from kvorum.toolkit._inner import gather_to_end, stay_alone
from kvorum.toolkit._transactions import open_bodies
from kvorum.transaction import SyncTransaction, outside_transaction

DEFAULT_CALL_SECONDS: Final = FAILOVER_SECONDS
BATCH_KEYS: Final = 1_000
"""So many calls are sent together. More of them could exceed the timeout by their number alone."""

_MIN_TTL_SECONDS: Final = 0.001


def dump(value: Any) -> bytes:
    """Encode an integer as text, and everything else as a pickle."""
    # The exact type: a bool is an int, too, and would be decoded as one.
    if type(value) is int and limits.MIN_INTEGER <= value <= limits.MAX_INTEGER:
        return str(value).encode("ascii")
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def load(data: bytes) -> Any:
    """Decode what `dump` has encoded."""
    # The first byte of a pickle is 0x80, which no number begins with. As with every cache backend,
    # the pickle is trusted, because only those with access to the store can have written it.
    return pickle.loads(data) if data.startswith(b"\x80") else int(data)  # noqa: S301 - see above


class CacheStore:
    """The operations of a cache, under one prefix of a shared store. All threads may use it.

    `target`, `tls`, `token` and `history` are those of `shared_store`, and `store_namespace` is its
    `namespace`. Caches with the same `prefix` and `key_prefix` share their entries. `call_timeout`
    is how many seconds a call may take. `open_store` is `shared_store` with further arguments.

    `consistency` is that of the reads. With `near_cache`, they use a `NearCache`, which all equal
    caches of the process share. Reads with `is_session` have `session_consistency` instead, and
    never use the near cache, because a logout has to take effect at once.

    If the store is away, calls raise one of `STORE_IS_AWAY`, and only the first ones wait for their
    timeout. With `ignore_errors`, calls return their result for an empty cache instead, and nothing
    is stored. The log says when that begins and ends. If the store is full, `set` deletes its keys.

    With `max_size`, the entries are in an evicting namespace of this size. Its name is
    `prefix` with "-cache" behind it. If the store uses another namespace than `default`, the name
    begins with that namespace: "shop-django-cache". Caches that share it get the largest of their
    sizes.

    A `ttl` is in seconds. None means forever, and a value with a `ttl` of 0 or less has already
    expired.
    """

    def __init__(
        self,
        target: str | os.PathLike[str],
        *,
        prefix: str,
        key_prefix: str = "",
        call_timeout: float = DEFAULT_CALL_SECONDS,
        ignore_errors: bool = False,
        consistency: StrongConsistency = "lease",
        session_consistency: StrongConsistency = "linearizable",
        near_cache: bool | NearCacheOptions = False,
        tls: TLS | str | os.PathLike[str] | bool | None = None,
        token: TokenSource | None = None,
        history: Duration = DEFAULT_HISTORY_SECONDS,
        store_namespace: str | None = None,
        max_size: int | str | None = None,
        open_store: Callable[..., SyncKV] = shared_store,
    ) -> None:
        self._prefix = prefix.encode() + b":"
        if key_prefix:
            self._prefix += encode_key(keys.escape(key_prefix)) + b":"
        self._timeout = check_timeout(call_timeout)
        self._consistency = check_strong_consistency(consistency)
        self._session_consistency = check_strong_consistency(session_consistency)
        self._near_options = near_cache_options(near_cache)
        self._near_identity = (self._prefix, consistency, *(self._near_options or {}).items())
        self._sizes = None
        if max_size is not None:
            shared = _evicting_store.place_of(target, store_namespace, prefix)
            size = _evicting_store.size_in_bytes(max_size)
            self._sizes = _evicting_store.declare(shared, size)
        self._name = prefix
        self.target_store: Final = partial(
            open_store, target, tls=tls, token=token, history=history, namespace=store_namespace
        )
        """Returns the store of the target. It has the entries, unless there is a `max_size`."""
        self._outage = None
        if ignore_errors:
            outage = Outage("cache", lambda: is_partly_away(self._store()))
            place = str(target), store_namespace, None if max_size is None else prefix
            self._outage = _outages.setdefault(place, outage)

    def get_one(self, key: str, *, is_session: bool) -> bytes | None:
        """Return the value, or None. Unlike `get`, this needs no coroutine for a local record."""
        if self._near_options is not None and not is_session:
            return self.get([key], is_session=False).get(key)
        entry = self.get_entry(key, is_session=is_session)
        return None if entry is None else entry.value

    def get_entry(self, key: str, *, is_session: bool) -> Entry[bytes] | None:
        """Read a record from the store, even if there is a near cache."""
        if is_session:  # Django loads it lazily, so another function must not begin meanwhile.
            stay_alone()
        consistency = self._consistency_for(is_session)
        return self._run_for(
            key,
            lambda kv: kv.get(
                self._key(key), type="bytes", consistency=consistency, timeout=self._timeout
            ),
            None,
        )

    def get(self, wanted: Collection[str], *, is_session: bool) -> dict[str, bytes]:
        """Return the values of the keys that exist."""
        consistency = self._consistency_for(is_session)

        async def read(kv: KV, key: bytes) -> Entry[bytes] | None:
            return await kv.get(key, type="bytes", consistency=consistency, timeout=self._timeout)

        async def read_together(kv: KV, some: Iterable[bytes]) -> Sequence[Entry[bytes] | None]:
            atomic = kv.atomic()
            for key in some:
                atomic.get(key, type="bytes")
            return (await atomic.commit(consistency=consistency, timeout=self._timeout)).results

        if not is_session and (near := self._near()) is not None:
            found = self._get_near(near, wanted)
        else:
            with self._forgetting(wanted):
                found = self._each(read, wanted, read_together)
        return {key: entry.value for key, entry in found.items() if entry is not None}

    def _get_near(self, near: NearCache, wanted: Iterable[str]) -> dict[str, Entry[bytes] | None]:
        async def read(_: KV, key: bytes) -> Entry[bytes] | None:
            await enter_event_loop()
            return await near.get(key, type="bytes", timeout=self._timeout)

        entries, missing = {}, []
        for key in wanted:
            try:
                entries[key] = near.peek(self._key(key), type="bytes")
            except KeyError:
                missing.append(key)
        if missing:
            entries |= self._each(read, missing)
        return entries

    def exists(self, key: str, *, is_session: bool) -> bool:
        """Return whether the key exists, without transferring its value."""
        if not is_session and (near := self._near()) is not None:
            with suppress(KeyError):
                return near.peek(self._key(key), type="bytes") is not None
        consistency = self._consistency_for(is_session)
        return self._run_for(
            key,
            lambda kv: kv.exists(self._key(key), consistency=consistency, timeout=self._timeout),
            False,
        )

    def ttl(self, key: str, *, is_session: bool) -> float | None:
        """Return the seconds until the key expires: None if it never does, 0 if it is absent."""
        consistency = self._consistency_for(is_session)
        return self._run_for(
            key,
            lambda kv: kv.ttl(self._key(key), consistency=consistency, timeout=self._timeout),
            0.0,
        )

    def set(self, values: Mapping[str, bytes], ttl: float | None) -> list[str]:
        """Store the values, and return their keys, without those whose errors were ignored."""
        if _has_expired(ttl):
            return list(self.delete(values))
        lifetime = _lifetime(ttl)
        encoded = {self._key(key): value for key, value in values.items()}

        async def write(kv: KV, key: bytes) -> None:
            try:
                await kv.put(key, encoded[key], ttl=lifetime, type="bytes", timeout=self._timeout)
            except QuotaExceeded:  # The error may be ignored, and the old value must not stay.
                if self._outage is not None:
                    await kv.delete(key, timeout=self._timeout)
                raise

        with self._forgetting(values):
            return list(self._each(write, values))

    def add(self, key: str, value: bytes, ttl: float | None, *, if_ignored: bool = False) -> bool:
        """Store the value if the key does not exist, and return whether that was so.

        `if_ignored` is the result if an error was ignored.
        """
        if _has_expired(ttl):
            return self._run_for(
                key, lambda kv: not kv.exists(self._key(key), timeout=self._timeout), if_ignored
            )
        return self._put_if(key, value, ttl, exists=False, if_ignored=if_ignored)

    def replace(self, key: str, value: bytes, ttl: float | None) -> bool:
        """Store the value if the key exists, and return whether that was so."""
        if _has_expired(ttl):
            return any(self.delete([key]).values())
        return self._put_if(key, value, ttl, exists=True, if_ignored=False)

    def update(
        self,
        key: str,
        value: bytes,
        ttl: float | None,
        revision: int,
        merge: Callable[[bytes], bytes | None],
    ) -> int | None:
        """Store the value if the key has this revision, and return the new revision.

        If the key has changed, store `merge(current value)` instead, and return the given revision.
        If it does not exist, or if `merge` returns None, store nothing and return None.
        """
        if _has_expired(ttl):
            return revision if any(self.delete([key]).values()) else None
        name, lifetime = self._key(key), _lifetime(ttl)

        def write_merged(transaction: SyncTransaction) -> int | None:
            entry = transaction.get(name, type="bytes")
            if entry is None or (merged := merge(entry.value)) is None:
                return None
            transaction.put(name, merged, ttl=lifetime, type="bytes")
            return revision

        def write(kv: SyncKV) -> int | None:
            with suppress(Conflict):
                return kv.put(
                    name,
                    value,
                    ttl=lifetime,
                    revision=revision,
                    type="bytes",
                    timeout=self._timeout,
                )
            return kv.transaction(timeout=self._timeout).run(write_merged)

        return self._run_for(key, write, None)

    def take(
        self, key: str, value: bytes, revision: int, wanted: Callable[[bytes], bool]
    ) -> bytes | None:
        """Delete a key that had this value at this revision. Return its last value, or None.

        If the key has changed, it is deleted only if its current value is `wanted`.
        """
        name = self._key(key)

        def delete_changed(transaction: SyncTransaction) -> bytes | None:
            if (entry := transaction.get(name, type="bytes")) is None:
                return None
            if wanted(entry.value):
                transaction.delete(name)
            return entry.value

        def delete(kv: SyncKV) -> bytes | None:
            with suppress(Conflict):
                return value if kv.delete(name, revision=revision, timeout=self._timeout) else None
            return kv.transaction(timeout=self._timeout).run(delete_changed)

        return self._run_for(key, delete, None)

    def _put_if(
        self, key: str, value: bytes, ttl: float | None, *, exists: bool, if_ignored: bool
    ) -> bool:
        def write(kv: SyncKV) -> bool:
            try:
                kv.put(
                    self._key(key),
                    value,
                    ttl=_lifetime(ttl),
                    exists=exists,
                    type="bytes",
                    timeout=self._timeout,
                )
            except Conflict:
                return False
            return True

        return self._run_for(key, write, if_ignored)

    def delete(self, unwanted: Collection[str]) -> dict[str, bool]:
        """Delete the keys, and return for each whether it existed.

        Keys whose errors were ignored are left out.
        """
        with self._forgetting(unwanted):
            return self._each(lambda kv, key: kv.delete(key, timeout=self._timeout), unwanted)

    def touch(self, key: str, ttl: float | None, revision: int | None = None) -> bool:
        """Set a new `ttl`. Return False if the key is missing, or lacks the given `revision`."""
        if _has_expired(ttl):
            return any(self.delete([key]).values())
        name, lifetime = self._key(key), _lifetime(ttl)

        def renew(kv: SyncKV) -> bool:
            if lifetime is None:
                return kv.persist(name, timeout=self._timeout)
            return kv.touch(name, lifetime, timeout=self._timeout)

        def renew_unchanged(seen: int, kv: SyncKV) -> bool:
            # With "==", this would overtake all waiting writes, like the renewal of a lock.
            atomic = kv.atomic().check(name, revision=seen + 1, compare="<")
            atomic = atomic.persist(name) if lifetime is None else atomic.touch(name, lifetime)
            with suppress(Conflict):
                return bool(atomic.commit(timeout=self._timeout).results[0])
            return False

        work = renew if revision is None else partial(renew_unchanged, revision)
        return self._run_for(key, work, False)

    def increment(
        self,
        key: str,
        amount: float,
        *,
        create: bool = False,
        ttl: float | None = None,
        dump: Callable[[Any], bytes] = dump,
        load: Callable[[bytes], Any] = load,
    ) -> Any:
        """Add to a number atomically, and return the sum. An existing key keeps its `ttl`.

        If the key is missing, return None, or begin with 0 and the given `ttl` if `create` is true.
        Numbers that are no 64-bit integers are decoded, added and encoded here.
        """
        lifetime = _lifetime(ttl)

        def add_here(transaction: SyncTransaction) -> Any:
            entry = transaction.get(self._key(key), type="bytes")
            if entry is None and not create:
                return None
            total = amount if entry is None else load(entry.value) + amount
            transaction.put(self._key(key), dump(total), ttl=lifetime, keep_ttl=True, type="bytes")
            return total

        def add(kv: SyncKV) -> Any:
            # The store writes the sum as text. Other serializers may not be able to read that.
            is_text = dump(amount) == str(amount).encode("ascii")
            if is_text and isinstance(amount, int) and abs(amount) <= limits.MAX_INTEGER:
                try:
                    return int(
                        kv.add(
                            self._key(key),
                            amount,
                            ttl=lifetime,
                            exists=None if create else True,
                            timeout=self._timeout,
                        )
                    )
                except Conflict:
                    return None
                except NotAnInteger, IntegerOverflow:
                    pass
            return kv.transaction(timeout=self._timeout).run(add_here)

        return self._run_for(key, add, None)

    def clear(self, spared: re.Pattern[bytes] | None = None) -> bool:
        """Delete all keys, except those that contain `spared`. False if an error was ignored."""
        return self.delete_matching("*", spared) is not None

    def delete_matching(self, pattern: str, spared: re.Pattern[bytes] | None = None) -> int | None:
        """Delete the keys that match a pattern. Return their number; None for an ignored error.

        _key_patterns.py describes the patterns. A key that is stored as its hash counts as empty.
        """
        prefix = self._prefix + _key_patterns.prefix_of(_encode(pattern))
        expression = _key_patterns.translate(_encode(pattern))

        def matches(entry: Entry[None]) -> bool:
            key = encode_key(entry.key).removeprefix(self._prefix).partition(b"\xff")[0]
            return bool(expression.match(key)) and not (spared and spared.search(key))

        # A loop of `delete_range` would not end while other processes fill the cache again.
        async def remove_all(kv: KV) -> int:
            cursor, count = None, 0
            while True:
                page = await kv.list(
                    prefix,
                    limit=BATCH_KEYS,
                    cursor=cursor,
                    keys_only=True,
                    timeout=self._timeout,
                )
                deleted = await gather_to_end(
                    kv.delete(entry.key, timeout=self._timeout) for entry in filter(matches, page)
                )
                count += sum(deleted)
                if page.complete:
                    return count
                cursor = page.cursor

        try:
            return self._run(lambda kv: kv.run(remove_all), None, None)
        finally:
            if (near := self._near()) is not None:
                near.forget_all()

    def _store(self) -> SyncKV:
        """The store that has the entries."""
        store = self.target_store()
        return store if self._sizes is None else _evicting_store.find(store, self._name)

    def _near(self) -> NearCache | None:
        """The near cache. None without the option, and if the store cannot be opened."""
        if self._near_options is None:
            return None
        try:
            store = self._store()
            of_store = _near_caches.setdefault(store, {})
            return of_store.get(self._near_identity) or of_store.setdefault(
                self._near_identity,
                NearCache(
                    async_store(store),
                    self._prefix,
                    consistency=self._consistency,
                    **self._near_options,
                ),
            )
        except KvorumError:  # The call of the store raises it again, or ignores it.
            return None

    @contextmanager
    def _forgetting(self, names: Iterable[str]) -> Iterator[None]:
        try:
            yield
        finally:
            if (near := self._near()) is not None:
                for name in names:
                    near.forget(self._key(name))

    def _consistency_for(self, is_session: bool) -> StrongConsistency:
        return self._session_consistency if is_session else self._consistency

    def _key(self, key: str) -> bytes:
        """The key in the store, for any text: also with lone surrogates, and of any length."""
        encoded = self._prefix + _encode(key)
        if len(encoded) <= limits.MAX_KEY_BYTES:
            return encoded
        # 0xff is no part of encoded text, so no other key equals the hash.
        return self._prefix + b"\xff" + sha256(encoded).hexdigest().encode("ascii")

    def _each[T](
        self,
        call: Callable[[KV, bytes], Awaitable[T]],
        names: Iterable[str],
        together: Callable[[KV, Iterable[bytes]], Awaitable[Sequence[T]]] | None = None,
    ) -> dict[str, T]:
        """Make a call for each key. The result lacks the keys whose errors were ignored.

        `together` replaces the calls for keys of one partition, unless its result is too large.
        """

        async def call_all(some: list[str], kv: KV) -> dict[str, T]:
            if len(some) == 1:
                return {some[0]: await call(kv, self._key(some[0]))}
            if together is not None and known_partition_count(kv) == 1:
                with suppress(ResultTooLarge):
                    return dict(zip(some, await together(kv, map(self._key, some)), strict=True))
            await enter_event_loop()
            results = await gather_to_end(call(kv, self._key(key)) for key in some)
            return dict(zip(some, results, strict=True))

        results: dict[str, T] = {}
        for part in self._split(list(dict.fromkeys(names))):
            for start in range(0, len(part), BATCH_KEYS):
                some = part[start : start + BATCH_KEYS]
                work = partial(SyncKV.run, work=partial(call_all, some), start_here=True)
                results |= self._run(work, {}, some)
        return results

    def _split(self, names: list[str]) -> Iterable[list[str]]:
        """During an outage, divide the names by partition, so that working partitions answer."""
        if len(names) < 2 or self._outage is None or not self._outage.has_begun:
            return [names]
        parts: defaultdict[int, list[str]] = defaultdict(list)
        try:
            partitions = known_partition_count(unwrap(self._store())) or 1
        except KvorumError:  # The call raises it again, or ignores it.
            partitions = 1
        for name in names:
            parts[partition_of(self._key(name), partitions)].append(name)
        return parts.values()

    def _run_for[T, D](self, key: str, work: Callable[[SyncKV], T], otherwise: D) -> T | D:
        """Like `_run`, for work that reads or writes this key."""
        if self._near_options is None:
            return self._run(work, otherwise, [key])
        with self._forgetting([key]):
            return self._run(work, otherwise, [key])

    def _run[T, D](
        self, work: Callable[[SyncKV], T], otherwise: D, names: list[str] | None
    ) -> T | D:
        """Do work on these keys, or on all. Return `otherwise` if an error is ignored."""
        if open_bodies.get():  # Nobody expects a commit to check a cache, or Django's lazy session.
            with outside_transaction():
                return self._run(work, otherwise, names)
        with ignoring(self._outage):
            try:
                return self._run_guarded(work, names)
            except NamespaceNotFound:
                if self._sizes is None:
                    raise
            _evicting_store.forget(self.target_store(), self._name)
            return self._run_guarded(work, names)
        return otherwise

    def _run_guarded[T](self, work: Callable[[SyncKV], T], names: list[str] | None) -> T:
        store, used = self._store(), None if names is None else map(self._key, names)
        with guard_sync(store, self._timeout, used=used):
            if self._sizes is not None:
                _evicting_store.prepare(store, max(self._sizes), self._timeout)
            return work(store)


_outages: dict[tuple[str, str | None, str | None], Outage] = {}
"""The outage state of each store. It is global because Django creates a cache for each thread."""

_near_caches: WeakKeyDictionary[SyncKV, dict[tuple[object, ...], NearCache]] = WeakKeyDictionary()
"""The near caches of each store, by prefix and options."""


def _encode(key: str) -> bytes:
    return key.encode("utf-8", "surrogatepass")


def _has_expired(ttl: float | None) -> bool:
    return ttl is not None and not ttl > 0


def _lifetime(ttl: float | None) -> float | None:
    """Return the `ttl` for the store, or None if it exceeds the longest TTL that is allowed."""
    if ttl is None:
        return None
    refuse_unix_time("timeout", ttl)
    return None if ttl > to_seconds(limits.MAX_TTL_MS) else max(ttl, _MIN_TTL_SECONDS)
